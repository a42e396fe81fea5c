"""Decode text files that people edit: settings, layouts, profiles, keys and credentials."""

from __future__ import annotations

import codecs
import re
import unicodedata

from baftd.errors import BaftError, UsageError

__all__ = ["decode_lossy", "decode_text", "detect_encoding", "syntax_hint"]

# UTF-32 comes first because its little-endian BOM starts with the UTF-16 one.
_BOMS = (
    (codecs.BOM_UTF32_LE, "UTF-32LE"),
    (codecs.BOM_UTF32_BE, "UTF-32BE"),
    (codecs.BOM_UTF16_LE, "UTF-16LE"),
    (codecs.BOM_UTF16_BE, "UTF-16BE"),
)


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
    """Point out an invisible space or typographic quote in text that failed to parse; return "" if there is none."""
    match = re.search(r"^[^#\n]*?([\u00a0\u200b\u2018\u2019\u201c\u201d\u3000\ufeff])", text, re.MULTILINE)
    if match is None:
        return ""
    line = text.count("\n", 0, match.start()) + 1
    return f"Line {line} contains U+{ord(match[1]):04X} {unicodedata.name(match[1])}; use plain spaces and quotes."


def _normalize(text: str) -> str:
    text = text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
    return text.replace("\n\ufeff", "\n")  # concatenated files keep the BOM of each part
