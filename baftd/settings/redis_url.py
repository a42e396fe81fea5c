"""Validate, parse and display the `redis` setting. Errors never quote the URL, because it may contain a password."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from baftd.settings.addresses import join_address, parse_address

__all__ = ["SentinelUrl", "parse_sentinel_url", "redact_redis_url", "redis_endpoints", "validate_redis_url"]

_REDIS_PORT, _SENTINEL_PORT = 6379, 26379
_SENTINEL_SCHEMES = ("redis+sentinel://", "rediss+sentinel://")
_SENTINEL_EXAMPLE = '"redis+sentinel://host1:26379,host2:26379/SERVICE[/DB]"'
_ESCAPE_HINT = "percent-encode the password, or put it in `redis_password_file`"
# `urlsplit` rejects a list of hosts that contains an IPv6 address.
_URL = re.compile(
    r"(?P<scheme>[^:]*)://(?:(?P<user>[^/?]*)@)?(?P<hosts>[^/?]*)(?P<path>[^?]*)(?:\?(?P<query>.*))?", re.S
)


@dataclass(frozen=True)
class SentinelUrl:
    """The parts of `redis[s]+sentinel://[USER:PASSWORD@]HOST[:PORT],.../SERVICE[/DB][?OPTIONS]`."""

    sentinels: tuple[tuple[str, int], ...]
    service: str
    tls: bool
    database: int
    sentinel_username: str
    """The `sentinel_username` option."""
    credentials: str = field(repr=False)
    """`USER:PASSWORD` for the data servers, still percent-encoded."""
    options: str = field(repr=False)
    """The remaining query string, for redis-py."""

    def server_url(self, host: str, port: int) -> str:
        """Return the plain URL of one of the service's data servers."""
        credentials = f"{self.credentials}@" if self.credentials else ""
        scheme = "rediss" if self.tls else "redis"
        return f"{scheme}://{credentials}{join_address(host, port)}/{self.database}?{self.options}"


def parse_sentinel_url(url: str) -> SentinelUrl | None:
    """Parse a Sentinel URL. Return None for another scheme, and raise `ValueError` if it is malformed."""
    parts = _URL.fullmatch(url)
    if parts is None or not url.lower().startswith(_SENTINEL_SCHEMES):
        return None

    def invalid(problem: str) -> ValueError:
        return ValueError(f"invalid Sentinel URL: {problem}; expected {_SENTINEL_EXAMPLE}")

    if "@" in parts["path"] or "#" in url or re.search(r"[\[\]]", parts["user"] or ""):
        raise invalid(f"it contains a reserved character ({_ESCAPE_HINT})")
    sentinels = []
    for number, host in enumerate(map(str.strip, parts["hosts"].split(",")), 1):
        try:
            sentinels.append(parse_address(host if re.search(r":\d+$", host) else f"{host}:{_SENTINEL_PORT}"))
        except ValueError:
            raise invalid(f"address {number} is not HOST, HOST:PORT or [IPV6]:PORT") from None
    path = re.fullmatch(r"/([^/\s]+)(?:/([0-9]{1,9}))?/?", parts["path"])
    if path is None:
        raise invalid("the path must be the service name, optionally followed by a database number")
    options = dict(parse_qsl(parts["query"] or ""))
    if "sentinel_password" in options:
        raise ValueError("invalid Sentinel URL: put the Sentinels' password in `redis_sentinel_password_file`")
    return SentinelUrl(
        sentinels=tuple(dict.fromkeys(sentinels)),
        service=unquote(path[1]),
        tls=parts["scheme"].lower() == "rediss+sentinel",
        database=int(path[2] or 0),
        sentinel_username=options.pop("sentinel_username", ""),
        credentials=parts["user"] or "",
        options=urlencode(options),
    )


def validate_redis_url(url: object) -> str:
    """Return `url` if it is a valid value of the `redis` setting, or raise `ValueError`."""
    if isinstance(url, str) and (parse_sentinel_url(url) is not None or _is_server_url(url)):
        return url
    hint = f" ({_ESCAPE_HINT})" if "@" in str(url) else ""
    raise ValueError(
        f'invalid Redis URL{hint}; expected "redis://host:6379", "rediss://host:6379" (with TLS), '
        f'"unix:///path/to/redis.sock" or {_SENTINEL_EXAMPLE}'
    )


def _is_server_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        if parts.scheme == "unix":
            return bool(parts.hostname or parts.path)
        _ = parts.port  # raises unless it is a number
    except ValueError:
        return False
    has_stray_password = "@" in parts.path + parts.fragment
    return parts.scheme in ("redis", "rediss") and bool(parts.hostname or parts.path) and not has_stray_password


def redact_redis_url(url: str, *, keep_options: bool = False) -> str:
    """Return the URL without its user name and passwords, and by default without its options."""
    parts = _URL.fullmatch(url)
    if parts is None:  # such as unix:/path
        return url.partition("?")[0]
    options = [(name, value) for name, value in parse_qsl(parts["query"] or "") if "password" not in name]
    query = f"?{urlencode(options, safe='/')}" if keep_options and options else ""
    return f"{parts['scheme'].lower()}://{parts['hosts']}{parts['path']}{query}"


def redis_endpoints(url: str) -> tuple[tuple[str, int], ...]:
    """Return the host and port of the server or of each Sentinel. Return nothing for a Unix socket or an empty URL."""
    if sentinel := parse_sentinel_url(url):
        return sentinel.sentinels
    parts = urlsplit(url)
    return ((parts.hostname, parts.port or _REDIS_PORT),) if parts.hostname else ()
