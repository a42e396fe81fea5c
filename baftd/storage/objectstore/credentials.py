"""Find S3 credentials and the region like the AWS tools: in the environment, then in the files under ~/.aws.

obstore fetches role credentials (instance, container, web identity) itself, so they are not visible here.
"""

from __future__ import annotations

import configparser
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.input_files import read_limited
from baftd.limits import CREDENTIALS_FILE
from baftd.text import decode_lossy

if TYPE_CHECKING:
    from obstore.store import S3Credential

__all__ = ["AccessKeys", "CredentialProvider", "find_keys", "find_region"]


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

    def __call__(self) -> S3Credential:
        """Reread the keys. Keep the previous ones while the file is missing or incomplete, as during a rewrite."""
        keys = self._keys = find_keys() or self._keys
        return {
            "access_key_id": keys.id,
            "secret_access_key": keys.secret,
            "token": keys.token or None,
            # The file records no expiry. This one only limits how long obstore caches the keys.
            "expires_at": datetime.now(timezone.utc) + timedelta(seconds=1),
        }


def find_keys(environ: Mapping[str, str] = os.environ) -> AccessKeys | None:
    """Return the configured keys, or None if there are none or a role should be assumed."""
    if environ.get("AWS_ACCESS_KEY_ID") and environ.get("AWS_SECRET_ACCESS_KEY"):
        token = environ.get("AWS_SESSION_TOKEN", "")
        return AccessKeys(environ["AWS_ACCESS_KEY_ID"], environ["AWS_SECRET_ACCESS_KEY"], token)
    if environ.get("AWS_WEB_IDENTITY_TOKEN_FILE"):
        return None
    profile = environ.get("AWS_PROFILE") or "default"
    found = _section(environ, "AWS_SHARED_CREDENTIALS_FILE", "credentials", profile)
    if not found.get("aws_access_key_id") or not found.get("aws_secret_access_key"):
        return None  # the first request reports the missing credentials
    return AccessKeys(found["aws_access_key_id"], found["aws_secret_access_key"], found.get("aws_session_token", ""))


def find_region(environ: Mapping[str, str] = os.environ) -> str:
    """Return the configured region, such as "eu-west-1", or the AWS tools' default."""
    profile = environ.get("AWS_PROFILE") or "default"
    section = profile if profile == "default" else f"profile {profile}"
    return (
        environ.get("AWS_REGION")
        or environ.get("AWS_DEFAULT_REGION")
        or _section(environ, "AWS_CONFIG_FILE", "config", section).get("region", "")
        or "us-east-1"
    )


def _section(environ: Mapping[str, str], variable: str, name: str, section: str) -> Mapping[str, str]:
    """Return a section of an AWS configuration file, or an empty mapping if it is missing or unreadable."""
    path = environ.get(variable) or Path(environ.get("HOME", "/"), ".aws", name)
    found = configparser.ConfigParser(interpolation=None)
    try:
        found.read_string(decode_lossy(read_limited(Path(path), CREDENTIALS_FILE)))
        return {key: _clean(value) for key, value in found[section].items()}
    except (configparser.Error, KeyError, OSError):
        return {}


def _clean(value: str) -> str:
    """Drop a trailing comment, and the quotes of a value pasted from a shell `export` line."""
    value = re.sub(r"(?<!\s)\s+[#;]\s.*", "", value)
    return value[1:-1] if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'" else value
