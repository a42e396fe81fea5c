"""Decode and parse text files that people edit: settings, layouts, profiles, keys and credentials.

The standard library does both. This module adds the limits of `baftd.limits`, and errors that name a cause.
"""

from __future__ import annotations

import json
import re
import sys
import unicodedata
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any, TypeVar

from baftd.errors import BaftError, UsageError
from baftd.limits import MAX_NESTING, MAX_TOKEN_LENGTH

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = ["decode_lossy", "decode_text", "parse_json", "parse_toml", "shorten", "syntax_hint", "unique_keys"]

_T = TypeVar("_T")

_KEY_PART = r"""(?:[\w-]+|"[^"\n]*"|'[^'\n]*')"""
_LONG_KEY = re.compile(rf"\.(?:[ \t]*{_KEY_PART}[ \t]*\.){{{2 * MAX_NESTING}}}")
"""A dotted key far beyond the limit. The margin is for dotted names in strings and comments, which match too."""
_LONG_NUMBER = re.compile(rf"[=\[,.\s+-]\d\w{{{MAX_TOKEN_LENGTH}}}")
_LONG_WORD = re.compile(r"(?<!\S)(\S{60})\S{220,}(\S{20})")


def decode_text(data: bytes, source: str, error_type: type[BaftError] = UsageError) -> str:
    """Decode a file in UTF-8, UTF-16 or UTF-32, drop its BOM and convert its line endings to LF.

    Raises `error_type` naming `source`, the line and the encoding. The message never quotes the file, which may hold
    a secret.
    """
    hint = "Save the file with UTF-8 encoding."
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        line = decode_lossy(error.object[: error.start]).count("\n") + 1
        raise error_type(f"{source}:{line}: the file is not {error.encoding.upper()} text.", hint=hint) from None
    if "\0" in text:
        raise error_type(f"{source}: the file contains NUL characters, so it is binary or mixes encodings.", hint=hint)
    return _normalize(text)


def decode_lossy(data: bytes) -> str:
    """Decode like `decode_text`, but replace invalid bytes with U+FFFD.

    Use this for formats whose values are ASCII, so that a comment in a legacy encoding does not invalidate the file.
    """
    return _normalize(data.decode(json.detect_encoding(data), "replace"))


def syntax_hint(text: str) -> str:
    """Point out a common cause in TOML or JSON that failed to parse; return "" if there is none."""
    start = text[:1000].lstrip()
    if not start:
        return "The file is empty." if len(text) <= 1000 else ""
    if start.startswith("```"):
        return "Remove the Markdown fences (```) around the contents."
    if start.startswith(("{", "/")) and re.search(r"\n[ \t]*(?://|/\*|#)|,\s*[]}]", f"\n{text[: 1 << 20]}"):
        return "JSON allows no comments, and no comma before a closing bracket."
    if text.isascii():
        return ""
    match = re.search(r"^[^#\n]*?([\u00a0\u200b\u2018\u2019\u201c\u201d\u3000\ufeff])", text, re.MULTILINE)
    if match is None:
        return ""
    line = text.count("\n", 0, match.start()) + 1
    return f"Line {line} contains U+{ord(match[1]):04X} {unicodedata.name(match[1])}; use plain spaces and quotes."


def shorten(text: str, limit: int = 400) -> str:
    """Cut the middle out of a message of more than `limit` characters, and out of its words of 300 or more."""
    if len(text) > 4 * limit:  # bounds the search for words
        text = text[: 2 * limit] + text[-2 * limit :]
    text = _LONG_WORD.sub(r"\1...\2", text)
    return text if len(text) <= limit else f"{text[: limit // 2]}...{text[3 - limit // 2 :]}"


def parse_toml(text: str, source: str, error_type: type[BaftError] = UsageError) -> dict[str, Any]:
    """Parse TOML. Raise `error_type` if it exceeds a limit, and `ValueError` if it is invalid."""
    # tomllib needs over a gigabyte for a dotted key of 50 kB, or for a number of 10 MB.
    without_escapes = text.replace("\\\\", "").replace('\\"', "")
    if _LONG_KEY.search(without_escapes):
        raise _too_deep(source, error_type)
    if _LONG_NUMBER.search(text):
        raise _too_long(source, error_type)
    return _limit_nesting(partial(tomllib.loads, text), source, error_type)


def unique_keys(pairs: list[tuple[str, Any]], make_error: Callable[[str], Exception] = ValueError) -> dict[str, Any]:
    """Build a JSON object. Raise `make_error(message)` for a duplicate key."""
    result: dict[str, Any] = {}
    for key, value in pairs:
        if key in result:
            raise make_error(f"duplicate key {key[:80]!r}")
        result[key] = value
    return result


def parse_json(
    text: str,
    source: str,
    error_type: type[BaftError] = UsageError,
    make_object: Callable[[list[tuple[str, Any]]], Any] | None = None,
) -> Any:
    """Parse JSON. Raise `error_type` if it exceeds a limit, and `ValueError` if it is invalid."""

    def integer(digits: str) -> int:
        if len(digits) > MAX_TOKEN_LENGTH:
            raise _too_long(source, error_type)
        return int(digits)

    parse = partial(json.loads, text, object_pairs_hook=make_object, parse_int=integer)
    return _limit_nesting(parse, source, error_type)


def _limit_nesting(parse: Callable[[], _T], source: str, error_type: type[BaftError]) -> _T:
    """Return the result of `parse`, which is shallow enough for recursive code such as `repr`."""
    try:
        tree = parse()
    except RecursionError:
        raise _too_deep(source, error_type) from None
    containers: list[Any] = [[tree]]
    for _ in range(MAX_NESTING + 1):
        values = chain.from_iterable(parent.values() if isinstance(parent, dict) else parent for parent in containers)
        containers = [value for value in values if isinstance(value, (dict, list))]
    if containers:
        raise _too_deep(source, error_type)
    return tree


def _too_deep(source: str, error_type: type[BaftError]) -> BaftError:
    problem = f"{source}: the file is nested too deeply; the limit is {MAX_NESTING} levels."
    return error_type(problem, hint="Check its brackets and dotted keys.")


def _too_long(source: str, error_type: type[BaftError]) -> BaftError:
    problem = f"{source}: a number is too long; the limit is {MAX_TOKEN_LENGTH:,} characters."
    return error_type(problem, hint="Shorten it.")


def _normalize(text: str) -> str:
    text = text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
    return text.replace("\n\ufeff", "\n")  # concatenated files keep the BOM of each part
