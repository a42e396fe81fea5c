"""Read a dataset from a saved position, which is verified against the batches before it."""

from __future__ import annotations

import atexit
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from itertools import chain, count, islice, takewhile
from time import monotonic
from typing import Any, NamedTuple

import numpy as np
from mindspore import Tensor, bfloat16

from baft_client.adapter import rng
from baft_client.process._data_restore import DataRestore, restoring_data
from baft_client.process._pauses import pause_while, working
from baft_mindspore._state import seeds
from baft_mindspore._state._data_warnings import report_mismatch, report_reread, report_unverified
from baft_mindspore._state._epoch_gate import EpochGate
from baft_mindspore._state._pipeline import Pipeline, read_inputs
from baft_mindspore._state._unpositioned import POSITIONED
from baft_mindspore._state.iterator_seeds import IteratorSeeds
from baftd.telemetry import Logger

__all__ = ["Call", "Cursor", "Reader", "needs_replay", "profits_from_replay"]

VERIFIED_BATCHES = 3
MAX_SEARCH = 10_000
"""The last position at which data is read again although that may not help.

This is not a time, because ranks that train on the same batches must decide alike.
"""
_SAMPLED_ELEMENTS = 1024
_SPARE_EPOCHS = 10_000
_WINDOWS_PER_REPORT = 8


class Cursor(NamedTuple):
    """The place after one batch. The fields are stored in checkpoints."""

    begin: int
    """The job's batch count at the start of this `Model.train` call."""
    trained: int
    """The job's batch count once this batch is trained."""
    position: int
    """Batches since the beginning of the dataset's first epoch."""
    size: int
    epoch: int
    batch: int
    """Batches since the beginning of `epoch`."""
    is_last: bool = False
    digests: tuple[int, ...] = ()
    """Checksums of the epoch's latest batches."""
    until: int = 0
    """The epoch before which the iterator ends, or 0 if no batch was recorded."""
    is_uncorrected: bool = False
    """Whether this epoch has the order of a plain `set_init_step` where that differs from an uninterrupted run's."""

    @property
    def drift(self) -> int:
        """Return how far `position` is ahead of the same place in epochs of `size` batches."""
        return self.position - self.epoch * self.size - (self.size if self.is_last else min(self.batch, self.size - 1))

    def next_epoch(self) -> Cursor:
        """Return the place before the first batch of the next epoch."""
        return self._replace(epoch=self.epoch + 1, batch=0, is_last=False, digests=(), is_uncorrected=False)


class Call(NamedTuple):
    """The start of a call of `batches` that continues an earlier one. The fields are stored in checkpoints."""

    epoch: int
    rng: Mapping[str, Any]
    """The global RNGs as the script's work between the calls has left them. Empty if a replay cannot set them."""


class _Way(NamedTuple):
    """One way to open a dataset at a position."""

    stride: int
    rewinds: bool = False
    """Whether the global RNGs go back to their state at the first batch."""
    passes: int = 1
    since: int | None = None
    """The epoch from which the job's iterators are run again, so that they draw the same numbers."""


_REPLAY = _Way(stride=0, rewinds=True)


class Reader:
    """Yields the batches after a cursor. Like MindSpore's iterators, it stops at the end of each epoch.

    Args:
        pipeline: The dataset.
        iterator_seeds: The seeds of its iterators.
        cursor: Where to continue. The position is verified if it has digests.
        options: The arguments of `create_tuple_iterator`, including `num_epochs`.
        initial_rng: Python's and NumPy's RNG state when the dataset was first read, or an empty mapping.
        record: Receives the cursor of each batch, and again if that turns out to end its epoch.
        log: Receives the warnings.
        stays_open: Whether `extend` may add epochs. The data must be read from its beginning.
        resumes: Whether another process has read up to the cursor. Only then is the seek reported.
        call: Where the current call of `batches` began, unless it is the job's first.
        is_replay_short: Whether all ranks can load their trained batches again in under a minute.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        iterator_seeds: IteratorSeeds,
        cursor: Cursor,
        options: Mapping[str, Any],
        initial_rng: Mapping[str, Any],
        record: Callable[[Cursor], None],
        log: Logger,
        *,
        stays_open: bool = False,
        resumes: bool = False,
        call: Call | None = None,
        is_replay_short: bool = False,
    ) -> None:
        self._pipeline = pipeline
        self._seeds = iterator_seeds
        self._cursor = cursor
        self._options = options
        self._initial_rng = initial_rng
        self._record = record
        self._log = log
        self._ahead: list[Any] = []
        """What `ends_epoch` has fetched: a batch, None at the end of an epoch, or an exception."""
        self._replay: seeds.RngReplay | None = None
        self._stays_open = stays_open
        self._max_epochs = options["num_epochs"] + (_SPARE_EPOCHS if stays_open else 0)
        self._gate: EpochGate | None = None
        self._inputs = read_inputs(pipeline.dataset) if stays_open else None
        self._resumes = resumes
        self._call = call
        self._repeats_draws = resumes and is_replay_short and profits_from_replay(pipeline, cursor)
        self._iterator: Any = None
        self._items: Iterator[Any] = iter(())
        """The iterator's batches, and None at the end of each epoch."""
        # A seek reads data, so it waits until callbacks have prepared the source for the epoch.
        if not cursor.position:
            self._open(0, pipeline.size)

    def __iter__(self) -> Reader:
        return self

    def __next__(self) -> Any:
        if self._iterator is None:
            position = self._cursor.position  # MindSpore may skip until it yields the first batch
            with restoring_data() as restore, _skipping(position, self._log, restore), self._pipeline.noting_threads():
                self._seek(restore)
                return next(self)
        batch = self._ahead.pop() if self._ahead else self._fetch()
        if self._replay is not None:
            self._replay.on_first_batch()
            self._replay = None
        if isinstance(batch, Exception):
            raise batch
        old = self._cursor
        if batch is None:
            self._record(old._replace(is_last=True))
            self._cursor = old.next_epoch()
            raise StopIteration
        position = old.position + 1
        fills_epoch = old.batch + 1 == old.size and position == (old.epoch + 1) * old.size
        self._cursor = old._replace(
            trained=old.trained + 1, position=position, batch=old.batch + 1, until=self._options["num_epochs"],
            is_last=fills_epoch and self._pipeline.is_countable(position),
            digests=(*old.digests, _digest(batch))[-VERIFIED_BATCHES:],
        )  # fmt: skip
        self._record(self._cursor)
        return batch

    def ends_epoch(self) -> bool:
        """Return True if the latest batch is the last of its epoch. This may fetch the next one."""
        if self._pipeline.may_vary and self._iterator is not None and self._cursor.batch and not self._ahead:
            try:
                self._ahead.append(self._fetch())
            except RuntimeError as error:  # raised where the loop would have seen it, after this step is saved
                self._ahead.append(error)
            self._cursor = self._cursor._replace(is_last=self._ahead[0] is None)
            self._record(self._cursor)
        return self._cursor.is_last or not self._cursor.batch

    def extend(self, pipeline: Pipeline, trained: int, epochs: int) -> bool:
        """Continue up to epoch `epochs`. Return False if a new reader after batch `trained` could differ from this."""
        continues = pipeline is self._pipeline and trained == self._cursor.trained and epochs <= self._max_epochs
        if not continues or self._gate is None or self._gate.is_overrun:
            return False
        if self._inputs != read_inputs(pipeline.dataset):
            return False
        self._options = {"num_epochs": epochs}
        self._gate.allow(epochs)
        return True

    def close(self) -> None:
        """Stop the dataset's threads and workers."""
        if self._gate is not None:
            self._gate.stop(self._iterator)
        elif hasattr(self._iterator, "stop"):  # msrun's scheduler gets a dummy iterator
            self._iterator.stop()

    def _fetch(self) -> Any:
        with ExitStack() if self._cursor.position else self._pipeline.noting_threads():
            began, batch = monotonic(), next(self._items, None)
        self._pipeline.waited += monotonic() - began
        return batch

    def _seek(self, restore: DataRestore) -> None:
        """Open the dataset in the first way that yields the saved batches, or else in the most likely one."""
        if self._cursor.is_last and not self._verifies_epoch_end():
            self._cursor = self._cursor.next_epoch()
        ways = self._list_ways()
        if self._repeats_draws and self._cursor.digests and ways[0] != _REPLAY:
            ways = [*self._list_repetitions(), *ways]
        # A replay is the uninterrupted run over again, unless the script has used the data in earlier calls.
        is_replay = (ways[0] == _REPLAY or ways[0].since == 0) and self._call is None and not self._cursor.begin
        tries, matches = self._search(ways, restore)
        is_compared = bool(self._cursor.digests)
        if not matches:
            report_mismatch(self._pipeline, self._cursor.position, self._cursor.trained, self._log)
            self._cursor = self._cursor._replace(digests=())
        elif self._resumes and self._pipeline.state and not (is_compared and is_replay and tries == 1):
            evidence = "only the last few batches were compared" if is_compared else "no batch could be compared"
            report_unverified(self._pipeline, self._cursor.position, evidence, self._log)
        if self._cursor.is_last:
            if not self._ahead:
                next(self._items, None)
            self._cursor, self._ahead = self._cursor.next_epoch(), []

    def _verifies_epoch_end(self) -> bool:
        """Return True if the last batches of the finished epoch can be compared without reading it just for that."""
        pipeline, cursor = self._pipeline, self._cursor
        if cursor.epoch + 1 >= cursor.until:  # the script may have changed the data after that call
            return False
        return pipeline.is_indexed or pipeline.always_rereads or self._repeats_draws or needs_replay(pipeline, cursor)

    def _search(self, ways: list[_Way], restore: DataRestore) -> tuple[int, bool]:
        """Try the ways in turn. Return the number of tries, and whether the last one has yielded the saved batches."""
        pipeline = self._pipeline
        rng_state = rng.capture()
        for tries, way in enumerate(ways[:-1], 1):
            reset_sources = pipeline.remember_sources()
            matches = self._try(way, restore)
            if way.passes > 1:
                # Threads draw from the global RNGs in any order, so a replay of the whole job may not be exact either.
                is_final = seeds.has_drawn_since(rng_state) or (matches and not pipeline.has_own_generator)
            else:
                is_final = matches
            if is_final or reset_sources is None:
                return tries, matches
            self.close()
            reset_sources()
            rng.restore(rng_state)
        return len(ways), self._try(ways[-1], restore)

    def _list_ways(self) -> list[_Way]:
        """Return the ways to try. The last one is used if none yields the saved batches."""
        pipeline, cursor = self._pipeline, self._cursor
        stride = pipeline.stride(cursor.epoch)
        # A loop with one iterator per epoch has no order to continue, and must not reread the job in every epoch.
        is_single_epoch = not cursor.batch and cursor.until == cursor.epoch == self._options["num_epochs"] - 1
        # Nor does rereading lead to a script's own `init_step` in epochs of uneven length.
        cannot_reread = is_single_epoch or not pipeline.is_countable(cursor.position - cursor.trained + cursor.begin)
        if not pipeline.always_rereads and (cursor.is_uncorrected or (cannot_reread and not stride)):
            stride, self._cursor = pipeline.size, cursor._replace(is_uncorrected=True)
        continues_iterator = self._resumes and not cannot_reread
        seek = _Way(stride, rewinds=not stride)
        likely = _REPLAY if continues_iterator and needs_replay(pipeline, cursor) else seek
        if pipeline.always_rereads or not (cursor.digests or cursor.batch):
            return [likely]
        ways = [likely]
        # Otherwise a random transform explains a mismatch, and the samples are the right ones.
        if pipeline.has_own_order or not pipeline.state:
            is_near = cursor.position <= MAX_SEARCH
            ways.append(seek)
            if is_near or pipeline.is_indexed:
                ways.append(_Way(pipeline.size, rewinds=pipeline.has_own_order))
            if is_near:
                ways.append(_REPLAY)
        ways = list(dict.fromkeys(ways))
        if len(ways) > 1:
            ways.append(likely)
        if pipeline.passes > 1 and cursor.digests and pipeline.stride(1):
            ways.insert(0, _Way(pipeline.stride(1), passes=pipeline.passes))
        return ways

    def _list_repetitions(self) -> list[_Way]:
        """Return the ways that reproduce random transforms and other state, which skipping would lose."""
        if self._call is None:
            return [_Way(0, rewinds=True, since=0)]
        stride = self._pipeline.stride(self._call.epoch)
        if not (stride and self._call.rng) or self._pipeline.has_own_order:
            return []
        # Each call has its own iterator. Only the state of the script's objects outlives it.
        return [_Way(stride, rewinds=True, since=since) for since in (self._call.epoch, 0)]

    def _try(self, way: _Way, restore: DataRestore) -> bool:
        """Open the dataset shortly before the cursor and read up to it. Return True if the batches are as saved."""
        cursor = self._cursor
        stride, rewinds, passes, since = way
        rng_state = rng.capture()
        self._replay = seeds.RngReplay(self._initial_rng) if rewinds and self._initial_rng else None
        skipped = cursor.batch - len(cursor.digests)
        if stride and since is None:
            skipped = min(skipped, stride - 1)  # an epoch can be longer than the dataset's size
        if since is not None:
            self._repeat_calls(since, stride, skipped, rng_state, restore)
        elif passes > 1:
            done, batch = divmod(skipped, cursor.size // passes)
            self._open((cursor.epoch * passes + done) * (stride // passes) + batch, stride // passes, passes)
        elif stride:
            if skipped and self._pipeline.repeats:
                report_reread(self._pipeline, cursor.batch, self._log)
            self._open(cursor.epoch * stride + skipped, stride)
        else:
            if self._resumes or self._call is None or not self._pipeline.always_rereads:  # else `batches` says why
                report_reread(self._pipeline, cursor.position, self._log)
            self._reread(cursor.position - cursor.batch + skipped, rng_state, restore)
        digests = tuple(map(_digest, islice(takewhile(bool, self._items), cursor.batch - skipped)))
        self._ahead = [None] if len(digests) < cursor.batch - skipped else []
        return not self._ahead and digests[len(digests) - len(cursor.digests) :] == cursor.digests

    def _repeat_calls(
        self, since: int, stride: int, skipped: int, rng_state: Mapping[str, Any], restore: DataRestore
    ) -> None:
        """Load the epochs from `since` on as the job did, and the first `skipped` batches of the cursor's epoch."""
        done = count(since * self._cursor.size)

        def discard(batches: int | None = None) -> None:
            for _ in islice(takewhile(bool, self._items), batches):
                restore.advance(next(done), self._cursor.position)

        first_epoch = 0 if self._call is None else self._call.epoch
        for epoch in range(since, first_epoch):
            self._open(epoch * stride, stride, until=epoch + 1)
            discard()
            self.close()
        if self._call is not None:
            rng.restore(rng_state)  # which `RngReplay` goes back to if loading draws nothing
            self._replay = seeds.RngReplay(self._call.rng)
        self._open(first_epoch * stride, stride)
        for _ in range(first_epoch, self._cursor.epoch):
            discard()
        discard(skipped)

    def _reread(self, batches: int, rng_state: Mapping[str, Any], restore: DataRestore) -> None:
        """Open the dataset and discard its first batches. MindSpore could do that too, but shows no progress."""
        call = self._call
        skipped = 0
        if call is not None and call.rng and self._pipeline.can_switch_rng:
            self._open(0, 0, gated_epoch=call.epoch)
            for _ in range(call.epoch):
                for _ in takewhile(bool, self._items):
                    restore.advance(skipped, batches)
                    skipped += 1
            rng.restore(rng_state)  # which `RngReplay` goes back to if loading draws nothing
            self._replay = seeds.RngReplay(call.rng)
            assert self._gate is not None
            self._gate.allow(self._options["num_epochs"])
            if call.epoch == self._cursor.epoch:  # the script's changes may have altered the earlier epochs' lengths
                skipped = self._cursor.position - self._cursor.batch
        else:
            self._open(0, 0)
        for done, batch in enumerate(filter(None, self._items), skipped):
            restore.advance(done, batches)
            if done >= batches:
                self._items = chain([batch], self._items)
                return

    def _open(self, step: int, stride: int, passes: int = 1, *, gated_epoch: int = 0, until: int = 0) -> None:
        """Open the dataset at `step`. With `until`, repeat the earlier call that has read only the epoch before it."""
        needs_gate = self._stays_open or gated_epoch
        self._gate = EpochGate(self._pipeline, gated_epoch or self._options["num_epochs"]) if needs_gate else None
        end = until or self._max_epochs
        if not self._seeds.is_per_epoch:
            first = 0 if self._call is None else self._call.epoch
            self._items = self._create(step, stride, passes, range(until - 1 if until else first, end))
            return
        stride = stride or self._pipeline.size
        epochs = (
            self._create(max(step, epoch * stride), stride, passes, range(epoch, epoch + 1))
            for epoch in range(step // stride, end)
        )
        self._items = chain(next(epochs, ()), chain.from_iterable(epochs))

    def _create(self, step: int, stride: int, passes: int, call_epochs: range) -> Iterator[Any]:
        """Create an iterator at `step` for a call that reads `call_epochs`, and return its items."""
        pipeline, epochs = self._pipeline, call_epochs.stop * passes
        first = step // stride if step else 0
        gating = self._gate.installed() if self._gate else ExitStack()
        with pipeline.starting_at(step, stride, passes), gating, self._seeds.creating(call_epochs, first):
            self._iterator = pipeline.dataset.create_tuple_iterator(**{**self._options, "num_epochs": epochs})
        POSITIONED.add(self._iterator)
        numbers: Iterable[int] = range(first, epochs)
        if self._gate is not None:
            numbers = self._gate.numbers()
            weakref.finalize(self, self._gate.stop, self._iterator)
            atexit.register(_close_if_alive, weakref.ref(self))  # `finalize` may run after MindSpore's handler
        return _starting_in(self._seeds.starting(call_epochs), _mark_epochs(self._iterator, numbers, passes))


def needs_replay(pipeline: Pipeline, cursor: Cursor) -> bool:
    """Return True if the data should be read from its beginning, although MindSpore could skip to the cursor."""
    if not _began_at_first_batch(cursor):
        return False
    if pipeline.repeats and not cursor.epoch and pipeline.state:  # skipping would read just as much
        return True
    return cursor.position <= MAX_SEARCH and pipeline.has_stateful_stream


def profits_from_replay(pipeline: Pipeline, cursor: Cursor) -> bool:
    """Return True if skipping to the cursor may lose random numbers or other state that loading again would restore."""
    return _began_at_first_batch(cursor) and not pipeline.always_rereads and bool(pipeline.state)


def _began_at_first_batch(cursor: Cursor) -> bool:
    return 0 < cursor.position == cursor.trained - cursor.begin


def _close_if_alive(reference: weakref.ref[Reader]) -> None:
    if (reader := reference()) is not None:
        reader.close()


def _skipping(position: int, log: Logger, restore: DataRestore) -> AbstractContextManager[None]:
    """Pause while MindSpore skips. It does not count the batches, so only the time is logged."""
    windows = count(1)

    def watch() -> float:
        if next(windows) % _WINDOWS_PER_REPORT == 0 and not restore.advances:
            note = f"MindSpore is still skipping to batch {position} after {monotonic() - restore.began:.0f} s"
            log.warning("replay_progress", note=note)
        return working()

    return pause_while(watch)


def _starting_in(context: AbstractContextManager[object], items: Iterator[Any]) -> Iterator[Any]:
    """Yield the items, and fetch the first one inside `context`."""
    with context:
        first = list(islice(items, 1))
    while first:
        yield first.pop()  # a reference would keep the batch in memory
    yield from items


def _mark_epochs(iterator: Any, numbers: Iterable[int], passes: int) -> Iterator[Any]:
    """Yield the batches of the passes with these numbers, and None after every `passes` of them."""
    for number in numbers:
        yield from iterator
        if (number + 1) % passes == 0:
            yield None


def _digest(value: Any, checksum: int = 0) -> int:
    """Return a checksum of evenly spaced elements of each array in a batch."""
    if isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            checksum = _digest(item, checksum)
    elif isinstance(value, Tensor) and value.dtype != bfloat16:
        return _digest(value.asnumpy(), checksum)
    elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return zlib.crc32(value.reshape(-1)[:: value.size // _SAMPLED_ELEMENTS | 1].tobytes(), checksum)
    return checksum
