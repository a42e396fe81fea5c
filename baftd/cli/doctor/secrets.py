"""Find secrets that other users can read. The node's key is left to `load_keys`, which refuses such a file."""

from __future__ import annotations

import os
import re
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qsl

from baftd.cli.doctor.finding import Finding
from baftd.limits import CREDENTIALS_FILE
from baftd.settings import Settings, load
from baftd.system.input_files import read_limited
from baftd.text.parsing import decode_lossy

_SERVICE_ENVIRONMENT = "/etc/baftd/environment"
_STORE_VARIABLES = (
    "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "AZURE_FEDERATED_TOKEN_FILE",
    "GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH",
)  # fmt: skip
_SECRET = re.compile(
    r"""://[^\s/:]*:[^\s/]+@ | [?&](\w*password|sig)=
    | PRIVATE\ KEY-----
    | ^[ \t]*(requirepass | masterauth | tls-\S+-pass | sentinel\ +\S+-pass)\s | ^[ \t]*user\ .*\ >
    | ^\w*(SECRET|TOKEN|PASSWORD|_KEY|CONNECTION_STRING)\ *=""",
    re.IGNORECASE | re.MULTILINE | re.VERBOSE,
)
"""A secret in a URL, a PEM file, Redis's configuration, or a list of variables."""


def check_secrets(settings: Settings) -> Iterator[Finding]:
    """Warn about each file with a secret that its group or everyone may read."""
    for name in dict.fromkeys(map(str, filter(None, _secret_files(settings)))):
        if os.path.isfile(name) and (mode := stat.S_IMODE(os.stat(name).st_mode)) & 0o044:
            advice = f"Run `chmod 600 {shlex.quote(name)}`, and replace the secret if someone may have read it."
            if name in load.FILES:
                advice += " If other users need these settings, move Redis's password to `redis_password_file` instead."
            yield Finding("secrets", "warn", f"other users can read the secret in {name} (mode {mode:04o})", advice)


def _secret_files(settings: Settings) -> Iterator[str | Path | None]:
    options = dict(parse_qsl(settings.redis.partition("?")[2]))
    yield from (settings.redis_password_file, settings.redis_sentinel_password_file, options.get("ssl_keyfile"))
    if settings.durable_url:
        yield from map(os.environ.get, _STORE_VARIABLES)
        yield os.environ.get("AWS_SHARED_CREDENTIALS_FILE") or os.path.expanduser("~/.aws/credentials")
        yield os.path.expanduser("~/.config/gcloud/application_default_credentials.json")
    certificates = (settings.redis_ca, options.get("ssl_certfile"))
    for name in (*load.FILES, _SERVICE_ENVIRONMENT, "redis.conf", "sentinel.conf", *certificates):
        if name and os.path.isfile(name) and os.access(name, os.R_OK):
            text = decode_lossy(read_limited(Path(name), CREDENTIALS_FILE))
            if _SECRET.search(text):
                yield name
            yield from re.findall(r"""(?m)^[ \t]*(?:aclfile|tls-(?:client-)?key-file) +["']?([^"'\n]*[^"'\s])""", text)
