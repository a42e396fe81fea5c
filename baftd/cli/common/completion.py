"""Answer a shell's completion request through argcomplete."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import argcomplete
from argcomplete.completers import BaseCompleter, ChoicesCompleter, FilesCompleter

from baftd.checkpoint.model.ids import is_job_name
from baftd.cli.common.source import resolve_source_settings
from baftd.errors import BaftError

__all__ = ["complete"]

_PATH_METAVARS = ("DIR", "FILE", "PATH")


def complete(build_parser: Callable[[str | None], argparse.ArgumentParser]) -> None:
    """Write the completions for the command line in the environment, and exit the process."""
    words = os.environ.get("COMP_LINE", "").split()[1:]
    parser = build_parser(words[0] if words else None)
    _attach_completers(parser)
    argcomplete.autocomplete(parser, always_complete_options="long", default_completer=ChoicesCompleter(()))


def _attach_completers(parser: argparse.ArgumentParser) -> None:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subparser in action.choices.values():
                _attach_completers(subparser)
        elif (completer := _completer_for(action)) is not None:
            action.completer = completer  # type: ignore[attr-defined]


def _completer_for(action: argparse.Action) -> BaseCompleter | Callable[..., list[str]] | None:
    from baftd.settings import SETTINGS

    if action.dest == "job":
        return _job_names
    if action.dest.startswith("setting_"):
        kind = SETTINGS[action.dest.removeprefix("setting_")].kind
        return FilesCompleter() if "path" in kind else ChoicesCompleter(_keywords(kind))
    takes_path = action.type is Path or action.metavar in _PATH_METAVARS or action.nargs == argparse.REMAINDER
    return FilesCompleter() if takes_path else None


def _keywords(kind: str) -> list[str]:
    """Return the literal values that a setting's kind names: all of "a, b or c", but only "off" of "size or off"."""
    words = kind.replace(" or ", ", ").split(", ")
    if len(words) > 2:
        return words
    return [word for word in words if word in ("auto", "off", "true", "false", "logfmt", "json")]


def _job_names(*, parsed_args: argparse.Namespace, **_: Any) -> list[str]:
    """Return the jobs that have a local directory. This never contacts the daemon, Redis or an object store."""
    try:
        settings = resolve_source_settings(parsed_args)
    except BaftError:  # the command itself reports invalid settings
        return []
    directories = [settings.durable_dir] if settings.durable_dir is not None else []
    if settings.is_tier_automatic:  # the jobs of another tier that this node has used are in `state_dir` too
        directories.append(settings.default_durable_dir)
    if not any(settings.origin(name).startswith("--") for name in ("durable_dir", "durable_url")):
        directories.append(settings.state_dir)
    # A valid job name has no characters that a shell interprets.
    return sorted({name for directory in directories for name in _subdirectories(directory) if is_job_name(name)})


def _subdirectories(directory: Path) -> Iterator[str]:
    try:
        with os.scandir(directory) as entries:
            yield from (entry.name for entry in entries if entry.is_dir())
    except OSError:  # missing or unreadable, so there is nothing to offer
        return
