"""Redis connections with short timeouts, no client-library retries, and server identity tracking.

A failed connection is dropped and retried with exponential backoff. During the backoff every call fails immediately,
so callers do not wait for a server that is known to be down.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import shlex
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from importlib.resources import files
from pathlib import Path
from typing import Any, TypeAlias

from redis.asyncio.connection import AbstractConnection, Connection, SSLConnection, parse_url
from redis.exceptions import AuthenticationError, NoPermissionError, NoScriptError, RedisError, ResponseError
from redis.exceptions import ConnectionError as RedisConnectionError

from baftd.coordination.interface import Health, OutageKind
from baftd.coordination.redis_errors import REPLICA, ServerUnusable, classify_error, classify_refusal, refusal
from baftd.coordination.redis_sentinel import SentinelClient
from baftd.errors import BaftError, FormatError, Unreachable, UsageError
from baftd.limits import CREDENTIALS_FILE
from baftd.settings.addresses import join_address
from baftd.settings.redis_url import parse_sentinel_url, redact_redis_url, redis_endpoints
from baftd.system.input_files import read_limited
from baftd.text.parsing import decode_lossy, decode_text

__all__ = ["MAX_BACKOFF", "Address", "RedisLink", "Script", "info_fields", "parsing_reply"]

TIMEOUT = 2.0
"""Seconds allowed for connecting and for each reply."""
_INITIAL_BACKOFF, MAX_BACKOFF = 0.05, 2.0
"""Initial and maximum reconnect backoff, in seconds."""
_DEFAULT_HINT = "Check that it is running and that this node can reach it; `baftd doctor` gives details."
_WRITE_PROBE = ("EVAL", "return redis.call('SET', KEYS[1], '', 'XX')", 1, "baft:probe")
"""A command that is refused like any write, but changes nothing."""

Text: TypeAlias = str | bytes | int | float
Arguments: TypeAlias = Callable[[str], Sequence[Text]]
"""Returns a script's arguments, given the server's identity."""


@dataclass(frozen=True, repr=False)
class Address:
    """The address and credentials of a server or a Sentinel service. `str()` omits the passwords."""

    url: str
    """A value of the `redis` setting, optionally with a user and password."""
    password: str = ""
    """Overrides the password in the URL."""
    ca: str = ""
    """The CA certificates for verifying the server, in PEM. Empty means the system's CAs.

    This is not a path, because redis-py would open it on the event loop for each connection, and it may be on NFS.
    """
    sentinel_password: str = ""

    @classmethod
    def read(
        cls, url: str, password_file: Path | None, ca: Path | None, sentinel_password_file: Path | None = None
    ) -> Address:
        """Build an address, reading the credentials from files. Raise `UsageError` if a file is unreadable."""
        password = _read_password("redis_password_file", password_file)
        sentinel_password = _read_password("redis_sentinel_password_file", sentinel_password_file)
        return cls(url, password, _read_certificates(ca), sentinel_password)

    def __str__(self) -> str:
        return redact_redis_url(self.url)

    def __repr__(self) -> str:
        return f"Address({str(self)!r})"

    @property
    def database(self) -> int:
        """Return the database number of a single server's address."""
        return int(self._options().get("db", 0))

    def server(self, host: str, port: int) -> Address:
        """Return the address of one data server of this Sentinel service."""
        url = parse_sentinel_url(self.url)
        assert url is not None
        return Address(url.server_url(host, port), self.password, self.ca)

    def connection(self, *, timeout: float) -> AbstractConnection:
        """Return an unopened connection to a single server's database 0. Raise `UsageError` for an invalid address."""
        with self._validating():
            options = self._options()
            options.pop("db", None)
            kind = options.pop("connection_class", Connection)
            return kind(**options, socket_timeout=timeout, socket_connect_timeout=TIMEOUT, protocol=2)  # type: ignore[no-any-return]

    def sentinel_client(self) -> SentinelClient | None:
        """Return an unconnected client for a Sentinel URL, or else None. Raise `UsageError` if the URL is invalid."""
        with self._validating():
            url = parse_sentinel_url(self.url)
            if url is None:
                return None
            server_options = self.server(*url.sentinels[0])._options()
            options = {name: value for name, value in server_options.items() if name.startswith("ssl_")}
            options |= {"username": url.sentinel_username or None, "password": self.sentinel_password or None}
            options |= {"ssl": url.tls, "socket_timeout": TIMEOUT, "socket_connect_timeout": TIMEOUT, "protocol": 2}
            return SentinelClient(url, options)

    def _options(self) -> dict[str, Any]:
        options: dict[str, Any] = dict(parse_url(self.url))
        if self.password:
            options["password"] = self.password
        if self.ca and options.get("connection_class") is SSLConnection:
            options |= {"ssl_ca_certs": None, "ssl_ca_data": self.ca}
        return options

    @contextlib.contextmanager
    def _validating(self) -> Iterator[None]:
        try:
            yield
        except (ValueError, TypeError) as error:
            raise UsageError(f"{self} is not a valid Redis address: {error}.") from None


def _read_password(setting: str, path: Path | None) -> str:
    try:
        return decode_text(read_limited(path, CREDENTIALS_FILE), str(path)).strip() if path else ""
    except OSError as error:
        raise UsageError(f"{setting} {path} cannot be read: {error}.") from None


def _read_certificates(path: Path | None) -> str:
    if path is None:
        return ""
    try:
        text = decode_lossy(read_limited(path, CREDENTIALS_FILE))
    except OSError:
        raise UsageError(f"redis_ca {path} cannot be read.") from None
    if "-----BEGIN CERTIFICATE-----" not in text:
        hint = f"Convert it with `openssl x509 -in {shlex.quote(str(path))}`."
        raise UsageError(f"redis_ca {path} has no certificate in plain PEM format.", hint=hint)
    return text.encode("ascii", "replace").decode()  # `ssl` takes only ASCII, even in the comments of a bundle


@dataclass(frozen=True)
class Script:
    """A Lua script, which the server caches by its digest."""

    text: str

    @classmethod
    def read(cls, *parts: str) -> Script:
        """Join files of the directory `lua`, which are named without their suffix."""
        return cls("\n".join((files("baftd.coordination") / "lua" / f"{name}.lua").read_text() for name in parts))

    @cached_property
    def digest(self) -> str:
        """Return the SHA-1 digest for EVALSHA."""
        return hashlib.sha1(self.text.encode(), usedforsecurity=False).hexdigest()


class _StaleConnection(Exception):
    """The server closed a connection that had worked before."""


class RedisLink:
    """One lazily opened connection with serialized calls. Use it from a single event loop."""

    def __init__(
        self,
        address: Address,
        *,
        clock: Callable[[], float],
        timeout: float = TIMEOUT,
        sentinel: SentinelClient | None = None,
        writes: bool = False,
    ) -> None:
        """Create the link. `clock` returns monotonic seconds, and `timeout` is the seconds allowed for a reply.

        A Sentinel URL needs `sentinel`, from `address.sentinel_client()`. Links may share it, and the caller closes it.
        With `writes`, a server that failed stays unavailable until it accepts writes, even if it would answer reads.
        """
        self.address = address
        self.server = ""
        """Identity of the server's data. It changes on a restart or failover, and when a first replica attaches."""
        self.refused = False
        """Whether the server rejected the credentials on the last attempt."""
        self.misconfigured = False
        """Whether the last failure persists until an operator changes a setting."""
        self._sentinel = sentinel
        self._primary: tuple[str, int] | None = None
        self._clock = clock
        self._timeout = timeout
        self._writes = writes
        self._connection: AbstractConnection | None = None
        self._has_replied = False
        """Whether this connection has delivered a reply."""
        self._lock = asyncio.Lock()
        self._unreachable_since: float | None = None
        self._why = ""
        self._hint = ""
        self._kind: OutageKind = "failing"
        self._backoff = _INITIAL_BACKOFF
        self._retry_at = 0.0

    @property
    def run_id(self) -> str:
        """Return the ID of the server process that the link last connected to."""
        return self.server.partition(" ")[0]

    def health(self) -> Health:
        """Return the health as of the last call."""
        if self._unreachable_since is None:
            return Health()
        away = self._clock() - self._unreachable_since
        return Health(False, away, self._why, kind=self._kind, hint=self._hint or _DEFAULT_HINT)

    async def evaluate(
        self,
        script: Script,
        keys: Sequence[str],
        args: Arguments,
        repeat_with: Callable[[Any], Arguments | None] = lambda reply: None,
    ) -> Any:
        """Run a script with the arguments `args(server identity)`.

        If `repeat_with(reply)` returns other arguments, read the identity again and repeat the script once, before
        any other call. Raises `Unreachable`, or `BaftError` if the server rejects the call.
        """

        async def run_once(connection: AbstractConnection, args: Arguments) -> Any:
            arguments = (len(keys), *keys, *args(self.server))
            try:
                return await self._execute(connection, "EVALSHA", script.digest, *arguments)
            except NoScriptError:
                return await self._execute(connection, "EVAL", script.text, *arguments)

        async def run() -> Any:
            connection = await self._connected()
            reply = await run_once(connection, args)
            if (other_args := repeat_with(reply)) is None:
                return reply
            info = info_fields(await self._execute(connection, "INFO", "server"))
            info |= info_fields(await self._execute(connection, "INFO", "replication"))
            self.server = _identity(info)
            return await run_once(connection, other_args)

        return await self._serialized(run)

    async def request(self, *command: Text) -> Any:
        """Run a command. Raises the same errors as `evaluate`."""

        async def run() -> Any:
            return await self._execute(await self._connected(), *command)

        return await self._serialized(run)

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

    async def _execute(self, connection: AbstractConnection, *command: Text) -> Any:
        try:
            await connection.send_command(*command)
            answer = await connection.read_response()
        except NoScriptError:
            raise
        except ResponseError as error:
            if failure := classify_refusal(error, permissions=self._writes):
                raise await self._failed(failure) from None
            raise BaftError(f"{self.address} rejected {command[0]!s}: {error}") from None
        except (RedisError, OSError, asyncio.TimeoutError) as error:
            if self._has_replied and isinstance(error, RedisConnectionError | ConnectionError):
                await self._drop()
                raise _StaleConnection from None
            raise await self._failed(classify_error(error)) from None
        except BaseException:  # Canceled: an unread reply must not be mistaken for the next one.
            await self._drop()
            raise
        self._unreachable_since, self._why, self._backoff = None, "", _INITIAL_BACKOFF
        self._has_replied = True
        return answer

    async def _connected(self) -> AbstractConnection:
        if self._sentinel is not None and self._sentinel.primary != self._primary:
            await self._drop()  # A former primary accepts writes until a Sentinel demotes it.
            self._primary, self._retry_at, self._backoff = self._sentinel.primary, 0.0, _INITIAL_BACKOFF
        if self._connection is None:
            if self._clock() < self._retry_at:
                raise self._unreachable()
            self.refused = False
            try:
                if self._sentinel is None:
                    self._connection = await self._open(self.address)
                else:
                    self._connection = await self._open_primary(self._sentinel)
            except (RedisError, OSError, asyncio.TimeoutError) as error:
                raise await self._failed(classify_error(error)) from None
            if self._writes and self._unreachable_since is not None:
                await self._execute(self._connection, *_WRITE_PROBE)
        return self._connection

    async def _open_primary(self, sentinel: SentinelClient) -> AbstractConnection:
        """Connect to the primary that the Sentinels name or, if none answers, to the process that they named last."""
        no_sentinel: ServerUnusable | None = None
        try:
            primary = await sentinel.refresh()
        except ServerUnusable as error:
            if sentinel.primary is None:
                raise
            primary, no_sentinel = sentinel.primary, error
        self._primary = primary
        connection = await self._open(self.address.server(*primary))
        if no_sentinel is None:
            sentinel.run_id = self.run_id
        elif self.run_id != sentinel.run_id:  # A former primary that was restarted still calls itself the primary.
            await _disconnect(connection)
            raise no_sentinel
        return connection

    async def _open(self, address: Address) -> AbstractConnection:
        connection = address.connection(timeout=self._timeout)
        try:
            await connection.connect()  # type: ignore[no-untyped-call]
            await connection.send_command("INFO", "server")
            info = info_fields(await connection.read_response())
            await connection.send_command("INFO", "replication")
            info |= info_fields(await connection.read_response())
            mode = info.get("redis_mode") or info.get("server_mode", "")  # Valkey 8 renamed the field
            if mode in ("cluster", "sentinel"):
                raise await _unsupported_mode(mode, address)
            if info.get("role") != "master":
                raise refusal("READONLY")
            if address.database:  # Select it last, because its error would hide an unsupported mode.
                await connection.send_command("SELECT", address.database)
                await connection.read_response()
        except BaseException as error:
            await _disconnect(connection)
            # redis-py 5 wraps the error on a Unix socket.
            if any(isinstance(one, AuthenticationError | NoPermissionError) for one in (error, error.__cause__)):
                self.refused = True
                why = f"it rejected the user or password ({error})"
                hint = "Check the user name in `redis` and the password in `redis_password_file`."
                raise ServerUnusable(why, hint=hint, misconfigured=True) from None
            raise
        self.server = _identity(info)
        return connection

    async def _failed(self, failure: ServerUnusable) -> Unreachable:
        await self._drop()
        return self.record_failure(failure)

    def record_failure(self, failure: ServerUnusable) -> Unreachable:
        """Count the server as unavailable until it next answers, and return the error to raise."""
        now = self._clock()
        if self._unreachable_since is None:
            self._unreachable_since = now
        self._why, self._hint, self._kind = str(failure).rstrip("."), failure.hint, failure.kind
        self.misconfigured = failure.misconfigured
        if self._sentinel is not None:
            self._sentinel.report_failure()
            if self._why == REPLICA:
                self._hint = "A failover is probably in progress. If this persists, see the Sentinels' logs."
            if self._primary is not None and (not failure.hint or failure.kind != "failing"):
                self._why = f"primary {join_address(*self._primary)}: {self._why}"
        self._retry_at = now + self._backoff
        self._backoff = min(2 * self._backoff, MAX_BACKOFF)
        return self._unreachable()

    def _unreachable(self) -> Unreachable:
        state = "cannot be used" if self.misconfigured else "is unavailable" if self._hint else "is unreachable"
        return Unreachable(f"the coordinator {self.address} {state}: {self._why}.", hint=self._hint or _DEFAULT_HINT)

    async def _drop(self) -> None:
        connection, self._connection = self._connection, None
        self._has_replied = False
        if connection is not None:
            await _disconnect(connection)


async def _disconnect(connection: AbstractConnection) -> None:
    """Close the socket now. An orderly end of TLS would keep it open until the server has answered."""
    if connection._writer is not None:
        connection._writer.transport.abort()
    await connection.disconnect(nowait=True)


def _identity(info: dict[str, str]) -> str:
    return f"{info.get('run_id', '')} {info.get('master_replid', '')}"


async def _unsupported_mode(mode: str, address: Address) -> ServerUnusable:
    """Return the error for a Redis Cluster node, or for a Sentinel that was addressed as a data server."""
    if mode == "cluster":
        hint = "Set `redis` to a standalone Redis or Valkey server (`cluster-enabled no`)."
        return ServerUnusable("it runs in Redis Cluster mode, which is not supported", hint=hint, misconfigured=True)
    hint = f'Set `redis = "{await _suggest_sentinel_url(address)}"`, and add the other Sentinels after commas.'
    return ServerUnusable("it is a Redis Sentinel, which stores no data", hint=hint, misconfigured=True)


async def _suggest_sentinel_url(address: Address) -> str:
    """Return the Sentinel URL for a plain URL that leads to a Sentinel, with the service name if it has only one."""
    endpoints = redis_endpoints(address.url)
    if not endpoints:
        return "redis+sentinel://HOST:26379/SERVICE"
    options, sentinel = address._options(), join_address(*endpoints[0])
    prefix = f"{str(address).partition(':')[0]}+sentinel://{sentinel}"
    client = Address(
        f"{prefix}/SERVICE", ca=address.ca, sentinel_password=options.get("password", "")
    ).sentinel_client()
    assert client is not None
    try:
        services = await client.services(sentinel)
    except (RedisError, OSError, asyncio.TimeoutError):  # The placeholder is still a useful hint.
        services = []
    finally:
        await client.close()
    database = f"/{address.database}" if address.database else ""
    return f"{prefix}/{services[0] if len(services) == 1 else 'SERVICE'}{database}"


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
