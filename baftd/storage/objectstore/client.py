"""An object store client whose requests all have a timeout.

Requests use obstore's async API on an event loop in the calling thread, while obstore's own threads do the I/O. Unlike
a blocking call, an async request can be canceled on timeout, which closes its connections.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, Any, TypeVar

from baftd._advice import format_install_command
from baftd.errors import BaftError, Degraded, FormatError, UsageError
from baftd.storage.io.writer import run_niced
from baftd.storage.objectstore.credentials import CredentialProvider, find_keys, find_region
from baftd.storage.objectstore.errors import is_missing, is_server_response, is_timeout, translate_store_error

if TYPE_CHECKING:
    from obstore.store import ObjectStore

__all__ = ["REQUEST_TIMEOUT", "ObjectInfo", "ObjectStoreClient", "run_abortable"]

T = TypeVar("T")

REQUEST_TIMEOUT = 10.0
"""Seconds allowed for a small request including its retries, or for each 1,000 objects of a listing."""
PROBE_TIMEOUT = 2.0
"""Seconds allowed for probing a store that was unresponsive."""
_ATTEMPTS = 3
"""Number of attempts of a small request that fit in the timeout."""
_MAX_CONCURRENT_READS = 16
"""Maximum number of small objects read concurrently."""
_POLL_INTERVAL = 0.1
"""Seconds between abort checks."""


@dataclass(frozen=True)
class ObjectInfo:
    """An object in a listing."""

    nbytes: int
    e_tag: str


def run_abortable(work: Callable[[], Coroutine[Any, Any, T]], abort_reason: Callable[[], BaftError | None]) -> T:
    """Run `work()` on an event loop in this thread, polling `abort_reason`.

    If that returns an error, cancel the work and raise the error.
    """

    async def watch() -> T:
        task = asyncio.ensure_future(work())
        while not task.done():
            await asyncio.wait({task}, timeout=_POLL_INTERVAL)
            why = None if task.done() else abort_reason()
            if why is not None:
                task.cancel()
                await asyncio.wait({task}, timeout=1.0)
                raise why
        return task.result()

    return asyncio.run(watch())


@dataclass
class _ConnectionState:
    """Reachability state, shared by all copies of a client."""

    probe_timeout: float
    """Timeout in seconds of the probe that must succeed before the next request, or 0 if no probe is needed."""


@dataclass
class _LastResponse:
    """The time of the store's latest response."""

    at: float = 0.0


class ObjectStoreClient:
    """A thread-safe client for the objects under `url`, addressed by relative name.

    Calls raise `FileNotFoundError` for a missing object, and `Degraded` or `NoRoom` for other failures.
    """

    def __init__(
        self, url: str, *, endpoint: str = "", clock: Callable[[], float], timeout: float = REQUEST_TIMEOUT
    ) -> None:
        """Create the client.

        Args:
            url: A URL in the format of the `durable_url` setting.
            endpoint: Overrides the provider's default server.
            timeout: Seconds allowed for a small request.

        Raises:
            UsageError: obstore is not installed, or its version is unsafe.
        """
        self.url = url
        self.operation = "reading"
        self._clock = clock
        self._timeout = timeout
        self._connection = _ConnectionState(min(timeout, REQUEST_TIMEOUT / _ATTEMPTS))
        self._store = _connect(url, endpoint, seconds=timeout / _ATTEMPTS)
        self.bulk = _connect(url, endpoint, seconds=600.0)
        """The store for large transfers, whose callers enforce their own timeouts."""

    def for_operation(self, operation: str) -> ObjectStoreClient:
        """Return a copy whose errors name the operation, such as "writing the shard of rank 3"."""
        client = copy(self)
        client.operation = operation
        return client

    def request(
        self, work: Callable[[], Coroutine[Any, Any, T]], name: str, last_response: _LastResponse | None = None
    ) -> T:
        """Run small requests with a timeout and translate their errors.

        `work` can update `last_response` to extend the timeout while the store keeps responding. A store that has not
        responded yet, or was unresponsive, is probed first, so that an unreachable store fails fast.
        """
        where = f"{self.url}/{name}".rstrip("/")
        if self._connection.probe_timeout:
            self._run_with_timeout(self._probe, where, self._connection.probe_timeout)
            self._connection.probe_timeout = 0.0
        return self._run_with_timeout(work, where, self._timeout, last_response)

    async def _probe(self) -> None:
        """Send a HEAD request. Any response, even an error, shows that the store is reachable."""
        import obstore

        try:
            await obstore.head_async(self._store, "probe")
        except Exception as error:  # obstore's exceptions have no common base class
            if not is_server_response(error):
                raise

    def _run_with_timeout(
        self,
        work: Callable[[], Coroutine[Any, Any, T]],
        where: str,
        seconds: float,
        last_response: _LastResponse | None = None,
    ) -> T:
        last = last_response or _LastResponse()
        last.at = self._clock()
        hint = "Run `baftd doctor` to test the store."
        if self.url.startswith("s3://") and find_keys() is None:
            hint = "No credentials were found in the environment: the lookup of an instance role may have failed."
        timeout_error = Degraded(
            f"{self.operation} failed: {where}: the store has not responded for {seconds:.2g} s.", hint=hint
        )
        try:
            return run_abortable(work, lambda: timeout_error if self._clock() - last.at >= seconds else None)
        except BaftError:
            self._connection.probe_timeout = min(PROBE_TIMEOUT, self._timeout)
            raise
        except Exception as error:  # obstore's exceptions have no common base class
            if is_missing(error):
                raise FileNotFoundError(2, "is missing", where) from None
            translated = translate_store_error(error, self.operation, where)
            self._connection.probe_timeout = min(PROBE_TIMEOUT, self._timeout) if is_timeout(error) else 0.0
            raise translated from error

    # ------------------------------------------------------------------------------------------ reading

    def children(self, prefix: str) -> tuple[list[str], list[str]]:
        """Return the names of the sub-prefixes and objects directly under `prefix`, which is "" or ends with "/"."""
        import obstore

        async def work() -> tuple[list[str], list[str]]:
            found = await obstore.list_with_delimiter_async(self._store, prefix or None)
            return (
                [path.rstrip("/").rpartition("/")[2] for path in found["common_prefixes"]],
                [one["path"].rpartition("/")[2] for one in found["objects"]],
            )

        return self.request(work, prefix)

    def list_objects(self, prefix: str) -> dict[str, ObjectInfo]:
        """Return all objects under `prefix`, which ends with "/", by relative name."""
        import obstore

        last_response = _LastResponse()

        async def work() -> dict[str, ObjectInfo]:
            found = {}
            async for batch in obstore.list(self._store, prefix, chunk_size=1000):
                last_response.at = self._clock()
                for one in batch:
                    found[one["path"].removeprefix(prefix)] = ObjectInfo(one["size"], one["e_tag"] or "")
            return found

        return self.request(work, prefix, last_response)

    def head(self, name: str) -> ObjectInfo:
        """Return the size and ETag of an object."""
        import obstore

        async def work() -> ObjectInfo:
            one = await obstore.head_async(self._store, name)
            return ObjectInfo(one["size"], one["e_tag"] or "")

        return self.request(work, name)

    def read(self, name: str, limit: int) -> bytes:
        """Read a small object. Raise `FormatError` if it exceeds `limit` bytes."""
        found = self.read_all([name], limit)[name]
        if isinstance(found, Exception):
            raise found
        return found

    def read_all(self, names: Sequence[str], limit: int) -> Mapping[str, bytes | FileNotFoundError | FormatError]:
        """Read small objects concurrently. A missing or oversized object maps to its error."""
        import obstore

        async def one(name: str, turn: asyncio.Semaphore) -> bytes | FileNotFoundError | FormatError:
            async with turn:
                try:
                    found = await obstore.get_async(self._store, name)
                    if found.meta["size"] > limit:
                        size = found.meta["size"]
                        return FormatError(f"{self.url}/{name} is damaged: it has {size} bytes, more than {limit}.")
                    return bytes(await found.bytes_async())
                except FileNotFoundError as error:
                    if is_missing(error):
                        return FileNotFoundError(2, "is missing", f"{self.url}/{name}")
                    raise

        async def work(batch: Sequence[str]) -> list[bytes | FileNotFoundError | FormatError]:
            turn = asyncio.Semaphore(_MAX_CONCURRENT_READS)
            return await asyncio.gather(*(one(name, turn) for name in batch))

        result: dict[str, bytes | FileNotFoundError | FormatError] = {}
        for at in range(0, len(names), 8 * _MAX_CONCURRENT_READS):
            batch = names[at : at + 8 * _MAX_CONCURRENT_READS]
            result.update(zip(batch, self.request(partial(work, batch), batch[0]), strict=True))
        return result

    def read_range(self, name: str, start: int, length: int) -> bytes:
        """Read `length` bytes of an object from `start`, or fewer if the object ends first."""
        import obstore

        async def work() -> bytes:
            return bytes(await obstore.get_range_async(self._store, name, start=start, length=length))

        return self.request(work, name)

    # ------------------------------------------------------------------------------------------ writing

    def put(self, name: str, data: bytes) -> None:
        """Write a small object, replacing any existing one."""
        import obstore

        async def work() -> None:
            await obstore.put_async(self._store, name, data, use_multipart=False)

        self.request(work, name)

    def create(self, name: str, data: bytes) -> bool:
        """Create a small object, or return False if it exists.

        At most one concurrent caller gets True. If a response is lost, none may, so read the object to learn who
        created it.
        """
        import obstore
        from obstore.exceptions import AlreadyExistsError, GenericError, PreconditionError

        async def work() -> bool:
            while True:  # until the request's timeout; obstore does not repeat a conditional write that timed out
                try:
                    await obstore.put_async(self._store, name, data, mode="create")
                except (AlreadyExistsError, PreconditionError):
                    return False
                except GenericError as error:
                    if not is_timeout(error):
                        raise
                else:
                    return True

        return self.request(work, name)

    def remove(self, names: Iterable[str]) -> None:
        """Delete objects, ignoring missing ones."""
        import obstore

        wanted = list(names)

        async def one(name: str) -> None:
            try:
                await obstore.delete_async(self._store, name)
            except FileNotFoundError as error:
                if not is_missing(error):
                    raise

        async def work(batch: list[str]) -> None:
            try:
                await obstore.delete_async(self._store, batch)
            except FileNotFoundError as error:
                if not is_missing(error):
                    raise
                await asyncio.gather(*(one(name) for name in batch))

        for at in range(0, len(wanted), 1000):
            batch = wanted[at : at + 1000]
            self.request(partial(work, batch), batch[0])


@cache
def _start_obstore_threads() -> None:
    """Start obstore's threads at low priority, so that their encryption and hashing yield to training.

    The threads inherit the priority of the thread that first uses obstore.
    """
    import obstore
    from obstore.store import MemoryStore

    async def first() -> None:
        await obstore.list_with_delimiter_async(MemoryStore())

    run_niced(1, lambda stop: asyncio.run(first()))


def _check_prefix_support(url: str) -> None:
    """Refuse the obstore release whose deletes ignore the store's prefix."""
    import obstore

    if obstore.__version__ == "0.9.0":
        raise UsageError(
            f"obstore 0.9.0 cannot be used with {url}: it ignores the prefix when deleting, so retention would delete "
            "objects elsewhere in the bucket.",
            hint="Run `pip install --upgrade 'obstore>=0.10'`. Existing checkpoints stay readable.",
        )


def _connect(url: str, endpoint: str, *, seconds: float) -> ObjectStore:
    """Create the obstore store for `url`. `seconds` is the timeout of a single request attempt."""
    try:
        from obstore.store import AzureStore, GCSStore, LocalStore, S3Store
    except ImportError as error:
        raise UsageError(
            f"durable_url is {url}, but the object store library is not installed.",
            hint=f"Run `{format_install_command('object')}`.",
        ) from error
    _start_obstore_threads()
    scheme, _, path = url.partition("://")
    if scheme == "file":
        return LocalStore(path, mkdir=True)
    server = endpoint or os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL") or ""
    options: dict[str, Any] = {
        "client_options": {
            "connect_timeout": timedelta(seconds=3),
            "timeout": timedelta(seconds=seconds),
            **({"allow_http": True} if server.startswith("http://") else {}),
        },
        "retry_config": {"max_retries": 5, "retry_timeout": timedelta(seconds=min(60.0, 2 * seconds))},
    }
    bucket, _, prefix = path.partition("/")
    if prefix:
        _check_prefix_support(url)
    kinds: dict[str, type[S3Store | GCSStore | AzureStore]] = {"s3": S3Store, "gs": GCSStore, "az": AzureStore}
    if scheme == "s3":
        options["region"] = find_region()
    keys = find_keys() if scheme == "s3" else None
    if keys is not None:
        options["credential_provider"] = CredentialProvider(keys)
    if endpoint:
        options["base_url" if scheme == "gs" else "endpoint"] = endpoint
    try:
        return kinds[scheme](bucket, prefix=prefix or None, **options)
    except Exception as error:  # obstore's exceptions have no common base class
        translated = translate_store_error(error, "using the store", url)
        raise UsageError(translated.message, hint=translated.hint) from error
