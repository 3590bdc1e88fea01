"""Mistakes in the words of a command line, with what was probably meant."""

from __future__ import annotations

import argparse
from typing import NoReturn

from hvd_gossip.cli.launch import RANK_COMMANDS
from hvd_gossip.cli.parsers import SUBCOMMANDS
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.options import Parser, convert, flatten, load_argument, unknown_option

__all__ = ["check_arguments", "check_command", "repeated_options"]

EXAMPLES = {"graph": "ring torus -n 16", "report": "runs/*", "dbench": "experiment.yaml"}
"""Arguments that show what a subcommand needs."""


def check_command(words: list[str]) -> None:
    """Check that a command line begins with a subcommand, or asks for help or the version.

    Raises:
        ValueError: it does not.
    """
    expected = f"Expected a command, one of {', '.join(SUBCOMMANDS)}. See hvd-gossip --help."
    if not words:
        raise ValueError(expected)
    if not words[0].startswith("-"):
        spec_string.check_choice("command", words[0], SUBCOMMANDS)
    elif words[0] not in ("-h", "--help", "--version"):
        raise ValueError(f"The command must come before {words[0]}. {expected}")


def check_arguments(command: str, words: list[str]) -> None:
    """Find the mistake in arguments that the parser of a subcommand has refused, by its options and their types.

    Raises:
        ValueError: the first mistake, in plain words.
    """
    advice, parser = f"See hvd-gossip {command} --help.", SUBCOMMANDS[command][0]()
    given, unknown = Splitter(parser).parse_known_args(words)
    for name, option in parser.options.items():
        if not option.flags or option.nargs is not None:
            continue
        for text in getattr(given, name) or []:
            if text is None:
                example = f", for example --{name} true" if option.hint in (bool, bool | None) else ""
                raise ValueError(f"The option --{name} needs a value{example}. {advice}")
            if option.hint is dict:
                check_group(parser, name, text)
            elif option.hint:
                convert(name, option.hint, text)
    flag = next((word.partition("=")[0] for word in unknown if word.startswith("-")), None)
    if flag == "-n" and command in RANK_COMMANDS:
        raise ValueError(
            f"{command} does not start ranks itself. Put mpirun -n N or hvd-gossip launch -n N in front of it."
        )
    if flag:
        flags = [known for option in parser.options.values() for known in option.flags]
        raise ValueError(unknown_option(flag, flags, advice))
    if unknown:
        raise ValueError(f"Unexpected argument {' '.join(unknown)!r} after {command}. Options begin with --. {advice}")
    for name, option in parser.options.items():
        if command in EXAMPLES and not option.flags and not getattr(given, name):
            raise ValueError(
                f"The {name} argument is missing. Example: hvd-gossip {command} {EXAMPLES[command]}. {advice}"
            )


def repeated_options(parser: Parser, words: list[str]) -> dict[str, list[str]]:
    """Return the values of each option that is given several different ones, of which the parser keeps the last."""
    given = vars(Splitter(parser).parse_known_args(words)[0])
    # Files, groups and the spelling with a plus add to what came before.
    names = [name for name, option in parser.options.items() if option.flags and option.nargs is None]
    names = [name for name in names if parser.options[name].hint not in (None, dict) and not name.endswith("+")]
    return {name: given[name] for name in names if len(set(given[name] or ())) > 1}


def check_group(parser: Parser, group: str, text: str) -> None:
    """Check the value of an option that sets a whole group, as `--lr "{base: 0.1}"` does."""
    types = {name: option.hint for name, option in parser.options.items() if name.startswith(f"{group}.")}
    if not isinstance(values := load_argument(text), dict):
        examples = " or ".join(f"--{name}" for name in list(types)[:2])
        raise ValueError(f"{group} is a group of options and cannot be set to {text}. Use {examples}, …")
    for name, value in flatten({group: values}, types).items():
        convert(name, types[name], value)


class Splitter(argparse.ArgumentParser):
    """Tells which words belong to which option of a parser, and judges none of them; a missing value is None."""

    def __init__(self, parser: Parser) -> None:
        super().__init__(add_help=False)
        for name, option in parser.options.items():
            if not option.flags:
                self.add_argument(name, nargs=option.nargs).required = False
            elif option.nargs == 0:
                self.add_argument(*option.flags, dest=name, action="store_true")
            else:
                self.add_argument(*option.flags, dest=name, action="append", nargs="*" if option.nargs == "+" else "?")

    def error(self, message: str) -> NoReturn:
        """Raise what cannot be split, such as an abbreviation of several options."""
        raise ValueError(message)
