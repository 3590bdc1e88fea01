"""Run a script of an earlier release after the changelog's upgrade step, which replaces `adaptive_groups`."""

import sys
from pathlib import Path

del sys.argv[0]
source = Path(sys.argv[0]).read_text()
for old, new in {"adaptive_groups": "gossip", "bits=auto,": ""}.items():
    source = source.replace(old, new)
exec(compile(source, sys.argv[0], "exec"), {"__name__": "__main__"})
