"""Connections to a Redis server: short timeouts, no retries of the library's own, one server's identity each.

A connection that fails is dropped, and the next one is tried after a pause that grows. In that pause every call fails
at once, so nobody waits for a server that is known to be away.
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

__all__ = ["LONGEST_PAUSE", "Address", "RedisLink", "Script", "info_fields", "readable"]

TIMEOUT = 2.0
"""Seconds that the server has to take a connection, and to answer."""
_FIRST_PAUSE, LONGEST_PAUSE = 0.05, 2.0
"""Seconds until a server that failed is tried again."""
_AWAY = (OutOfMemoryError, ReadOnlyError, ClusterDownError, TryAgainError)
_AWAY_CODES = ("MISCONF", "BUSY", "NOREPLICAS")
"""Errors that end by themselves, or when somebody has repaired the server: by class, and by code where the library has
no class for them."""
_LOOK = "See whether it runs, and whether this node can reach it; `baftd doctor` looks closer."
_REPLICA = "it is a replica and takes no writes"
_UNSUPPORTED_MODES = {
    "cluster": "it runs in Redis Cluster mode",
    "sentinel": "it is a Redis Sentinel, which stores no data",
}
_ADVICE = {
    _UNSUPPORTED_MODES["cluster"]: "Set `redis` to a standalone Redis or Valkey server (`cluster-enabled no`).",
    _UNSUPPORTED_MODES["sentinel"]: "Set `redis` to the primary (`SENTINEL GET-MASTER-ADDR-BY-NAME <name>` prints its "
    "address), or to a DNS name or proxy that follows failovers.",
    _REPLICA: "Set `redis` to the server that it follows, or to an address that moves with the role.",
    "its memory is full": "Raise its `maxmemory`, or empty it of what is not baftd's.",
    "it cannot write to its disk": "Make room there; its log says more.",
    "it lacks replicas that follow": "See their logs, or lower its `min-replicas-to-write`.",
}
"""What it refuses to do its work for, and what helps."""

Text: TypeAlias = str | bytes | int | float


@dataclass(frozen=True)
class Address:
    """Where the server is and how to get in. `str()` has no password."""

    url: str
    """redis://, rediss:// or unix://; user and password may be in it."""
    password: str = ""
    """In place of the one in the URL."""
    ca: str = ""
    """File with the certificate that the server's must be signed with; empty: the system's."""

    @classmethod
    def read(cls, url: str, password_file: Path | None, ca: Path | None) -> Address:
        """With the password of a file. Raises `UsageError` for files that cannot be read."""
        try:
            password = decode_text(password_file.read_bytes(), str(password_file)).strip() if password_file else ""
        except OSError as error:
            raise UsageError(f"redis_password_file {password_file} cannot be read: {error}.") from None
        try:  # the connection's error would not name the file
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
        """A connection that is not open yet. Raises `UsageError` for an address that makes no sense."""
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
            raise UsageError(f"{self} is no address of a Redis server: {error}.") from None


@dataclass(frozen=True)
class Script:
    """A Lua program, kept by the server under its digest."""

    text: str

    @cached_property
    def digest(self) -> str:
        """What EVALSHA wants."""
        return hashlib.sha1(self.text.encode(), usedforsecurity=False).hexdigest()


class _OldConnection(Exception):
    """One that has brought answers before was closed by the other side."""


class RedisLink:
    """One connection, opened when it is needed. Calls wait for one another. Belongs to one event loop."""

    def __init__(self, address: Address, *, clock: Callable[[], float], timeout: float = TIMEOUT) -> None:
        """`clock`: monotonic seconds. `timeout`: seconds for an answer."""
        self.address = address
        self.server = ""
        """Identity of the server's data: changes when it is started again and when a replica takes over."""
        self.refused = False
        """Whether the server did not take user or password when it was last asked."""
        self._clock = clock
        self._timeout = timeout
        self._connection: AbstractConnection | None = None
        self._proven = False
        """Whether the connection has brought an answer."""
        self._lock = asyncio.Lock()
        self._away_since: float | None = None
        self._why = ""
        self._pause = _FIRST_PAUSE
        self._try_at = 0.0

    @property
    def unsupported(self) -> bool:
        """Return True if the last connection attempt reached a Redis Cluster node or a Sentinel."""
        return self._why in _UNSUPPORTED_MODES.values()

    def health(self) -> Health:
        """Whether the last call was answered."""
        if self._away_since is None:
            return Health()
        return Health(False, self._clock() - self._away_since, self._why)

    async def evaluate(self, script: Script, keys: Sequence[str], args: Callable[[str], Sequence[Text]]) -> Any:
        """Run a script with what `args` makes of the server's identity. Raises `Unreachable`, or `BaftError` for what
        the server refuses."""

        async def run() -> Any:
            await self._connected()
            asked = (len(keys), *keys, *args(self.server))
            try:
                return await self._ask("EVALSHA", script.digest, *asked)
            except NoScriptError:
                return await self._ask("EVAL", script.text, *asked)

        return await self._in_turn(run)

    async def ask(self, *command: Text) -> Any:
        """Run a command. Raises as `evaluate`."""
        return await self._in_turn(lambda: self._ask(*command))

    async def close(self) -> None:
        """Close the connection."""
        await self._drop()

    async def _in_turn(self, call: Callable[[], Awaitable[Any]]) -> Any:
        """Make a call when those before it are answered. It is made again if only the connection was old: the server
        may have been started again since it was last used. Everything that is asked may be asked twice."""
        async with self._lock:
            try:
                return await call()
            except _OldConnection:
                return await call()

    async def _ask(self, *command: Text) -> Any:
        connection = await self._connected()
        try:
            await connection.send_command(*command)
            answer = await connection.read_response()
        except NoScriptError:
            raise
        except ResponseError as error:
            if isinstance(error, _AWAY) or str(error).startswith(_AWAY_CODES):
                raise await self._failed(_refusal(error)) from None
            raise BaftError(f"{self.address} refuses {command[0]!s}: {error}") from None
        except (RedisError, OSError, asyncio.TimeoutError) as error:
            if self._proven and isinstance(error, RedisConnectionError | ConnectionError):
                await self._drop()
                raise _OldConnection from None
            raise await self._failed(_in_words(error)) from None
        except BaseException:  # cancelled: an answer that nobody has read must not be taken for the next one
            await self._drop()
            raise
        self._away_since, self._why, self._pause = None, "", _FIRST_PAUSE
        self._proven = True
        return answer

    async def _connected(self) -> AbstractConnection:
        if self._connection is None:
            if self._clock() < self._try_at:
                raise self._unreachable()
            try:
                self._connection = await self._open()
            except (RedisError, OSError, asyncio.TimeoutError) as error:
                raise await self._failed(_in_words(error)) from None
        return self._connection

    async def _open(self) -> AbstractConnection:
        connection = self.address.connection(timeout=self._timeout)
        try:
            await connection.connect()  # type: ignore[no-untyped-call]
            await connection.send_command("INFO", "server")
            found = info_fields(await connection.read_response())
            await connection.send_command("INFO", "replication")
            found |= info_fields(await connection.read_response())
        except BaseException as error:
            await connection.disconnect(nowait=True)
            self.refused = isinstance(error, AuthenticationError | NoPermissionError)
            if self.refused:
                raise ConnectionError(f"it refuses user or password ({error})") from None
            if mode := _mode_from_select_error(error):
                raise ConnectionError(_UNSUPPORTED_MODES[mode]) from None
            raise
        self.refused = False
        mode = found.get("redis_mode") or found.get("server_mode", "")  # Valkey 8 renamed the field
        if mode in _UNSUPPORTED_MODES or found.get("role") != "master":
            await connection.disconnect(nowait=True)
            raise ConnectionError(_UNSUPPORTED_MODES.get(mode, _REPLICA))
        self.server = f"{found.get('run_id', '')} {found.get('master_replid', '')}"
        return connection

    async def _failed(self, why: str) -> Unreachable:
        await self._drop()
        now = self._clock()
        if self._away_since is None:
            self._away_since = now
        self._why = why.rstrip(".")
        self._try_at = now + self._pause
        self._pause = min(2 * self._pause, LONGEST_PAUSE)
        return self._unreachable()

    def _unreachable(self) -> Unreachable:
        advice = _ADVICE.get(self._why)
        fails = "does not answer" if advice is None else "decides nothing now"
        if self.unsupported:
            fails = "is not supported"
        return Unreachable(f"the coordinator {self.address} {fails}: {self._why}.", hint=advice or _LOOK)

    async def _drop(self) -> None:
        connection, self._connection = self._connection, None
        self._proven = False
        if connection is not None:
            await connection.disconnect(nowait=True)


def _mode_from_select_error(error: BaseException) -> str:
    """Return the server mode that a failed SELECT reveals, or "" for any other error.

    If the URL has a database number, the client sends SELECT while it connects, before INFO can report the mode.
    """
    if "SELECT is not allowed in cluster mode" in str(error):
        return "cluster"
    return "sentinel" if re.match(r"unknown command .SELECT\b", str(error)) else ""


def _refusal(error: ResponseError) -> str:
    """Why a server that answers does not do what it is asked; one of `_ADVICE` where that is known."""
    if isinstance(error, OutOfMemoryError):
        return "its memory is full"
    if isinstance(error, ReadOnlyError):
        return _REPLICA
    known = {"MISCONF": "it cannot write to its disk", "NOREPLICAS": "it lacks replicas that follow"}
    return known.get(str(error).partition(" ")[0], str(error))


def _in_words(error: BaseException) -> str:
    """Why there was no answer: what the system says where it was asked, without the library's frame around it."""
    for one in (error.__cause__ or error.__context__, error):
        if isinstance(one, OSError) and one.errno and not isinstance(one, ssl.SSLError):
            return os.strerror(one.errno) if one.errno > 0 else str(one.strerror)  # below 0: names that mean no host
    return str(error) or type(error).__name__


@contextlib.contextmanager
def readable(what: str, address: Address) -> Iterator[None]:
    """Within, what the server holds is read: others may have written there. Raises `FormatError` naming both."""
    try:
        yield
    except (ValueError, TypeError, LookupError, AttributeError, AssertionError, ArithmeticError) as error:
        raise FormatError(
            f"what {address} says of {what} cannot be read: {type(error).__name__}: {error!s:.300}.",
            hint="Does something else write to that server? Once it is emptied, the daemons fill it again.",
        ) from error


def info_fields(info: bytes) -> dict[str, str]:
    """The answer to INFO, by name."""
    pairs = (line.partition(":") for line in info.decode(errors="replace").splitlines())
    return {name: value for name, colon, value in pairs if colon}
