"""An argument parser whose `--help` shows the everyday options, and whose `--help-all` shows all of them."""

from __future__ import annotations

import argparse
import shutil
import sys
from collections.abc import Iterable
from typing import Any, NoReturn

from baftd.errors import UsageError

__all__ = ["Parser", "mark_advanced", "set_brief_help"]

BARE_FLAG = "--unattended"
"""The setting whose flag needs no value."""
_BOOLEANS = ("true", "yes", "on", "1", "false", "no", "off", "0")
_MAX_WIDTH = 120
_HELP_COLUMN = 28


def set_brief_help(action: argparse.Action, text: str | None) -> None:
    """Set the text that `--help` shows for an option. None hides it. `--help-all` always shows `action.help`."""
    action.brief_help = text  # type: ignore[attr-defined]


def mark_advanced(parser: argparse.ArgumentParser, flags: Iterable[str]) -> None:
    """Show the given options only in `--help-all`."""
    for flag in flags:
        set_brief_help(parser._option_string_actions[flag], None)


def _brief_help(action: argparse.Action) -> str | None:
    return getattr(action, "brief_help", action.help or "")


class _FullFormatter(argparse.RawDescriptionHelpFormatter):
    """Lists the options once: the usage line has only the required arguments."""

    def __init__(self, prog: str) -> None:
        width = min(shutil.get_terminal_size((100, 24)).columns, _MAX_WIDTH) - 2
        super().__init__(prog, max_help_position=_HELP_COLUMN, width=width)

    def add_usage(
        self, usage: str | None, actions: Iterable[argparse.Action], groups: Iterable[Any], prefix: str | None = None
    ) -> None:
        required = [action for action in actions if action.required or not action.option_strings]
        # argparse passes the prefix "" to derive the name of a subcommand.
        if prefix is None and not any(action.nargs == argparse.PARSER for action in required):
            required.append(argparse.Action([], "", nargs="?", metavar="OPTIONS"))
        super().add_usage(usage, required, (), prefix)

    def add_argument(self, action: argparse.Action) -> None:
        if action.dest != "verb":  # the description lists the subcommands in groups
            super().add_argument(action)


class _BriefFormatter(_FullFormatter):
    def add_argument(self, action: argparse.Action) -> None:
        if (text := _brief_help(action)) is not None:
            brief = object.__new__(type(action))
            vars(brief).update(vars(action), help=text)
            super().add_argument(brief)


class _HelpAll(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: Any, **__: Any) -> NoReturn:
        assert isinstance(parser, Parser)
        sys.stdout.write(parser.format_full_help())
        parser.exit()


class Parser(argparse.ArgumentParser):
    """Has two levels of help, and raises `UsageError` instead of exiting.

    Attributes:
        full_description: Replaces the description in `--help-all`.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**{**options, "formatter_class": _BriefFormatter, "allow_abbrev": False, "add_help": False})
        self.full_description: str | None = None
        for action in (
            self.add_argument("-h", "--help", action="help", help="show the everyday options"),
            self.add_argument("--help-all", action=_HelpAll, nargs=0, default=argparse.SUPPRESS, help="show this help"),
        ):
            set_brief_help(action, None)

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """Parse as usual, except that `BARE_FLAG` takes the next word only if that is a boolean."""
        if args is None or BARE_FLAG not in self._option_string_actions:
            return super().parse_known_args(None if args is None else list(args), namespace)
        given = list(args)
        words = [
            f"{word}=true" if word == BARE_FLAG and following.lower() not in _BOOLEANS else word
            for word, following in zip(given, [*given[1:], ""], strict=False)
        ]
        parsed, unknown = super().parse_known_args(words, namespace)
        if command := getattr(parsed, "command", None):  # It may have such a flag of its own.
            parsed.command = given[-len(command) :]
        return parsed, unknown

    def error(self, message: str) -> NoReturn:
        """Raise `UsageError`."""
        raise UsageError(f"{message.removesuffix('.')}.", hint=f"Run `{self.prog} --help` for usage.")

    def format_help(self) -> str:
        """Return the text of `--help`."""
        text = super().format_help()
        hidden = sum(_brief_help(action) is None for action in self._actions if action.default != argparse.SUPPRESS)
        if hidden:
            text += f"\n`{self.prog} --help-all` shows {hidden} more option{'s' * (hidden != 1)}.\n"
        return text

    def format_full_help(self) -> str:
        """Return the text of `--help-all`."""
        brief = self.formatter_class, self.description
        self.formatter_class, self.description = _FullFormatter, self.full_description or self.description
        try:
            return super().format_help()
        finally:
            self.formatter_class, self.description = brief
