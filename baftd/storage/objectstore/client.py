"""Requests to an object store, each with an end: nothing here blocks for longer than it says.

The library's asynchronous calls run in a loop of the calling thread, beside which its own threads do the input and
output. Whatever takes too long is cancelled there, and its connections closed; a blocking call could not be.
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

from baftd.errors import BaftError, Degraded, FormatError, UsageError
from baftd.storage.io.writer import run_niced
from baftd.storage.objectstore.credentials import CredentialProvider, find_keys, find_region
from baftd.storage.objectstore.errors import is_answer, is_missing, is_silence, translate

if TYPE_CHECKING:
    from obstore.store import ObjectStore

__all__ = ["PATIENCE", "Found", "ObjectStoreAt", "run_until"]

T = TypeVar("T")

PATIENCE = 10.0
"""Seconds for a small request, its repetitions included; of a listing for each 1,000 objects."""
PROBE = 2.0
"""Seconds for a store that was silent to answer a small question."""
_ATTEMPTS = 3
"""Of a small request, for which there is time."""
_AT_ONCE = 16
"""Small objects that are read at the same time."""
_LOOK = 0.1
"""Seconds from one look at whether to give up to the next."""


@dataclass(frozen=True)
class Found:
    """An object in a listing."""

    nbytes: int
    e_tag: str


def run_until(work: Callable[[], Coroutine[Any, Any, T]], give_up: Callable[[], BaftError | None]) -> T:
    """Run `work()` in a loop of this thread. Once `give_up` has an error, which is asked now and then, `work` is
    cancelled and the error raised."""

    async def watch() -> T:
        task = asyncio.ensure_future(work())
        while not task.done():
            await asyncio.wait({task}, timeout=_LOOK)
            why = None if task.done() else give_up()
            if why is not None:
                task.cancel()
                await asyncio.wait({task}, timeout=1.0)
                raise why
        return task.result()

    return asyncio.run(watch())


@dataclass
class _Line:
    """What is known of the way to the store."""

    trial: float
    """Seconds within which the store must answer a small question before any other; 0: it answers."""


@dataclass
class _Heard:
    """When the store has answered last."""

    at: float = 0.0


class ObjectStoreAt:
    """The objects below `url`, by names relative to it. Thread-safe. All calls raise `Degraded` or `NoRoom` with one
    sentence; an object that is not there is a `FileNotFoundError`."""

    def __init__(self, url: str, *, endpoint: str = "", clock: Callable[[], float], patience: float = PATIENCE) -> None:
        """`url` as in the setting `durable_url`; `endpoint`: of another server than the provider's. `patience`: seconds
        for small requests.

        Raises `UsageError` where the library is not installed, or its version is unsafe."""
        self.url = url
        self.what = "reading"
        self._clock = clock
        self._patience = patience
        self._line = _Line(min(patience, PATIENCE / _ATTEMPTS))
        self._store = _connect(url, endpoint, seconds=patience / _ATTEMPTS)
        self.bulk = _connect(url, endpoint, seconds=600.0)
        """For requests that carry much: these are watched by who makes them."""

    def doing(self, what: str) -> ObjectStoreAt:
        """The same store, whose errors say what was being done, in words such as "writing the shard of rank 3"."""
        same = copy(self)
        same.what = what
        return same

    def within(self, work: Callable[[], Coroutine[Any, Any, T]], name: str, heard: _Heard | None = None) -> T:
        """Run small requests; errors become ours. `heard`: where `work` says that the store goes on answering; then it
        may take longer in all.

        A store that has not answered yet, or was silent, must answer a small question first: nobody waits with patience
        for one that is away."""
        where = f"{self.url}/{name}".rstrip("/")
        if self._line.trial:
            self._within(self._ask, where, self._line.trial)
            self._line.trial = 0.0
        return self._within(work, where, self._patience, heard)

    async def _ask(self) -> None:
        """Any answer will do: the question was not what matters."""
        import obstore

        try:
            await obstore.head_async(self._store, "probe")
        except Exception as error:  # the library has no common base of what it raises
            if not is_answer(error):
                raise

    def _within(
        self, work: Callable[[], Coroutine[Any, Any, T]], where: str, seconds: float, heard: _Heard | None = None
    ) -> T:
        last = heard or _Heard()
        last.at = self._clock()
        hint = "`baftd doctor` tries the store."
        if self.url.startswith("s3://") and find_keys() is None:
            hint = "There are no keys in the environment: perhaps a role was looked for, and there is none."
        silence = Degraded(f"{self.what} failed: {where}: the store has not answered for {seconds:.2g} s.", hint=hint)
        try:
            return run_until(work, lambda: silence if self._clock() - last.at >= seconds else None)
        except BaftError:
            self._line.trial = min(PROBE, self._patience)
            raise
        except Exception as error:  # the library has no common base of what it raises
            if is_missing(error):
                raise FileNotFoundError(2, "is missing", where) from None
            ours = translate(error, self.what, where)
            self._line.trial = min(PROBE, self._patience) if is_silence(error) else 0.0
            raise ours from error

    # ------------------------------------------------------------------------------------------ reading

    def children(self, prefix: str) -> tuple[list[str], list[str]]:
        """Names right below `prefix` ("" or one with a slash at its end): those with something below, and objects."""
        import obstore

        async def work() -> tuple[list[str], list[str]]:
            found = await obstore.list_with_delimiter_async(self._store, prefix or None)
            return (
                [path.rstrip("/").rpartition("/")[2] for path in found["common_prefixes"]],
                [one["path"].rpartition("/")[2] for one in found["objects"]],
            )

        return self.within(work, prefix)

    def below(self, prefix: str) -> dict[str, Found]:
        """All objects below `prefix`, which ends with a slash, by their names relative to it."""
        import obstore

        heard = _Heard()

        async def work() -> dict[str, Found]:
            found = {}
            async for batch in obstore.list(self._store, prefix, chunk_size=1000):
                heard.at = self._clock()
                for one in batch:
                    found[one["path"].removeprefix(prefix)] = Found(one["size"], one["e_tag"] or "")
            return found

        return self.within(work, prefix, heard)

    def size(self, name: str) -> Found:
        """Of one object."""
        import obstore

        async def work() -> Found:
            one = await obstore.head_async(self._store, name)
            return Found(one["size"], one["e_tag"] or "")

        return self.within(work, name)

    def read(self, name: str, limit: int) -> bytes:
        """A small object, whole. Raises `FormatError` when it is longer than `limit` bytes."""
        found = self.read_all([name], limit)[name]
        if isinstance(found, Exception):
            raise found
        return found

    def read_all(self, names: Sequence[str], limit: int) -> Mapping[str, bytes | FileNotFoundError | FormatError]:
        """Small objects, several at once; of one that is not there, or too long, the error."""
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
            turn = asyncio.Semaphore(_AT_ONCE)
            return await asyncio.gather(*(one(name, turn) for name in batch))

        result: dict[str, bytes | FileNotFoundError | FormatError] = {}
        for at in range(0, len(names), 8 * _AT_ONCE):
            batch = names[at : at + 8 * _AT_ONCE]
            result.update(zip(batch, self.within(partial(work, batch), batch[0]), strict=True))
        return result

    def part(self, name: str, start: int, length: int) -> bytes:
        """`length` bytes of an object from `start`; fewer where it ends before."""
        import obstore

        async def work() -> bytes:
            return bytes(await obstore.get_range_async(self._store, name, start=start, length=length))

        return self.within(work, name)

    # ------------------------------------------------------------------------------------------ writing

    def put(self, name: str, data: bytes) -> None:
        """A small object, in place of one that may be there."""
        import obstore

        async def work() -> None:
            await obstore.put_async(self._store, name, data, use_multipart=False)

        self.within(work, name)

    def create(self, name: str, data: bytes) -> bool:
        """A small object that is not there yet; False where there is one. Of several who do this one hears True, or,
        if an answer was lost on its way, nobody: look whose it is."""
        import obstore
        from obstore.exceptions import AlreadyExistsError, PreconditionError

        async def work() -> bool:
            try:
                await obstore.put_async(self._store, name, data, mode="create")
            except (AlreadyExistsError, PreconditionError):
                return False
            return True

        return self.within(work, name)

    def remove(self, names: Iterable[str]) -> None:
        """Remove objects; those that are not there are no matter."""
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
            self.within(partial(work, batch), batch[0])


@cache
def _start_library() -> None:
    """Its threads encrypt, and digest what they send. They inherit the priority of the thread that first needs them,
    and shall yield to training."""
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
    """The library's store for `url`. `seconds`: for one attempt of a request."""
    try:
        from obstore.store import AzureStore, GCSStore, LocalStore, S3Store
    except ImportError as error:
        raise UsageError(
            f"durable_url is {url}, but the library for object stores is not installed.",
            hint="pip install 'baftd[object]'",
        ) from error
    _start_library()
    scheme, _, path = url.partition("://")
    if scheme == "file":
        return LocalStore(path, mkdir=True)
    server = endpoint or os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL") or ""
    more: dict[str, Any] = {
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
        more["region"] = find_region()
    keys = find_keys() if scheme == "s3" else None
    if keys is not None:
        more["credential_provider"] = CredentialProvider(keys)
    if endpoint:
        more["base_url" if scheme == "gs" else "endpoint"] = endpoint
    try:
        return kinds[scheme](bucket, prefix=prefix or None, **more)
    except Exception as error:  # the library has no common base of what it raises
        wrong = translate(error, "using the store", url)
        raise UsageError(wrong.message, hint=wrong.hint) from error
