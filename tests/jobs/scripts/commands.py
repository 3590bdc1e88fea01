"""Run commands of `hvd-gossip`, given as JSON, one after the other, and print the status of each."""

import json
import os
import sys

from hvd_gossip.cli.main import main

# Workers of a data loader import this file too.
if __name__ == "__main__":
    for words in json.loads(sys.argv[1]):
        status = 0
        try:
            main(words)
        except SystemExit as error:
            status = error.code
        sys.stdout.flush()
        # A single write, so that the lines of several ranks do not mix.
        os.write(1, f"status {status}\n".encode())
