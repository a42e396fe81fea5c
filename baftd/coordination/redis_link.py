"""Redis connections with short timeouts, no client-library retries, and server identity tracking.

A failed connection is dropped and retried with exponential backoff. During the backoff every call fails immediately,
so callers do not wait for a server that is known to be down.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import re
import ssl
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import urlsplit

from redis.asyncio.connection import AbstractConnection, SSLConnection, parse_url
from redis.exceptions import (
    AuthenticationError,
    ClusterDownError,
    NoPermissionError,
    NoScriptError,
    OutOfMemoryError,
    ReadOnlyError,
    RedisError,
    ResponseError,
    TryAgainError,
)
from redis.exceptions import ConnectionError as RedisConnectionError

from baftd.coordination.interface import Health
from baftd.errors import BaftError, FormatError, Unreachable, UsageError
from baftd.text import decode_text, detect_encoding

__all__ = ["MAX_BACKOFF", "Address", "RedisLink", "Script", "info_fields", "parsing_reply"]

TIMEOUT = 2.0
"""Seconds allowed for connecting and for each reply."""
_INITIAL_BACKOFF, MAX_BACKOFF = 0.05, 2.0
"""Initial and maximum reconnect backoff, in seconds."""
_TRANSIENT_ERRORS = (OutOfMemoryError, ReadOnlyError, ClusterDownError, TryAgainError)
_TRANSIENT_CODES = ("MISCONF", "BUSY", "NOREPLICAS")
"""Errors that end on their own or once the server is repaired. They are matched by class, or by code if the library has
no class for them.
"""
_DEFAULT_HINT = "Check that it is running and that this node can reach it; `baftd doctor` gives details."
_REPLICA = "it is a read-only replica"
_UNSUPPORTED_MODES = {
    "cluster": "it runs in Redis Cluster mode",
    "sentinel": "it is a Redis Sentinel, which stores no data",
}
_ADVICE = {
    _UNSUPPORTED_MODES["cluster"]: "Set `redis` to a standalone Redis or Valkey server (`cluster-enabled no`).",
    _UNSUPPORTED_MODES["sentinel"]: "Set `redis` to the primary (`SENTINEL GET-MASTER-ADDR-BY-NAME <name>` prints its "
    "address), or to a DNS name or proxy that follows failovers.",
    _REPLICA: "Set `redis` to its primary, or to an address that follows failovers.",
    "its memory is full": "Raise its `maxmemory`, or remove data that does not belong to baftd.",
    "it cannot write to its disk": "Free disk space on the server; its log has details.",
    "it has too few connected replicas": "Check the replicas' logs, or lower its `min-replicas-to-write`.",
}
"""The hint for each reason for which a reachable server rejects commands."""

Text: TypeAlias = str | bytes | int | float


@dataclass(frozen=True)
class Address:
    """A server's address and credentials. `str()` omits the password."""

    url: str
    """A redis://, rediss:// or unix:// URL, optionally with a user and password."""
    password: str = ""
    """Overrides the password in the URL."""
    ca: str = ""
    """The CA certificate file for verifying the server. Empty means the system's CAs."""

    @classmethod
    def read(cls, url: str, password_file: Path | None, ca: Path | None) -> Address:
        """Build an address, reading the password from a file. Raise `UsageError` if a file is unreadable."""
        try:
            password = decode_text(password_file.read_bytes(), str(password_file)).strip() if password_file else ""
        except OSError as error:
            raise UsageError(f"redis_password_file {password_file} cannot be read: {error}.") from None
        try:  # Read it now, because the connection error would not name the file.
            encoding = detect_encoding(ca.read_bytes()) if ca else "UTF-8"
        except OSError:
            raise UsageError(f"redis_ca {ca} cannot be read.") from None
        if encoding != "UTF-8":  # OpenSSL reads the file itself
            raise UsageError(f"redis_ca {ca} is {encoding} text.", hint="Save the file with UTF-8 encoding.")
        return cls(url, password, str(ca or ""))

    def __str__(self) -> str:
        parts = urlsplit(self.url)
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"

    def connection(self, *, timeout: float) -> AbstractConnection:
        """Return an unopened connection. Raise `UsageError` if the address is invalid."""
        try:
            options: dict[str, Any] = dict(parse_url(self.url))
            kind = options.pop("connection_class", None)
            if self.password:
                options["password"] = self.password
            if self.ca and kind is SSLConnection:
                options["ssl_ca_certs"] = self.ca
            if kind is None:
                from redis.asyncio.connection import Connection as kind  # noqa: N813
            return kind(**options, socket_timeout=timeout, socket_connect_timeout=TIMEOUT, protocol=2)  # type: ignore[no-any-return]
        except (ValueError, TypeError) as error:
            raise UsageError(f"{self} is not a valid Redis address: {error}.") from None


@dataclass(frozen=True)
class Script:
    """A Lua script, which the server caches by its digest."""

    text: str

    @cached_property
    def digest(self) -> str:
        """Return the SHA-1 digest for EVALSHA."""
        return hashlib.sha1(self.text.encode(), usedforsecurity=False).hexdigest()


class _StaleConnection(Exception):
    """The server closed a connection that had worked before."""


class RedisLink:
    """One lazily opened connection with serialized calls. Use it from a single event loop."""

    def __init__(self, address: Address, *, clock: Callable[[], float], timeout: float = TIMEOUT) -> None:
        """Create the link. `clock` returns monotonic seconds, and `timeout` is the seconds allowed for a reply."""
        self.address = address
        self.server = ""
        """Identity of the server's data. It changes on a restart or failover."""
        self.refused = False
        """Whether the server rejected the credentials on the last attempt."""
        self._clock = clock
        self._timeout = timeout
        self._connection: AbstractConnection | None = None
        self._has_replied = False
        """Whether this connection has delivered a reply."""
        self._lock = asyncio.Lock()
        self._unreachable_since: float | None = None
        self._why = ""
        self._backoff = _INITIAL_BACKOFF
        self._retry_at = 0.0

    @property
    def unsupported(self) -> bool:
        """Return True if the last connection attempt reached a Redis Cluster node or a Sentinel."""
        return self._why in _UNSUPPORTED_MODES.values()

    def health(self) -> Health:
        """Return the health as of the last call."""
        if self._unreachable_since is None:
            return Health()
        return Health(False, self._clock() - self._unreachable_since, self._why)

    async def evaluate(self, script: Script, keys: Sequence[str], args: Callable[[str], Sequence[Text]]) -> Any:
        """Run a script with the arguments `args(server identity)`.

        Raises `Unreachable`, or `BaftError` if the server rejects the call.
        """

        async def run() -> Any:
            await self._connected()
            arguments = (len(keys), *keys, *args(self.server))
            try:
                return await self._execute("EVALSHA", script.digest, *arguments)
            except NoScriptError:
                return await self._execute("EVAL", script.text, *arguments)

        return await self._serialized(run)

    async def request(self, *command: Text) -> Any:
        """Run a command. Raises the same errors as `evaluate`."""
        return await self._serialized(lambda: self._execute(*command))

    async def close(self) -> None:
        """Close the connection."""
        await self._drop()

    async def _serialized(self, call: Callable[[], Awaitable[Any]]) -> Any:
        """Run `call` after earlier calls finish.

        Retries once if the connection was stale, since the server may have restarted. All commands are idempotent.
        """
        async with self._lock:
            try:
                return await call()
            except _StaleConnection:
                return await call()

    async def _execute(self, *command: Text) -> Any:
        connection = await self._connected()
        try:
            await connection.send_command(*command)
            answer = await connection.read_response()
        except NoScriptError:
            raise
        except ResponseError as error:
            if isinstance(error, _TRANSIENT_ERRORS) or str(error).startswith(_TRANSIENT_CODES):
                raise await self._failed(_describe_rejection(error)) from None
            raise BaftError(f"{self.address} rejected {command[0]!s}: {error}") from None
        except (RedisError, OSError, asyncio.TimeoutError) as error:
            if self._has_replied and isinstance(error, RedisConnectionError | ConnectionError):
                await self._drop()
                raise _StaleConnection from None
            raise await self._failed(_describe_error(error)) from None
        except BaseException:  # Canceled: an unread reply must not be mistaken for the next one.
            await self._drop()
            raise
        self._unreachable_since, self._why, self._backoff = None, "", _INITIAL_BACKOFF
        self._has_replied = True
        return answer

    async def _connected(self) -> AbstractConnection:
        if self._connection is None:
            if self._clock() < self._retry_at:
                raise self._unreachable()
            try:
                self._connection = await self._open()
            except (RedisError, OSError, asyncio.TimeoutError) as error:
                raise await self._failed(_describe_error(error)) from None
        return self._connection

    async def _open(self) -> AbstractConnection:
        connection = self.address.connection(timeout=self._timeout)
        try:
            await connection.connect()  # type: ignore[no-untyped-call]
            await connection.send_command("INFO", "server")
            info = info_fields(await connection.read_response())
            await connection.send_command("INFO", "replication")
            info |= info_fields(await connection.read_response())
        except BaseException as error:
            await connection.disconnect(nowait=True)
            self.refused = isinstance(error, AuthenticationError | NoPermissionError)
            if self.refused:
                raise ConnectionError(f"it rejected the user or password ({error})") from None
            if mode := _mode_from_select_error(error):
                raise ConnectionError(_UNSUPPORTED_MODES[mode]) from None
            raise
        self.refused = False
        mode = info.get("redis_mode") or info.get("server_mode", "")  # Valkey 8 renamed the field
        if mode in _UNSUPPORTED_MODES or info.get("role") != "master":
            await connection.disconnect(nowait=True)
            raise ConnectionError(_UNSUPPORTED_MODES.get(mode, _REPLICA))
        self.server = f"{info.get('run_id', '')} {info.get('master_replid', '')}"
        return connection

    async def _failed(self, why: str) -> Unreachable:
        await self._drop()
        now = self._clock()
        if self._unreachable_since is None:
            self._unreachable_since = now
        self._why = why.rstrip(".")
        self._retry_at = now + self._backoff
        self._backoff = min(2 * self._backoff, MAX_BACKOFF)
        return self._unreachable()

    def _unreachable(self) -> Unreachable:
        advice = _ADVICE.get(self._why)
        state = "is unreachable" if advice is None else "is unavailable"
        if self.unsupported:
            state = "is not supported"
        return Unreachable(f"the coordinator {self.address} {state}: {self._why}.", hint=advice or _DEFAULT_HINT)

    async def _drop(self) -> None:
        connection, self._connection = self._connection, None
        self._has_replied = False
        if connection is not None:
            await connection.disconnect(nowait=True)


def _mode_from_select_error(error: BaseException) -> str:
    """Return the server mode that a failed SELECT reveals, or "" for any other error.

    If the URL has a database number, the client sends SELECT while it connects, before INFO can report the mode.
    """
    if "SELECT is not allowed in cluster mode" in str(error):
        return "cluster"
    return "sentinel" if re.match(r"unknown command .SELECT\b", str(error)) else ""


def _describe_rejection(error: ResponseError) -> str:
    """Describe why a reachable server rejected a command, as a key of `_ADVICE` if the cause is known."""
    if isinstance(error, OutOfMemoryError):
        return "its memory is full"
    if isinstance(error, ReadOnlyError):
        return _REPLICA
    known = {"MISCONF": "it cannot write to its disk", "NOREPLICAS": "it has too few connected replicas"}
    return known.get(str(error).partition(" ")[0], str(error))


def _describe_error(error: BaseException) -> str:
    """Describe a connection error, preferring the OS message to the client library's wrapper."""
    for cause in (error.__cause__ or error.__context__, error):
        if isinstance(cause, OSError) and cause.errno and not isinstance(cause, ssl.SSLError):
            # A negative errno is a name resolution error.
            return os.strerror(cause.errno) if cause.errno > 0 else str(cause.strerror)
    return str(error) or type(error).__name__


@contextlib.contextmanager
def parsing_reply(what: str, address: Address) -> Iterator[None]:
    """Convert errors from parsing server data into a `FormatError`, since other programs may write to the server."""
    try:
        yield
    except (ValueError, TypeError, LookupError, AttributeError, AssertionError, ArithmeticError) as error:
        raise FormatError(
            f"cannot parse the data of {what} in {address}: {type(error).__name__}: {error!s:.300}.",
            hint="Check whether something else writes to that server. If you empty it, the daemons repopulate it.",
        ) from error


def info_fields(info: bytes) -> dict[str, str]:
    """Parse an INFO reply into a dict."""
    pairs = (line.partition(":") for line in info.decode(errors="replace").splitlines())
    return {name: value for name, colon, value in pairs if colon}
