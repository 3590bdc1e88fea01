"""The command line: `hvd-gossip` and its subcommands."""

from __future__ import annotations

import codecs
import contextlib
import errno
import io
import os
import signal
import sys
import time
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import hvd_gossip
from hvd_gossip.cli.commands import COMMANDS, SINGLE_PROCESS_COMMANDS, is_first_rank
from hvd_gossip.cli.parsers import SUBCOMMANDS, config_first, make_parser
from hvd_gossip.comm.runtime import launcher, mpi as MPI
from hvd_gossip.utils.options import Parser, load_argument, plain
from hvd_gossip.utils.spec_string import check_choice, split_names
from hvd_gossip.utils.terminal import printable

__all__ = ["main"]

FORMAT_WARNING = warnings.formatwarning
GRACE_SECONDS = 10
"""Time that rank 0 gets to report an error that it probably has too, where ranks cannot ask it."""
FILE_SYSTEM_ERRORS = (
    errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES, errno.EPERM, errno.EMFILE, errno.EIO, errno.ENAMETOOLONG,
    errno.EISDIR, errno.ENOTDIR, errno.ELOOP,
)  # fmt: skip
"""Errors that the system's message explains: full, over quota, read-only, not permitted, too many files, broken, a name
that is too long, a folder in place of a file or a file in place of a folder, links in a circle."""


def main(argv: Sequence[str] | None = None) -> None:
    """Run a subcommand of `hvd-gossip`.

    A mistake of the user ends the process with exit status 2 on every rank, and rank 0 prints it in one line.

    Args:
        argv: the arguments after the program's name (default: those of this process).
    """
    prepare_output()
    command, arguments = parse(argv)
    if not is_first_rank():
        if command in SINGLE_PROCESS_COMMANDS:
            return
        # All ranks build the same graph; rank 0 alone warns about it.
        warnings.filterwarnings("ignore", message="graph '.*W is not doubly stochastic")
    if not is_first_on_node():
        # The ranks of a node load the same files.
        warnings.filterwarnings("ignore", message="compiled parts of hvd_gossip")
    try:
        COMMANDS[command](arguments)
    except BrokenPipeError:
        # The reader, for example head, has closed the pipe: the rest of the buffer must not raise again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)
    except KeyboardInterrupt:
        if command not in SINGLE_PROCESS_COMMANDS and has_several_ranks():
            raise
        hint = (
            ". Run the same command again to resume from the last checkpoint."
            if command in ("train", "simulate", "dbench")
            else ""
        )
        print(f"hvd-gossip: interrupted{hint}", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)
    except OSError as error:
        if error.errno not in FILE_SYSTEM_ERRORS:
            raise
        if command in SINGLE_PROCESS_COMMANDS:
            exit_with_error(str(error), all_ranks=False)
        end_job_with_error(str(error))
    except MPI.MissingLibraryError as error:
        exit_without_mpi(str(error))
    except (ValueError, RuntimeError) as error:
        if command in SINGLE_PROCESS_COMMANDS:
            exit_with_error(str(error), all_ranks=False)
        if getattr(error, "is_explained", False):
            end_job_with_error(str(error))
        # An error that only this rank has seen must end the whole job, with its traceback.
        is_collective = getattr(error, "is_collective", False) or (isinstance(error, RuntimeError) and is_split_job())
        if not is_collective and (command != "doctor" or isinstance(error, RuntimeError)):
            raise
        exit_with_error(str(error))


def prepare_output() -> None:
    """Let warnings take one line, and let no letter end the program that the terminal's encoding lacks."""
    warnings.formatwarning = format_warning
    # vmap asks the user to file an issue for each operator that it computes replica by replica.
    warnings.filterwarnings("ignore", message="There is a performance drop because we have not yet implemented")
    if isinstance(sys.stdout, io.TextIOWrapper):
        # In UTF-8 only bytes of file names are missing, which must stay as they are for a shell.
        is_utf8 = codecs.lookup(sys.stdout.encoding).name == "utf-8"
        sys.stdout.reconfigure(errors="surrogateescape" if is_utf8 else "backslashreplace")


def parse(argv: Sequence[str] | None) -> tuple[str, Any]:
    """Return the subcommand and its arguments; rank 0 alone prints help."""
    argv = list(sys.argv[1:] if argv is None else argv)
    try:
        check_command(argv)
        parser = make_parser(argv[0])
        with contextlib.nullcontext() if is_first_rank() else contextlib.redirect_stdout(io.StringIO()):
            arguments = parser.parse_args(config_first(argv))
        options = plain(parser.instantiate(arguments)[arguments.command])
        settle_repetitions(options, parser.commands[arguments.command], argv)
        return arguments.command, options
    except (ValueError, OSError) as error:
        exit_with_error(str(error))


def check_command(words: list[str]) -> None:
    """Check that a command line begins with a subcommand, or asks for help or the version."""
    expected = f"Expected a command, one of {', '.join(SUBCOMMANDS)}. See hvd-gossip --help."
    if not words:
        raise ValueError(expected)
    if not words[0].startswith("-"):
        check_choice("command", words[0], SUBCOMMANDS)
    elif words[0] not in ("-h", "--help", "--version"):
        raise ValueError(f"The command must come before {words[0]}. {expected}")


def settle_repetitions(options: Any, parser: Parser, argv: list[str]) -> None:
    """Join all values of --data.test, so that no test data is trained on, and warn of other values that are dropped."""
    for name in parser.types:
        texts = [text for given, text in parser.given if given == name]
        if len(set(texts)) < 2:
            continue
        if name == "data.test" and options.data.test:
            values = [load_argument(text) if text.startswith("[") else text for text in texts[:-1] if text != "null"]
            names = [part for value in (*values, options.data.test) for part in split_names(value)]
            options.data.test = list(dict.fromkeys(names))
        elif is_first_rank() and not any(word.startswith(f"--{name}+") for word in argv):
            warnings.warn(f"The option {name} is given {len(texts)} times. Only {texts[-1]} is used.", stacklevel=1)


def format_warning(message: Warning | str, category: type[Warning], filename: str, *rest: Any, **more: Any) -> str:
    """Format a warning of this package as one line without source code; others as Python does."""
    is_own = Path(filename).is_relative_to(Path(hvd_gossip.__file__).parent)
    return (
        printable(f"hvd-gossip: {message}\n") if is_own else FORMAT_WARNING(message, category, filename, *rest, **more)
    )


def exit_with_error(message: str, all_ranks: bool = True) -> NoReturn:
    """End this process with status 2; rank 0 prints the message.

    Args:
        message: what is wrong; it is printed in one line, also where a library has written several.
        all_ranks: whether every rank of the job calls this function.
    """
    if is_first_rank():
        line = " ".join(part.strip() for part in message.splitlines())
        print(f"hvd-gossip: error: {printable(line)}", file=sys.stderr, flush=True)
    if all_ranks and is_split_job():
        # The first error status ends the job, and no rank can wait for another here: rank 0 alone reports the error.
        sys.exit(2 if is_first_rank() else 0)
    if all_ranks and has_several_ranks():
        from hvd_gossip.comm.runtime import world

        # The launcher ends all ranks as soon as one has failed: rank 0 must have printed its message before.
        world.start()
        world.current().barrier("end with the same error")
    sys.exit(2)


def exit_without_mpi(message: str) -> NoReturn:
    """End with status 2; other nodes than that of rank 0 print only if the job goes on, as where one lacks MPI."""
    if not is_first_rank():
        time.sleep(GRACE_SECONDS)
    if is_first_on_node():
        print(f"hvd-gossip: error: {message}", file=sys.stderr, flush=True)
    sys.exit(2)


def end_job_with_error(message: str) -> NoReturn:
    """Print in one line what this rank alone has met, and end all ranks with status 2."""
    from hvd_gossip.comm.runtime import job, shutdown, world

    has_others = world.started() and job.comm().Get_size() > 1
    rank = f" (on rank {world.current().rank})" if has_others else ""
    print(f"hvd-gossip: error: {printable(message)}{rank}", file=sys.stderr, flush=True)
    if has_others:
        shutdown.abort(2)
    sys.exit(2)


def is_first_on_node() -> bool:
    """Return whether the launcher gave this process the local rank 0, or none."""
    return (launcher.read_variable(launcher.LOCAL_RANK) or ("", 0))[1] == 0


def has_several_ranks() -> bool:
    """Return whether a launcher has started this process together with others."""
    return (launcher.read_variable(launcher.SIZE) or ("", 1))[1] > 1


def is_split_job() -> bool:
    """Return whether the launcher started several processes, each of which has no MPI or believes to be alone."""
    return has_several_ranks() and bool(MPI.library_problem() or MPI.COMM_WORLD.Get_size() == 1)
