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
from baft_mindspore._state._epoch_gate import EpochGate
from baft_mindspore._state._pipeline import Pipeline
from baftd.telemetry import Logger

__all__ = ["Cursor", "Reader", "report_reread"]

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


class Reader:
    """Yields the batches after a cursor. Like MindSpore's iterators, it stops at the end of each epoch.

    Args:
        pipeline: The dataset.
        cursor: Where to continue. The position is verified if it has digests.
        options: The arguments of `create_tuple_iterator`, including `num_epochs`.
        initial_rng: Python's and NumPy's RNG state when the dataset was first read, or an empty mapping.
        record: Receives the cursor of each batch, and again if that turns out to end its epoch.
        log: Receives the warnings.
        stays_open: Whether `extend` may add epochs. The data must be read from its beginning.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        cursor: Cursor,
        options: Mapping[str, Any],
        initial_rng: Mapping[str, Any],
        record: Callable[[Cursor], None],
        log: Logger,
        *,
        stays_open: bool = False,
    ) -> None:
        self._pipeline = pipeline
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
        self._end_rng: dict[str, Any] = {}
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
            self._end_rng = rng.capture() if self._stays_open else {}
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
        if not continues or self._gate is None or self._gate.is_stale(self._end_rng):
            return False
        if seeds.rereads_data() or not seeds.is_reproducible(pipeline.dataset):
            self._replay = seeds.RngReplay(self._end_rng)  # a restart's replay would not draw between the epochs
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
        pipeline = self._pipeline
        # Verifying the end of an epoch is not worth reading that epoch.
        if self._cursor.is_last and not (pipeline.is_indexed and self._cursor.epoch + 1 < self._cursor.until):
            self._cursor = self._cursor.next_epoch()
        reset_sources, state = pipeline.remember_sources(), rng.capture()
        first, *others = self._list_ways()
        ways = [first, *others, first] if others and reset_sources is not None else [first]
        unrolls = pipeline.passes > 1 and bool(self._cursor.digests and pipeline.stride(1))
        if unrolls:
            ways.insert(0, (pipeline.stride(1), False))
        for number, (stride, rewinds) in enumerate(ways):
            if number and reset_sources is not None:
                self.close()
                reset_sources()
                rng.restore(state)
            self._replay = seeds.RngReplay(self._initial_rng) if rewinds and self._initial_rng else None
            if self._try(stride, pipeline.passes if unrolls and not number else 1, restore):
                break
        else:
            self._report_mismatch()
        if self._cursor.is_last:
            if not self._ahead:
                next(self._items, None)
            self._cursor, self._ahead = self._cursor.next_epoch(), []

    def _list_ways(self) -> list[tuple[int, bool]]:
        """Return the strides to try, each with whether to rewind the global RNGs."""
        pipeline, cursor = self._pipeline, self._cursor
        stride = pipeline.stride(cursor.epoch)
        # A loop with one iterator per epoch has no order to continue, and must not reread the job in every epoch.
        is_single_epoch = not cursor.batch and cursor.until == cursor.epoch == self._options["num_epochs"] - 1
        # Nor does rereading lead to a script's own `init_step` in epochs of uneven length.
        cannot_reread = is_single_epoch or not pipeline.is_countable(cursor.position - cursor.trained + cursor.begin)
        if not pipeline.always_rereads and (cursor.is_uncorrected or (cannot_reread and not stride)):
            stride, self._cursor = pipeline.size, cursor._replace(is_uncorrected=True)
        ways, is_near = [(stride, not stride)], cursor.position <= MAX_SEARCH
        # Otherwise a random transform explains a mismatch, and the samples are the right ones.
        may_be_misplaced = pipeline.has_own_order or seeds.is_reproducible(pipeline.dataset)
        if may_be_misplaced and not pipeline.always_rereads:
            if is_near or pipeline.is_indexed:
                ways.append((pipeline.size, pipeline.has_own_order))
            if is_near:
                ways.append((0, True))
        return list(dict.fromkeys(ways))

    def _try(self, stride: int, passes: int, restore: DataRestore) -> bool:
        """Open the dataset shortly before the cursor and read up to it. Return True if the batches are as saved."""
        cursor = self._cursor
        skipped = cursor.batch - len(cursor.digests)
        if stride:
            skipped = min(skipped, stride - 1)  # an epoch can be longer than the dataset's size
        if passes > 1:
            done, batch = divmod(skipped, cursor.size // passes)
            self._open((cursor.epoch * passes + done) * (stride // passes) + batch, stride // passes, passes)
        elif stride:
            if skipped and self._pipeline.repeats:
                report_reread(self._pipeline, cursor.batch, self._log)
            self._open(cursor.epoch * stride + skipped, stride)
        else:
            report_reread(self._pipeline, cursor.position, self._log)
            self._reread(cursor.position - cursor.batch + skipped, restore)
        digests = tuple(map(_digest, islice(takewhile(bool, self._items), cursor.batch - skipped)))
        self._ahead = [None] if len(digests) < cursor.batch - skipped else []
        return not self._ahead and digests[len(digests) - len(cursor.digests) :] == cursor.digests

    def _reread(self, batches: int, restore: DataRestore) -> None:
        """Open the dataset and discard its first batches. MindSpore could do that too, but shows no progress."""
        self._open(0, 0)
        for done, batch in enumerate(filter(None, self._items)):
            restore.advance(done, batches)
            if done == batches:
                self._items = chain([batch], self._items)
                return

    def _open(self, step: int, stride: int, passes: int = 1) -> None:
        pipeline, epochs = self._pipeline, self._max_epochs * passes
        self._gate = EpochGate(pipeline, self._options["num_epochs"]) if self._stays_open else None
        with pipeline.starting_at(step, stride, passes), self._gate.installed() if self._gate else ExitStack():
            self._iterator = pipeline.dataset.create_tuple_iterator(**{**self._options, "num_epochs": epochs})
        numbers: Iterable[int] = range(step // stride if step else 0, epochs)
        if self._gate is not None:
            numbers = self._gate.numbers()
            weakref.finalize(self, self._gate.stop, self._iterator)
            atexit.register(_close_if_alive, weakref.ref(self))  # `finalize` may run after MindSpore's handler
        self._items = _mark_epochs(self._iterator, numbers, passes)

    def _report_mismatch(self) -> None:
        pipeline, self._cursor = self._pipeline, self._cursor._replace(digests=())
        note = (
            "the batches before the resumed position differ from those that were trained, so this epoch may repeat "
            "or omit samples. Check that the files, their sharding and num_parallel_workers are unchanged"
        )
        if pipeline.has_own_order or seeds.is_reproducible(pipeline.dataset):
            note += ". If they are, seed the source and call mindspore.dataset.config.set_fast_recovery(False)"
            self._log.warning("other_batches", batch=self._cursor.position, note=note)
        else:
            note += ", unless a random transform explains the difference"
            self._log.warning("other_draws", step=self._cursor.trained, note=note)


def report_reread(pipeline: Pipeline, position: int, log: Logger) -> None:
    """Explain why the data is read from its beginning, unless the script has asked for that."""
    if not seeds.rereads_data():
        reason = pipeline.explain_replay() or "skipping does not reproduce the order of the sampler or source"
        if not pipeline.is_countable(position):
            reason = "epochs differ in length. In a new job, avoid that with TFRecordDataset(shard_equal_rows=True)"
        log.warning("data_reread", batch=position, note=f"reading {position} batches again, because {reason}")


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
