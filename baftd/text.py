"""Decode and parse text files that people edit: settings, layouts, profiles, keys and credentials."""

from __future__ import annotations

import codecs
import json
import re
import sys
import unicodedata
from collections.abc import Callable
from typing import Any

from baftd.errors import BaftError, UsageError
from baftd.limits import MAX_NESTING, MAX_TOKEN_LENGTH

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = [
    "check_json_nesting", "decode_lossy", "decode_text", "detect_encoding", "parse_json", "parse_toml", "shorten",
    "syntax_hint", "unique_keys",
]  # fmt: skip

# UTF-32 comes first because its little-endian BOM starts with the UTF-16 one.
_BOMS = (
    (codecs.BOM_UTF32_LE, "UTF-32LE"),
    (codecs.BOM_UTF32_BE, "UTF-32BE"),
    (codecs.BOM_UTF16_LE, "UTF-16LE"),
    (codecs.BOM_UTF16_BE, "UTF-16BE"),
)
_TOML_TEXT = re.compile(rb"""["]{3}.*?(?:"{3,5}|\Z)|'''.*?(?:'{3,5}|\Z)|"[^"\n]*"?|'[^'\n]*'?|#[^\n]*""", re.DOTALL)
"""A string without escapes, which may be unterminated, or a comment."""
_WORD = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-"
_NOT_STRUCTURE = bytes(byte for byte in range(256) if byte not in b'[]{}"')
_LONG_WORD = re.compile(r"(?<!\S)(\S{60})\S{220,}(\S{20})")


def detect_encoding(data: bytes) -> str:
    """Return the encoding given by the BOM, or by the zero byte of a first character in UTF-16; otherwise UTF-8."""
    for bom, encoding in _BOMS:
        if data.startswith(bom):
            return encoding
    if len(data) >= 2 and data[:2].count(0) == 1:
        return "UTF-16LE" if data[0] else "UTF-16BE"
    return "UTF-8"


def decode_text(data: bytes, source: str, error_type: type[BaftError] = UsageError) -> str:
    """Decode a file, drop its BOM and convert its line endings to LF.

    Raises `error_type` naming `source`, the line and the encoding. The message never quotes the file, which may hold
    a secret.
    """
    encoding = detect_encoding(data)
    hint = "Save the file with UTF-8 encoding."
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = decode_lossy(data[: error.start]).count("\n") + 1
        raise error_type(f"{source}:{line}: the file is not {encoding} text (byte {error.start}).", hint=hint) from None
    if "\0" in text:
        raise error_type(f"{source}: the file contains NUL characters, so it is binary or mixes encodings.", hint=hint)
    return _normalize(text)


def decode_lossy(data: bytes) -> str:
    """Decode like `decode_text`, but replace invalid bytes with U+FFFD.

    Use this for formats whose values are ASCII, so that a comment in a legacy encoding does not invalidate the file.
    """
    return _normalize(data.decode(detect_encoding(data), "replace"))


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
    # The parser takes quadratic time and memory for a dotted key, so these checks must come first.
    for part in _start_and_whole(text):
        bare = _TOML_TEXT.sub(b"", _without_escapes(part))
        if b"." * MAX_NESTING in bare.translate(None, _WORD + b" \t") or _has_deep_brackets(bare):
            raise _too_deep(source, error_type)
        if b"a" * (MAX_TOKEN_LENGTH + 1) in bare.translate(bytes.maketrans(_WORD, b"a" * len(_WORD))):
            raise _too_long(source, error_type)
    tree: dict[str, Any] = tomllib.loads(text)
    level: list[Any] = [tree]  # headers, dotted keys and brackets add up
    for _ in range(MAX_NESTING):
        values = (value for each in level for value in (each.values() if isinstance(each, dict) else each))
        level = [value for value in values if isinstance(value, (dict, list))]
    if level:
        raise _too_deep(source, error_type)
    return tree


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

    check_json_nesting(text, source, error_type)
    return json.loads(text, object_pairs_hook=make_object, parse_int=integer)


def check_json_nesting(text: str | bytes, source: str, error_type: type[BaftError]) -> None:
    """Raise `error_type` if JSON has more than `MAX_NESTING` levels."""
    for part in _start_and_whole(text):
        structure = _without_escapes(part).translate(None, _NOT_STRUCTURE).replace(b'""', b"")
        if _has_deep_brackets(re.sub(rb'"[^"]*"?', b"", structure)):
            raise _too_deep(source, error_type)


def _start_and_whole(text: str | bytes) -> tuple[str | bytes, ...]:
    """Return the parts to check. A large file that is wrong from the start is then refused without a full scan."""
    return (text[: 1 << 20], text) if len(text) > 1 << 20 else (text,)


def _without_escapes(text: str | bytes) -> bytes:
    data = text.encode(errors="replace") if isinstance(text, str) else text
    return data.replace(b"\\\\", b"_").replace(b'\\"', b"_") if b"\\" in data else data


def _has_deep_brackets(bare: bytes) -> bool:
    """Return whether text without strings and comments nests brackets, closed or not, beyond `MAX_NESTING`."""
    brackets = bare.translate(bytes.maketrans(b"{}", b"[]"), _NOT_STRUCTURE + b'"')
    for _ in range(MAX_NESTING):
        if b"[" * (MAX_NESTING + 1) in brackets:
            return True
        brackets = brackets.replace(b"[]", b"")  # the innermost level
    return b"[]" in brackets


def _too_deep(source: str, error_type: type[BaftError]) -> BaftError:
    problem = f"{source}: the file is nested too deeply; the limit is {MAX_NESTING} levels."
    return error_type(problem, hint="Check its brackets and dotted keys.")


def _too_long(source: str, error_type: type[BaftError]) -> BaftError:
    problem = f"{source}: a number or key is too long; the limit is {MAX_TOKEN_LENGTH:,} characters."
    return error_type(problem, hint="Shorten it.")


def _normalize(text: str) -> str:
    text = text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
    return text.replace("\n\ufeff", "\n")  # concatenated files keep the BOM of each part
