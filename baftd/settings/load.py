"""Load settings from flags, environment variables and files. Errors name the flag, variable or line at fault."""

from __future__ import annotations

import difflib
import errno
import os
import re
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from baftd.errors import SettingsError
from baftd.limits import MAX_VALUE_LENGTH, SETTINGS_FILE
from baftd.settings.isolation import isolate
from baftd.settings.paths import check_no_variable
from baftd.settings.table import MAX_SOCKET_PATH, SETTINGS, Settings, is_auto_tier
from baftd.system.input_files import read_limited
from baftd.text.parsing import decode_text, parse_toml, shorten, syntax_hint

__all__ = ["FILES", "OTHER_VARIABLES", "load_settings"]

FILES = ("/etc/baftd/baftd.toml", "./baftd.toml")
"""Settings files. Later ones override earlier ones, and `./` is relative to the working directory."""

OTHER_VARIABLES = frozenset({"BAFTD_INCARNATION"})
"""`BAFTD_*` variables that are not settings, because they change with every run of a job."""

_KEY = r"""(?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*')"""


def load_settings(
    flags: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] | None = None,
    cwd: str | os.PathLike[str] | None = None,
    files: Sequence[str | os.PathLike[str]] | None = None,
) -> Settings:
    """Read all sources and return the validated settings.

    Args:
        flags: Values by setting name, as text or already typed. None means that the flag was not given.
        environ: Environment variables. Defaults to `os.environ`.
        cwd: Directory for relative file names. Defaults to the working directory.
        files: Settings files, lowest precedence first. Defaults to `FILES`.

    Returns:
        The settings, with the origin of each value.

    Raises:
        SettingsError: A setting is unknown or invalid. The message names the flag, variable, or file and line.
            Also raised for a file in the working directory that another user may have written.
    """
    environ = os.environ if environ is None else environ
    directory = Path(cwd) if cwd is not None else Path()
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}

    def assign(name: str, value: object, origin: str) -> None:
        try:
            if isinstance(value, str) and len(value) > MAX_VALUE_LENGTH:
                raise ValueError(f"the value has {len(value):,} characters, but the limit is {MAX_VALUE_LENGTH:,}")
            values[name] = SETTINGS[name].parse(value)
        except ValueError as error:
            raise _invalid_value(name, origin, error) from None
        origins[name] = origin
        if name == "durable_dir" and is_auto_tier(value):  # only its origin tells "off" from the default
            del origins[name]

    for file in FILES if files is None else files:
        for key, value, origin in _read_file(directory / file, str(file)):
            assign(_require_known(key, list(SETTINGS), f"{origin}: unknown setting"), value, origin)
    variables = {setting.variable: setting.name for setting in SETTINGS.values()}
    for variable in sorted(environ):
        if variable.startswith("BAFTD_") and variable not in OTHER_VARIABLES:
            known = _require_known(variable, [*variables, *OTHER_VARIABLES], "unknown variable")
            assign(variables[known], environ[variable], variable)
    for key, value in (flags or {}).items():
        if value is not None:
            name = _require_known(key, list(SETTINGS), "unknown setting")
            assign(name, value, SETTINGS[name].flag)
    for name, value in values.items():  # only now, so that a variable or a flag can override a bad path
        if isinstance(value, Path):
            try:
                check_no_variable(value)
            except ValueError as error:
                raise _invalid_value(name, origins[name], error) from None
    for name, setting in SETTINGS.items():
        if name not in values and callable(setting.default):
            values[name] = setting.default(environ)
    settings = isolate(Settings(**values, origins=origins))
    _check_socket(settings)
    if settings.durable_dir is not None and settings.durable_url:
        raise SettingsError(
            f"durable_dir ({settings.origin('durable_dir')}) and durable_url ({settings.origin('durable_url')}) are "
            "both set, but only one durable tier is supported.",
            hint="Set one of them to off.",
        )
    return settings


def _invalid_value(name: str, origin: str, error: ValueError) -> SettingsError:
    setting = SETTINGS[name]
    names_setting = origin in (setting.flag, setting.variable)  # unlike file:line
    where = origin if names_setting else f"{origin}: {name}"
    hint = f"({setting.help}; default {setting.default_text.replace('`', '')})"
    return SettingsError(f"{where}: {shorten(str(error))}.", hint=hint)


def _require_known(key: str, known: Sequence[str], what: str) -> str:
    """Return `key` if it is known. Otherwise raise a `SettingsError` that suggests the closest known key."""
    if key in known:
        return key
    key = shorten(key, 100)
    folded = {name.lower(): name for name in known}
    near = difflib.get_close_matches(key.lower().replace("-", "_").replace(".", "_"), folded, n=1, cutoff=0.6)
    hint = f"Did you mean {folded[near[0]]!r}?" if near else "`baftd config show` lists all settings."
    raise SettingsError(f"{what} {key!r}.", hint=hint)


def _read_file(path: Path, display_name: str) -> Iterator[tuple[str, object, str]]:
    """Yield (setting name, value, "file:line") for each key in a file. A missing file yields nothing."""
    try:
        if not os.path.isabs(display_name):  # only an administrator can put a file into /etc
            _check_trusted(path, display_name)
        data = read_limited(path, SETTINGS_FILE)
    except (FileNotFoundError, NotADirectoryError):
        return
    except OSError as error:
        problem = f"{display_name}: cannot be read: {error.strerror}."
        hint = "Remove it or make it readable." if error.errno != errno.EFBIG else "Remove it or shorten it."
        raise SettingsError(problem, hint=hint) from error
    text = decode_text(data, display_name, SettingsError)
    try:
        tree = parse_toml(text, display_name, SettingsError)
    except ValueError as error:
        line_of = re.search(r"at line (\d+)", str(error))
        where = f"{display_name}:{line_of[1]}" if line_of else display_name
        hint = syntax_hint(text) or 'Strings and values with a unit need quotes: "10 min".'
        raise SettingsError(f"{where}: invalid TOML: {shorten(str(error))}.", hint=hint) from None
    lines = _key_line_numbers(text)
    seen: dict[str, str] = {}
    # `baftd init` of 0.5.0 and 0.6.0 wrote these two settings as empty tables.
    if tree.get("unattended") == {}:
        tree["unattended"] = True
    if tree.get("compile_cache") == {}:
        tree["compile_cache"] = path.absolute().with_name("compile-cache")
    for dotted, value in _flatten(tree):
        origin = f"{display_name}:{lines.get(dotted, 1)}"
        name = dotted.replace(".", "_")
        if name in seen:
            problem = f"{origin}: {shorten(name)} is set a second time; first at {seen[name]}."
            raise SettingsError(problem, hint="Keep one of them.")
        seen[name] = origin
        yield name, value, origin


def _check_trusted(path: Path, display_name: str) -> None:
    """Accept a file of this user or root, or of the directory's owner unless anyone can write to the directory.

    Settings say who may read the weights (`clients`) and where they go (`durable_dir`, `redis`). Nobody has named this
    file, and in a directory such as /tmp any user could have put it there.

    The owner of a symlink has chosen its target, so the target may belong to anyone.

    Raises:
        SettingsError: Someone else may have written the settings.
        OSError: The file does not exist or cannot be examined.
    """
    owner = path.lstat().st_uid
    directory = path.parent.stat()
    is_public = bool(directory.st_mode & stat.S_IWOTH)
    is_directory_owners = owner == directory.st_uid and not is_public
    if owner not in (0, os.geteuid()) and not is_directory_owners:
        reason = "and anyone can write to its directory" if is_public else "who does not own its directory"
        raise SettingsError(
            f"{display_name} is not trusted: it belongs to uid {owner}, {reason}.",
            hint="Work in a directory of your own. To use these settings there, copy the file or link to it.",
        )
    found = path.stat()
    if stat.S_ISREG(found.st_mode) and found.st_mode & stat.S_IWOTH:
        raise SettingsError(
            f"{display_name} is not trusted: anyone can write to it.",
            hint=f"Check its contents, and run `chmod o-w {display_name}`.",
        )


def _flatten(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield dotted keys.

    `[durable] every = ...` becomes `durable.every`, an alternative spelling of `durable_every`.
    """
    for key, value in tree.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _key_line_numbers(text: str) -> dict[str, int]:
    """Map each dotted key in valid TOML to its line number, for error messages.

    This is a heuristic. At worst, a key inside a multi-line string causes a wrong line number.
    """
    found: dict[str, int] = {}
    table = ""
    for number, line in enumerate(text.splitlines(), start=1):
        header = re.match(r"\s*\[([^\]\[]{1,200})\]\s*(#.*)?$", line)
        if header:
            table = _unquote_key(header[1]) + "."
            found.setdefault(table[:-1], number)
            continue
        key = re.match(rf"\s*({_KEY}(?:\s*\.\s*{_KEY})*)\s*=", line[:200])
        if key:
            name = table + _unquote_key(key[1])
            found.setdefault(name, number)
            for inner in re.finditer(r"(?<![A-Za-z0-9_-])([A-Za-z0-9_-]+)\s*=", line[key.end() :]):  # inline table
                found.setdefault(f"{name}.{inner[1]}", number)
    return found


def _unquote_key(key: str) -> str:
    return ".".join(part.strip().strip("\"'") for part in key.split("."))


def _check_socket(settings: Settings) -> None:
    length = len(os.fsencode(settings.socket))
    if length > MAX_SOCKET_PATH:
        raise SettingsError(
            f"{settings.origin('run_dir')}: the socket path {shorten(str(settings.socket))} has {length} bytes, but "
            f"the kernel's limit is {MAX_SOCKET_PATH}.",
            hint="Choose a shorter run_dir.",
        )
