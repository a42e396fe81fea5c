"""Helpers shared by the subcommands: settings flags, daemon requests, JSON output and error output."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from math import inf
from typing import TYPE_CHECKING, Any, TypeVar

from baftd.cli.common.help import BARE_FLAG, set_brief_help
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_stderr
from baftd.cli.common.setting_groups import EVERYDAY, group_settings
from baftd.errors import BaftError, FormatError, JobNameError, ProtocolError, Unreachable, UsageError
from baftd.limits import LARGEST
from baftd.text.display import format_bytes, format_json
from baftd.text.parsing import shorten

if TYPE_CHECKING:
    from baftd.settings import Settings
    from baftd.wire.client import Connection

__all__ = [
    "JSON_VERSION",
    "MAX_STEP",
    "FixedTimeout",
    "add_json",
    "add_settings",
    "ask_daemon",
    "connect",
    "duration_argument",
    "environment_with_flags",
    "error_fields",
    "find_only_job",
    "integer_argument",
    "job_name",
    "parse_argument",
    "print_error",
    "print_json",
    "request_reply",
    "resolve_settings",
    "settings_flags",
    "size_argument",
    "step_number",
]

JSON_VERSION = 1
"""Version of every `--json` document. Adding a field keeps it; removing one or changing its meaning increments it."""

MAX_STEP = LARGEST
"""The largest step that a protocol message can carry."""

_MAX_UNGROUPED = 20

R = TypeVar("R")


# ---------------------------------------------------------------- arguments


def add_json(parser: argparse._ActionsContainer) -> None:
    """Add the `--json` flag."""
    parser.add_argument("--json", action="store_true", help="print one JSON document (versioned) instead of text")


def add_settings(parser: argparse.ArgumentParser, names: Iterable[str]) -> None:
    """Add a flag for each of the named settings. A long list is grouped by topic."""
    from baftd.settings import SETTINGS

    names = list(names)
    for topic, members in (group_settings(names) if len(names) > _MAX_UNGROUPED else {"": names}).items():
        group = parser.add_argument_group(f"settings: {topic}" if topic else "settings")
        for name in members:
            setting = SETTINGS[name]
            several = "," in setting.kind or " or " in setting.kind
            form = f" ({setting.kind})" if several else ""
            default = f" [{setting.default_text.replace('`', '')}]"
            forms = [each for each in setting.kind.split(" or ") if each not in ("auto", "off")]
            action = group.add_argument(
                setting.flag,
                dest=f"setting_{name}",
                metavar={"true": "BOOL"}.get(forms[0], "VALUE" if "," in forms[0] else forms[0].upper()),
                nargs="?" if setting.flag == BARE_FLAG else None,
                type=_absolute_path if setting.kind.startswith("path") else str,
                help=f"{setting.help}{form}{default}".replace("%", "%%"),
            )
            set_brief_help(action, (EVERYDAY[name] + default).replace("%", "%%") if name in EVERYDAY else None)
    if len(names) > _MAX_UNGROUPED:
        parser.epilog = "Settings are also read from BAFTD_* variables, then ./baftd.toml, then /etc/baftd/baftd.toml."


def _absolute_path(text: str) -> str:
    """Resolve a path against the working directory. Leave "off" and invalid values to the setting's parser."""
    if text.strip().lower() in ("", "off") or "://" in text:
        return text
    expanded = os.path.expanduser(text)
    return text if expanded.startswith("~") else os.path.abspath(expanded)


def resolve_settings(arguments: argparse.Namespace) -> Settings:
    """Load the settings, with this command's flags taking precedence."""
    from baftd.settings import load_settings

    given = settings_flags(arguments)
    if "redis" in given:
        _hide_password(given["redis"])
    return load_settings(given)


def settings_flags(arguments: argparse.Namespace) -> dict[str, str]:
    """Return the settings flags that were given, by setting name."""
    prefix = "setting_"
    flags = {key[len(prefix) :]: value for key, value in vars(arguments).items() if key.startswith(prefix)}
    return {name: value for name, value in flags.items() if value is not None}


def environment_with_flags(arguments: argparse.Namespace) -> dict[str, str]:
    """Return this process's environment with the settings flags as variables, which other users cannot read."""
    from baftd.settings import SETTINGS

    return {**os.environ, **{SETTINGS[name].variable: value for name, value in settings_flags(arguments).items()}}


def _hide_password(url: str) -> None:
    """Remove the credentials in a Redis URL from this process's arguments, which every user of the host can read."""
    from baftd.settings.redis_url import redact_redis_url
    from baftd.system.procfs import command_line, set_command_line

    if "@" in url or "password" in url:
        set_command_line([word.replace(url, redact_redis_url(url)) for word in command_line(os.getpid())])


def step_number(text: str) -> int:
    """Parse a step number, which must not be negative."""
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid step: expected a non-negative integer")
    if len(text.lstrip("0")) > len(str(MAX_STEP)) or int(text) > MAX_STEP:
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid step: the maximum is {MAX_STEP}")
    return int(text)


def integer_argument(text: str, *, positive: bool = False, maximum: float = inf) -> int:
    """Parse an integer that must not be negative."""
    if not text.isdecimal() or (positive and not float(text)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a {'positive' if positive else 'non-negative'} integer")
    if float(text) > maximum:  # `int` refuses very long numbers
        raise argparse.ArgumentTypeError(f"{text!r} exceeds the maximum of {maximum:,}")
    return int(text)


def duration_argument(text: str) -> float:
    """Parse a duration with a unit, and return it in seconds."""
    from baftd.settings import parse_duration

    return parse_argument(parse_duration, text)


def size_argument(text: str, minimum: int = 0) -> int:
    """Parse a size with a unit, and return it in bytes."""
    from baftd.settings import parse_size

    if (size := parse_argument(parse_size, text)) < minimum:
        raise argparse.ArgumentTypeError(f"expected at least {format_bytes(minimum)}, got {text!r}")
    return size


def job_name(text: str) -> str:
    """Validate a job name."""
    from baftd.checkpoint.model.ids import check_job_name

    return parse_argument(check_job_name, text)


def parse_argument(parse: Callable[[str], R], text: str) -> R:
    """Call `parse`, and make argparse print its error instead of a generic one."""
    try:
        return parse(text)
    except (ValueError, JobNameError) as error:
        raise argparse.ArgumentTypeError(str(error)) from None


# ---------------------------------------------------------------- the daemon


class NoDaemon(Unreachable):
    """Redis answers, but no daemon of the cluster does."""


class FixedTimeout(argparse.Action):
    """Stores a timeout that progress does not extend, unlike the default."""

    def __call__(
        self, parser: object, namespace: argparse.Namespace, values: object, option_string: object = None
    ) -> None:
        namespace.timeout, namespace.follows_progress = values, False


def connect(settings: Settings, *, timeout: float = 5.0) -> Connection:
    """Return a connection to the local daemon. If it is not running, the first request raises `Unreachable`."""
    from baftd.wire.client import Connection

    return Connection(settings.socket, connect_timeout=timeout)


def request_reply(
    connection: Connection, message: Any, kind: type[R], *, timeout: float = 30.0, progress: ProgressLine | None = None
) -> R:
    """Send `message` and return the reply, which must have type `kind`. An error reply is raised as its exception.

    If the daemon takes more than a few seconds, print a notice. `progress` also shows its reports, and is then closed.
    """
    with closing(progress or ProgressLine()) as line:
        reply = connection.request(message, timeout, on_progress=progress, on_silence=line.show_waiting)
    if not isinstance(reply, kind):
        raise ProtocolError(
            f"unexpected reply to {type(message).__name__} from the daemon: expected {kind.__name__}, got "
            f"{type(reply).__name__}.",
            field="type",
            hint="Run `baftd doctor` to check that the daemon and this command have the same version.",
        )
    return reply


def ask_daemon(
    settings: Settings, message: Any, kind: type[R], *, timeout: float = 30.0, progress: ProgressLine | None = None
) -> R:
    """Call `request_reply` on a connection of its own."""
    with connect(settings) as connection:
        return request_reply(connection, message, kind, timeout=timeout, progress=progress)


def find_only_job(settings: Settings) -> str:
    """Return the only job on this node. Raise `UsageError` if there are several, and `BaftError` if there is none."""
    from baftd.wire.messages import StatusReply, StatusRequest

    jobs = [job.job for job in ask_daemon(settings, StatusRequest(job=None), StatusReply).jobs]
    if not jobs:
        raise BaftError("no job is running on this node.", hint="Run `baftd list` to see existing checkpoints.")
    if len(jobs) > 1:
        raise UsageError(f"there are several jobs on this node: {', '.join(jobs)}.", hint="Select one with --job.")
    return jobs[0]


# ---------------------------------------------------------------- output


def print_json(kind: str, fields: Mapping[str, Any]) -> None:
    """Print `{"version": 1, "kind": kind, ...}`.

    A "version" in `fields` is the daemon's and becomes "daemon_version".
    """
    renamed = {"daemon_version" if name == "version" else name: value for name, value in fields.items()}
    document = {"version": JSON_VERSION, "kind": kind, **renamed}
    unicode = (sys.stdout.encoding or "").lower().replace("-", "").startswith("utf")
    print(format_json(document, indent=2, ensure_ascii=not unicode))


def reply_fields(reply: Any) -> dict[str, Any]:
    """Convert a reply to built-in types, without the protocol's envelope fields."""
    import msgspec

    plain = msgspec.to_builtins(reply)
    return {key: value for key, value in plain.items() if key not in ("type", "protocol", "id")}


def print_error(error: BaftError, *, as_json: bool) -> None:
    """Print the error to stderr. With `as_json`, also print an error document, so that stdout is always valid JSON."""
    if isinstance(error, UsageError | FormatError):  # these quote the user's input
        error.message, error.hint = shorten(error.message, 4000), shorten(error.hint, 1000)
    print_stderr(str(error))
    if as_json:
        print_json("error", {"error": error_fields(error)})


def error_fields(error: BaftError) -> dict[str, Any]:
    """Return the `error` object of a JSON document."""
    field = {"field": error.field} if isinstance(error, ProtocolError) and error.field else {}
    return {"code": error.code, "message": error.message, "hint": error.hint, "exit_code": error.exit_code, **field}
