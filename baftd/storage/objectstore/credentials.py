"""Find S3 credentials and the region like the AWS tools: in the environment, then in the files under ~/.aws.

obstore fetches role credentials (instance, container, web identity) itself, so they are not visible here. A file
that is needed but cannot be parsed is an error, because the next source could have another identity or region.
"""

from __future__ import annotations

import configparser
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.errors import UsageError
from baftd.limits import CREDENTIALS_FILE
from baftd.system.input_files import read_input
from baftd.telemetry import get_logger
from baftd.text.parsing import decode_lossy

if TYPE_CHECKING:
    from obstore.store import S3Credential

__all__ = ["AccessKeys", "CredentialProvider", "find_keys", "find_region"]

_KEY_NAMES = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")


@dataclass(frozen=True)
class AccessKeys:
    """An AWS access key. The repr omits the secrets."""

    id: str
    secret: str = field(repr=False)
    token: str = field(default="", repr=False)
    """The session token, or empty if there is none."""


class CredentialProvider:
    """Supply obstore with the current S3 keys, so that a rotated credentials file needs no daemon restart."""

    def __init__(self, keys: AccessKeys) -> None:
        self._keys = keys
        self._problem = ""

    def current(self) -> AccessKeys:
        """Reread the keys. Keep the previous ones while the file is missing or broken, as during a rewrite."""
        try:
            self._keys = find_keys() or self._keys
            self._problem = ""
        except UsageError as error:
            if error.message != self._problem:
                get_logger("daemon").warning("credentials_not_reread", why=error.message)
            self._problem = error.message
        return self._keys

    def __call__(self) -> S3Credential:
        """Return the current keys in obstore's format."""
        keys = self.current()
        return {
            "access_key_id": keys.id,
            "secret_access_key": keys.secret,
            "token": keys.token or None,
            # The file records no expiry. This one only limits how long obstore caches the keys.
            "expires_at": datetime.now(timezone.utc) + timedelta(seconds=1),
        }


def find_keys(environ: Mapping[str, str] = os.environ) -> AccessKeys | None:
    """Return the configured keys, or None if there are none or a role should be assumed.

    Raises:
        UsageError: The credentials file is needed, and cannot be read or parsed.
    """
    if environ.get("AWS_ACCESS_KEY_ID") and environ.get("AWS_SECRET_ACCESS_KEY"):
        token = environ.get("AWS_SESSION_TOKEN", "")
        return AccessKeys(environ["AWS_ACCESS_KEY_ID"], environ["AWS_SECRET_ACCESS_KEY"], token)
    if environ.get("AWS_WEB_IDENTITY_TOKEN_FILE"):
        return None
    profile = environ.get("AWS_PROFILE") or "default"
    key_id, secret, token = _read_values(environ, "AWS_SHARED_CREDENTIALS_FILE", "credentials", profile, _KEY_NAMES)
    if not key_id or not secret:
        return None  # the first request reports the missing credentials
    return AccessKeys(key_id, secret, token)


def find_region(environ: Mapping[str, str] = os.environ) -> str:
    """Return the configured region, such as "eu-west-1", or the AWS tools' default. Raises like `find_keys`."""
    profile = environ.get("AWS_PROFILE") or "default"
    section = profile if profile == "default" else f"profile {profile}"
    return (
        environ.get("AWS_REGION")
        or environ.get("AWS_DEFAULT_REGION")
        or _read_values(environ, "AWS_CONFIG_FILE", "config", section, ["region"])[0]
        or "us-east-1"
    )


def _read_values(environ: Mapping[str, str], variable: str, name: str, section: str, keys: Sequence[str]) -> list[str]:
    """Return values from a section of an AWS configuration file, with "" for each one that is missing."""
    path = Path(environ.get(variable) or Path(environ.get("HOME", "/"), ".aws", name))
    parser = configparser.ConfigParser(interpolation=None)
    hint = f"Correct the file, or name another one in {variable}."
    if os.path.exists(path) and not os.path.isdir(path):
        try:
            parser.read_string(decode_lossy(read_input(path, CREDENTIALS_FILE)))
        except configparser.Error as error:
            raise UsageError(f"{path}:{_describe(error)}.", hint=hint) from None
    values = [parser.get(section, key, fallback="").strip() for key in keys]
    for key, value in zip(keys, values, strict=True):
        if "\n" in value:
            raise UsageError(f"{path}: the value of {key} in [{section}] continues on an indented line.", hint=hint)
    return [_clean(value) for value in values]


def _describe(error: configparser.Error) -> str:
    """Return the line number and the mistake. The parser's own message quotes the line, which may hold a secret."""
    if isinstance(error, configparser.DuplicateSectionError):
        return f"{error.lineno}: this section appears twice"
    if isinstance(error, configparser.DuplicateOptionError):
        return f"{error.lineno}: this key appears twice in its section"
    if isinstance(error, configparser.MissingSectionHeaderError):
        return f"{error.lineno}: expected a section, such as [default]"
    assert isinstance(error, configparser.ParsingError)
    return f"{error.errors[0][0]}: expected `key = value`, a section or a comment"


def _clean(value: str) -> str:
    """Drop a trailing comment, and the quotes of a value pasted from a shell `export` line."""
    value = re.sub(r"(?<!\s)\s+[#;]\s.*", "", value)
    return value[1:-1] if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'" else value
