"""Ask for every help of the command line, and print the modules that are imported then."""

import contextlib
import io
import json
import sys

from hvd_gossip.cli.main import COMMANDS, main

if __name__ == "__main__":
    for argv in [["--help"], *([name, "--help"] for name in COMMANDS)]:
        with contextlib.suppress(SystemExit), contextlib.redirect_stdout(io.StringIO()) as text:
            main(argv)
        assert "usage" in text.getvalue(), argv
    print(json.dumps(list(sys.modules)))
