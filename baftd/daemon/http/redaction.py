"""Removal of credentials from texts that the web page shows.

The daemon's own messages contain none, but they quote errors from servers, libraries and trainers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from baftd.limits import CREDENTIALS_FILE
from baftd.settings import SETTINGS, Settings
from baftd.settings.redis_url import parse_sentinel_url
from baftd.system.input_files import read_limited
from baftd.telemetry import get_logger
from baftd.text.parsing import decode_text

__all__ = ["Redactor", "known_secrets"]

REPLACEMENT = "[redacted]"
MIN_SECRET_LENGTH = 4
"""Replacing shorter values would make messages unreadable, and reveal the value."""
_SECRET_NAME = re.compile(r"SECRET|TOKEN(?!IZ)|PASSW|_KEY(?:_ID)?$|CONNECTION_STRING", re.IGNORECASE)
_MAX_COUNT_DIGITS = 15
_URL_USER = re.compile(r"(?<=://)[^\s/]*@")
_URL_QUERY = re.compile(r"(://[^\s?]{0,2048}\?)\S+")
_REDIS_ARGUMENTS = re.compile(r"(?<=with args beginning with:).*")
"""A Redis server that does not know a command, such as AUTH, quotes the start of its arguments."""


def _holds_secret(name: str, value: str) -> bool:
    is_location = name.upper().endswith(("_FILE", "_PATH", "_DIR"))
    is_switch = value.lower() in ("true", "false")
    is_token_count = "TOKEN" in name.upper() and value.isdigit() and len(value) <= _MAX_COUNT_DIGITS
    return bool(_SECRET_NAME.search(name)) and not (is_location or is_switch or is_token_count)


def known_secrets(settings: Settings, environ: Mapping[str, str]) -> Iterator[str]:
    """Yield the passwords in the settings, and the values of variables whose names suggest a credential."""
    yield from (value for name, value in environ.items() if _holds_secret(name, value))
    sentinel = parse_sentinel_url(settings.redis)  # `urlsplit` can reject a list of hosts
    url = urlsplit(sentinel.server_url(*sentinel.sentinels[0]) if sentinel else settings.redis)
    yield from (url.password or "", unquote(url.password or ""))
    yield from (value for name, value in parse_qsl(url.query) if _SECRET_NAME.search(name))
    for name in SETTINGS:
        if name.endswith("password_file") and isinstance(path := getattr(settings, name), Path):
            try:
                yield decode_text(read_limited(path, CREDENTIALS_FILE), str(path)).strip()
            except OSError as error:  # then the daemon does not know the password either
                get_logger("http").debug("password_file_unreadable", path=path, why=str(error))


class Redactor:
    """Replaces known secrets, and the user information and query strings of URLs."""

    def __init__(self, secrets: Iterable[str]) -> None:
        self._secrets = sorted({one for one in secrets if len(one) >= MIN_SECRET_LENGTH}, key=len, reverse=True)

    def __call__(self, text: str) -> str:
        """Return `text` without credentials."""
        for secret in self._secrets:
            text = text.replace(secret, REPLACEMENT)
        text = _URL_QUERY.sub(rf"\1{REPLACEMENT}", _URL_USER.sub(f"{REPLACEMENT}@", text))
        return _REDIS_ARGUMENTS.sub(f" {REPLACEMENT}", text)
