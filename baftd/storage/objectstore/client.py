"""An object store client whose requests all have a timeout.

Requests use obstore's async API on an event loop in the calling thread, while obstore's own threads do the I/O. Unlike
a blocking call, an async request can be canceled on timeout, which closes its connections.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache, partial
from math import inf
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from baftd.errors import BaftError, Degraded, FormatError, UsageError
from baftd.storage.base.throttling import LONG_WAIT, SHORT_WAIT, Waiter, current_waiter
from baftd.storage.io.writer import run_niced
from baftd.storage.objectstore.addressing import find_endpoint, is_virtual_hosted
from baftd.storage.objectstore.credentials import CredentialProvider, find_keys, find_region
from baftd.storage.objectstore.errors import (
    CONDITIONAL_WRITE_HINT,
    is_abort_denied,
    is_misaddressed,
    is_missing,
    is_not_implemented,
    is_server_response,
    is_timeout,
    translate_store_error,
)
from baftd.storage.objectstore.retry import FIRST_DELAY, LONG_RETRY_TIMEOUT, MAX_DELAY, Retrier, WaitPolicy
from baftd.system.deadline import call_with_deadline
from baftd.telemetry import get_logger
from baftd.text.advice import format_install_command

if TYPE_CHECKING:
    from obstore.store import ObjectStore, RetryConfig

__all__ = ["REQUEST_TIMEOUT", "ObjectInfo", "ObjectStoreClient", "run_abortable"]

T = TypeVar("T")

REQUEST_TIMEOUT = 10.0
"""Seconds allowed for a small request with its retries, or for each 1,000 objects of a listing, unless throttled."""
PROBE_TIMEOUT = 2.0
"""Seconds allowed for probing a store that was unresponsive."""
_ATTEMPTS = 3
"""Number of attempts of a small request that fit in the timeout."""
_MAX_CONCURRENT_READS = 16
"""Maximum number of small objects read concurrently."""
_POLL_INTERVAL = 0.1
"""Seconds between abort checks."""
_WARN_AFTER = 5.0
_WARNING_INTERVAL = 60.0
"""Seconds between warnings about requests that have been throttled for `_WARN_AFTER` seconds."""

Retries = Literal["none", "brief", "long"]
_RETRY_CONFIGS: dict[Retries, RetryConfig] = {
    "none": {"max_retries": 0},
    "brief": {
        "max_retries": 10,
        "retry_timeout": timedelta(seconds=40),  # The cause must be known before an upload counts as stalled.
        "backoff": {"max_backoff": timedelta(seconds=0.5)},
    },
    "long": {
        "max_retries": 1000,
        "retry_timeout": timedelta(seconds=LONG_RETRY_TIMEOUT),
        "backoff": {
            "init_backoff": timedelta(seconds=FIRST_DELAY),
            "max_backoff": timedelta(seconds=MAX_DELAY),
            "base": 3,
        },
    },
}
"""The retries that obstore makes by itself, with jitter. See `retry.py`."""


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
    """The state that all copies of a client share."""

    probe_timeout: float
    """Timeout in seconds of the probe that must succeed before the next request, or 0 if no probe is needed."""
    stores: dict[Retries, ObjectStore] = field(default_factory=dict)
    warned_at: float = -inf
    lock: threading.Lock = field(default_factory=threading.Lock)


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
            UsageError: obstore is not installed, its version is unsafe, or an AWS file is broken.
        """
        self.url = url
        self.operation = "reading"
        self._clock = clock
        self._timeout = timeout
        self._connection = _ConnectionState(min(timeout, REQUEST_TIMEOUT / _ATTEMPTS))
        self._options = _store_options(url, endpoint)
        self._store = self.backend("none")
        self._policy = WaitPolicy(SHORT_WAIT)
        self._check_fence: Callable[[], object] | None = None

    def backend(self, retries: Retries) -> ObjectStore:
        """Return the obstore store that makes these retries. The caller enforces a timeout."""
        stores = self._connection.stores
        with self._connection.lock:
            if retries not in stores:
                stores[retries] = _connect(self.url, self._options, _RETRY_CONFIGS[retries])
            return stores[retries]

    def for_operation(self, operation: str) -> ObjectStoreClient:
        """Return a copy whose errors name the operation, such as "writing the shard of rank 3".

        Within `run_waiting`, the copy waits as that function says.
        """
        waiter = current_waiter.get()
        client = copy(self) if waiter is None else self.waiting(waiter)
        client.operation = operation
        return client

    def waiting(self, *waiters: Waiter) -> ObjectStoreClient:
        """Return a copy that waits `LONG_WAIT` for a throttled store, and also reports to `waiters`."""
        client = copy(self)
        client._policy = WaitPolicy(LONG_WAIT, (*self._policy.waiters, *waiters))
        return client

    def waiting_briefly(self) -> ObjectStoreClient:
        """Return a copy that waits only `SHORT_WAIT`."""
        client = copy(self)
        client._policy = WaitPolicy(SHORT_WAIT, self._policy.waiters)
        return client

    @property
    def waits_long(self) -> bool:
        """Whether this copy comes from `waiting`."""
        return self._policy.limit == LONG_WAIT

    def fenced_by(self, check_fence: Callable[[], object]) -> ObjectStoreClient:
        """Return a copy that calls `check_fence` before it repeats a throttled write or deletion.

        The caller's own check may be minutes old by then.
        """
        client = copy(self)
        client._check_fence = check_fence
        return client

    def retrier(self, name: str) -> Retrier:
        """Return the retrier for one call on the object or prefix `name`."""
        policy = WaitPolicy(self._policy.limit, (self._warn_throttled, *self._policy.waiters))
        return Retrier(f"{self.operation} failed: {self._locate(name)}", policy, self._clock)

    def _locate(self, name: str) -> str:
        return f"{self.url}/{name}".rstrip("/")

    def _warn_throttled(self, waited: float) -> None:
        now = self._clock()
        if waited >= _WARN_AFTER and now - self._connection.warned_at >= _WARNING_INTERVAL:
            self._connection.warned_at = now
            get_logger("daemon").warning("durable_throttled", path=self.url, operation=self.operation)

    def request(
        self, work: Callable[[], Awaitable[T]], name: str, *, is_change: bool = False, is_compound: bool = False
    ) -> T:
        """Send the small request `work()` on the object or prefix `name`, repeating it if necessary.

        Args:
            is_change: Whether it writes or deletes.
            is_compound: Whether it may consist of many requests, so that one try gets the whole timeout.
        """

        async def try_once(retrier: Retrier) -> T:
            if is_change and retrier.was_throttled and self._check_fence is not None:
                await retrier.watch(asyncio.to_thread(self._check_fence))
            return await (work() if is_compound else self._with_try_timeout(work()))

        return self._run(lambda retrier: retrier.send(partial(try_once, retrier)), name)

    async def _with_try_timeout(self, request: Awaitable[T]) -> T:
        has_connections = not self.url.startswith("file://")  # Otherwise another try would be no faster.
        return await asyncio.wait_for(request, self._timeout / _ATTEMPTS if has_connections else None)

    def _run(self, work: Callable[[Retrier], Coroutine[Any, Any, T]], name: str) -> T:
        """Run small requests for as long as the store responds, and translate their errors.

        A store that has not responded yet, or was unresponsive, is probed first, so that an unreachable one fails fast.
        """
        if probe_timeout := self._connection.probe_timeout:
            self._run_with_timeout(lambda retrier: retrier.send(self._probe), name, probe_timeout)
            self._connection.probe_timeout = 0.0
        return self._run_with_timeout(work, name, self._timeout)

    async def _probe(self) -> None:
        """Ask for an object. Any response, even an error, shows that the store is reachable.

        A virtual-hosted listing at an endpoint without the bucket succeeds, and looks like an empty store. Only the
        body of the response to a GET reveals that mistake.
        """
        import obstore

        send = obstore.get_async if self._options.get("virtual_hosted_style_request") else obstore.head_async
        try:
            await send(self._store, "probe")
        except Exception as error:  # obstore's exceptions have no common base class
            if is_misaddressed(error):
                raise translate_store_error(error, self.operation, self.url) from error
            if not is_server_response(error):
                raise

    def _run_with_timeout(self, work: Callable[[Retrier], Coroutine[Any, Any, T]], name: str, seconds: float) -> T:
        where = self._locate(name)
        retrier = self.retrier(name)
        hint = "Run `baftd doctor` to test the store."
        if self.url.startswith("s3://") and "credential_provider" not in self._options:
            hint = "No credentials were found in the environment: the lookup of an instance role may have failed."
        timeout_error = Degraded(
            f"{self.operation} failed: {where}: the store has not responded for {seconds:.2g} s.", hint=hint
        )

        def abort_reason() -> BaftError | None:
            return timeout_error if self._clock() - retrier.responsive_at >= seconds else None

        try:
            return run_abortable(partial(work, retrier), abort_reason)
        except BaftError as error:
            if error is timeout_error:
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

        most_listed = 0

        async def read_pages(retrier: Retrier, retries: Retries) -> dict[str, ObjectInfo]:
            nonlocal most_listed
            found: dict[str, ObjectInfo] = {}
            pages = obstore.list(self.backend(retries), prefix, chunk_size=1000)
            while True:
                next_page = anext(pages, None)
                page = await (self._with_try_timeout(next_page) if retries == "none" else next_page)
                if page is None:
                    return found
                for entry in page:
                    found[entry["path"].removeprefix(prefix)] = ObjectInfo(entry["size"], entry["e_tag"] or "")
                retrier.record_progress(is_repeated=len(found) <= most_listed)
                most_listed = max(most_listed, len(found))

        async def try_once(retrier: Retrier) -> dict[str, ObjectInfo]:
            if not most_listed:
                return await read_pages(retrier, "none")
            # A listing cannot be continued on every store, so it begins again and obstore repeats single pages.
            if retrier.was_throttled:
                return await retrier.watch(read_pages(retrier, "long"))
            return await read_pages(retrier, "brief")

        return self._run(lambda retrier: retrier.send(partial(try_once, retrier)), prefix)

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

        async def read(name: str) -> bytes | FormatError:
            found = await self._with_try_timeout(obstore.get_async(self._store, name))
            if found.meta["size"] > limit:
                size = found.meta["size"]
                return FormatError(f"{self.url}/{name} is damaged: it has {size} bytes, more than {limit}.")
            return bytes(await found.bytes_async())

        return self._request_all(read, names)

    def read_starts(self, names: Sequence[str], length: int) -> Mapping[str, bytes | FileNotFoundError]:
        """Read the first `length` bytes of objects concurrently. A missing object maps to its error."""
        import obstore

        async def read(name: str) -> bytes:
            request = obstore.get_range_async(self._store, name, start=0, length=length)
            return bytes(await self._with_try_timeout(request))

        return self._request_all(read, names)

    def head_all(self, names: Sequence[str]) -> dict[str, ObjectInfo]:
        """Return the size and ETag of those objects that exist, asking concurrently."""
        import obstore

        async def head(name: str) -> ObjectInfo:
            found = await self._with_try_timeout(obstore.head_async(self._store, name))
            return ObjectInfo(found["size"], found["e_tag"] or "")

        return {name: found for name, found in self._request_all(head, names).items() if isinstance(found, ObjectInfo)}

    def _request_all(
        self, request: Callable[[str], Awaitable[T]], names: Sequence[str]
    ) -> dict[str, T | FileNotFoundError]:
        """Send a small request for each object concurrently. A missing object maps to its error."""

        async def get(name: str) -> T | FileNotFoundError:
            try:
                return await request(name)
            except FileNotFoundError as error:
                if is_missing(error):
                    return FileNotFoundError(2, "is missing", f"{self.url}/{name}")
                raise

        async def work(batch: Sequence[str], retrier: Retrier) -> list[T | FileNotFoundError]:
            turn = asyncio.Semaphore(_MAX_CONCURRENT_READS)

            async def get_in_turn(name: str) -> T | FileNotFoundError:
                async with turn:
                    return await retrier.send(partial(get, name))

            return await asyncio.gather(*map(get_in_turn, batch))

        result: dict[str, T | FileNotFoundError] = {}
        for at in range(0, len(names), 8 * _MAX_CONCURRENT_READS):
            batch = names[at : at + 8 * _MAX_CONCURRENT_READS]
            result.update(zip(batch, self._run(partial(work, batch), batch[0]), strict=True))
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

        self.request(work, name, is_change=True)

    def create(self, name: str, data: bytes) -> bool:
        """Create a small object, or return False if it exists.

        At most one concurrent caller gets True. If a response is lost, none may, so read the object to learn who
        created it.
        """
        import obstore
        from obstore.exceptions import AlreadyExistsError, PreconditionError

        async def work() -> bool:
            try:
                await obstore.put_async(self._store, name, data, mode="create")
            except (AlreadyExistsError, PreconditionError):
                return False
            except Exception as error:  # obstore's exceptions have no common base class
                if not is_not_implemented(error):
                    raise
                problem = "the store does not support conditional writes, which baftd needs to lock out older attempts"
                message = f"{self.operation} failed: {self._locate(name)}: {problem}."
                raise Degraded(message, hint=CONDITIONAL_WRITE_HINT) from error
            return True

        return self.request(work, name, is_change=True)

    def can_abort_upload(self, name: str) -> bool:
        """Begin a multipart upload and return whether it could be aborted. If not, it remains, without any parts."""
        import obstore

        def no_parts() -> bytes:
            raise InterruptedError  # obstore aborts an upload whose source fails

        async def work() -> bool:
            try:
                await obstore.put_async(self._store, name, iter(no_parts, None), use_multipart=True)
            except Exception as error:  # obstore's exceptions have no common base class
                if is_abort_denied(error):
                    return False
                if not isinstance(error, InterruptedError):
                    raise
            return True

        return self.request(work, name, is_compound=True)

    def remove(self, names: Iterable[str]) -> None:
        """Delete objects, ignoring missing ones."""
        import obstore

        wanted = list(names)

        # Some stores take a request for each object. One that fails must not make all the others start over.
        store = self.backend("brief" if len(wanted) > 1 else "none")

        async def one(name: str) -> None:
            try:
                await obstore.delete_async(store, name)
            except FileNotFoundError as error:
                if not is_missing(error):
                    raise

        async def work(batch: list[str]) -> None:
            try:
                await obstore.delete_async(store, batch)
            except FileNotFoundError as error:
                if not is_missing(error):
                    raise
                await asyncio.gather(*(one(name) for name in batch))

        for at in range(0, len(wanted), 1000):
            batch = wanted[at : at + 1000]
            self.request(partial(work, batch), batch[0], is_change=True, is_compound=len(wanted) > 1)

    def remove_directory(self, name: str) -> None:
        """Remove the prefix `name` if it is empty, where it is a directory that would otherwise stay listed.

        That applies to local files, and to Azure's hierarchical namespace. Both refuse if the directory has an entry.
        A failure is only logged, because a leftover directory holds no data.
        """
        scheme, _, root = self.url.partition("://")
        try:
            if scheme == "file":
                call_with_deadline(root, partial(os.rmdir, os.path.join(root, name)), self._timeout)
            elif scheme == "az":
                self.waiting_briefly().remove([name])
        except (OSError, Degraded) as error:
            get_logger("daemon").debug("directory_not_removed", path=self._locate(name), error=str(error))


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
            hint="Run `pip install --upgrade 'obstore>=0.11'`. Existing checkpoints stay readable.",
        )


def _store_options(url: str, endpoint: str) -> dict[str, Any]:
    """Return the options of all of a client's stores. Some are created much later, when a file may have changed."""
    scheme = url.partition("://")[0]
    options: dict[str, Any] = {
        "client_options": {
            "connect_timeout": timedelta(seconds=3),
            "timeout": timedelta(minutes=10),
            **({"allow_http": True} if find_endpoint(endpoint).startswith("http://") else {}),
        },
    }
    if scheme == "s3":
        options["region"] = find_region()
        options["virtual_hosted_style_request"] = is_virtual_hosted()
        if (keys := find_keys()) is not None:
            options["credential_provider"] = CredentialProvider(keys)
    if endpoint:
        options["base_url" if scheme == "gs" else "endpoint"] = endpoint
    if endpoint and scheme == "s3" and "AWS_ENDPOINT_URL_S3" in os.environ:
        options["aws_endpoint_url_s3"] = endpoint  # obstore prefers the variable of this name to `endpoint`
    return options


def _connect(url: str, options: Mapping[str, Any], retry_config: RetryConfig) -> ObjectStore:
    """Create the obstore store for `url`."""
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
    bucket, _, prefix = path.partition("/")
    if prefix:
        _check_prefix_support(url)
    kinds: dict[str, type[S3Store | GCSStore | AzureStore]] = {"s3": S3Store, "gs": GCSStore, "az": AzureStore}
    try:
        return kinds[scheme](bucket, prefix=prefix or None, retry_config=retry_config, **options)
    except Exception as error:  # obstore's exceptions have no common base class
        translated = translate_store_error(error, "using the store", url)
        raise UsageError(translated.message, hint=translated.hint) from error
