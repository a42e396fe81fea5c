"""Instrument the iterators of a PyTorch DataLoader, below whatever wraps it.

A recorder collects the `Record` of each batch, starts workers from saved states, and skips batches in the sampler. It
changes nothing in the loader itself. An iterator that it has not seen being created simply has no records.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from copy import copy
from itertools import islice
from typing import Any

from torch.utils.data.dataloader import _BaseDataLoaderIter

from baft_client.process._pauses import pause_while, working
from baft_torch._data.fetcher import Loaded, Record, RecordingFetcher, Restore, patch_fetchers
from baft_torch._data.loader import (
    generators_of,
    has_running_workers,
    has_state,
    is_map_style,
    is_persistent,
    is_torch_loader,
)
from baft_torch._state import rng as _rng
from baft_torch._util.patching import patch_attribute
from baftd.telemetry import get_logger

__all__ = ["MAX_READ_AHEAD", "Recorder", "recorder_of", "recording"]

MAX_READ_AHEAD = 8
"""Number of batches by which a wrapper may be ahead of the loop. Each needs an RNG state in the checkpoint."""

_recorders: dict[int, Recorder] = {}
"""The recorder of each loader by the loader's ID, for as long as the loader exists."""
_listeners: list[Callable[[Any], None] | None] = []
_patches = ExitStack()


class Recorder:
    """The records of one DataLoader's current pass. Without workers, the training process counts as worker 0."""

    def __init__(self, loader: Any) -> None:
        self._loader: Callable[[], Any] = weakref.ref(loader)
        self.workers = int(loader.num_workers)
        """The number of worker processes. A script may keep an iterator without its loader."""
        self.is_claimed = False
        """Whether the loader's position is tracked, as that of a validation loader is not."""
        self.is_new = False
        """Whether the script has created the loader after `resume()`, as it may do for each epoch."""
        self.follows_new_iterators = False
        """False in the middle of a pass, when another iterator over the same loader is not part of training."""
        self.hides_start = False
        """Whether to undo the random draws that creating the next iterator makes."""
        self.saved_generators: Iterable[object] = ()
        self.restore = Restore()
        self.restored_seed: int | None = None
        self.skip = self.first_valid = 0
        """The number of batches to skip in the sampler, and the first batch for which `restore` is in effect."""
        self.seed: int | None = None
        self.passes = self.count = 0
        self.seconds = 0.0
        """The time that loading has taken, divided by the number of workers."""
        self.unsaved = ""
        self.thread = 0
        self.states: dict[int, bytes] = {}
        self.digests: dict[int, int | None] = {}
        """Of the recent batches, by index."""
        self.start: dict[int, bytes] = {}
        self.latest: dict[int, bytes] = {}
        """Each worker's state at the start of the pass, and after the latest batch that was taken from it."""
        self.local: RecordingFetcher | None = None
        """The latest fetcher in the training process, which knows what earlier passes have changed."""
        self._iterator: Callable[[], Any] = lambda: None
        self._is_idle = False

    @property
    def has_finished(self) -> bool:
        """Return True if every batch that the workers were asked for has been taken."""
        iterator = self._iterator()
        return iterator is None or iterator._rcvd_idx >= iterator._send_idx

    def saved_workers(self, *, at_start: bool = False) -> dict[str, Any]:
        """Return what new workers need to continue from here or from the start of the pass, as plain data."""
        states = dict(self.start if at_start else self.latest)
        if self.local is not None and not at_start:  # training or validation may have used the same generators since
            states = {0: self.local.state()}
        return {"count": self.workers, "seed": self.seed, "states": states}

    def continue_from(self, saved: Mapping[str, Any] | None, *, with_loader_state: bool = False) -> bool:
        """Give the result of `saved_workers()` to the next workers. Return False if it does not apply to them."""
        self.restore, self.restored_seed, self.skip, self.first_valid = Restore(), None, 0, 0
        self.workers = int(self._loader().num_workers)
        if not saved or saved["seed"] is None or saved["count"] != self.workers:
            return False
        if with_loader_state and self.workers and getattr(self._loader(), "snapshot_every_n_steps", 1) != 1:
            return False  # it would read the batches since its snapshot again, from a later state
        self.restore = Restore(saved["states"], with_loader_state=with_loader_state)
        self.restored_seed = saved["seed"] if is_persistent(self._loader()) else None
        return True

    def load_local(self, state: bytes) -> None:
        """Restore the dataset and the collator of a loader without workers now, between two passes."""
        fetcher = self.local = RecordingFetcher(self.saved_generators)
        fetcher.collate_fn, fetcher.report = self._loader().collate_fn, self._accept
        fetcher.restore = Restore({0: state})
        fetcher.begin_pass(self._loader().dataset, lambda: None)

    def start_workers(self) -> None:
        """Start persistent workers without loading anything. This draws a seed, which their later passes do not."""
        loader = self._loader()
        if is_persistent(loader) and not has_running_workers(loader):
            with self._idle():
                loader._iterator = loader._get_iterator()

    def stop_workers(self) -> None:
        """Stop the workers of the recorded iterator, even if they are persistent."""
        loader, iterator = self._loader(), self._iterator()
        if iterator is not None and self.workers:
            iterator._shutdown_workers()
            if loader._iterator is iterator:
                loader._iterator = None
                if hasattr(loader, "_initial_iter_for_state_dict"):
                    loader._initial_iter_for_state_dict = False

    def finish_pass(self) -> None:
        """Take the batches that persistent workers have loaded ahead, because the next pass begins after those."""
        loader, iterator = self._loader(), self._iterator()
        if not is_persistent(loader) or has_state(loader) or self.has_finished or iterator._shutdown:
            return
        if self.thread in (0, threading.get_ident()):
            try:
                with self._idle():
                    deque(iterator, maxlen=0)
            except Exception as error:  # noqa: BLE001  the loop would never have taken this batch
                get_logger("torch").debug("prefetched_batch_failed", error=repr(error))

    @contextmanager
    def _idle(self) -> Iterator[None]:
        self._is_idle = True
        try:
            yield
        finally:
            self._is_idle = False

    def _instrument(self, iterator: Any) -> None:
        """Take over an iterator that has drawn its seed, but has neither a fetcher nor workers yet."""
        loader, kind = self._loader(), type(iterator)
        # Use a weak reference: an iterator stops its workers only when its last reference is dropped.
        reference = self._iterator = weakref.ref(iterator)
        if self.restored_seed is not None:
            iterator._base_seed = self.restored_seed
        self.seed, self.workers, self.hides_start = iterator._base_seed, int(loader.num_workers), False
        if self.workers:
            fetcher = RecordingFetcher()
            fetcher.keeps_state = is_map_style(loader) or is_persistent(loader) or has_state(loader)
            fetcher.reports_end = is_persistent(loader) and not has_state(loader)
            self.latest, self.local = dict(self.restore.states), None
        else:
            fetcher = self.local = copy(self.local) if self.local else RecordingFetcher(self.saved_generators)
            fetcher.report = lambda record: self._accept(record) if self._iterator is reference else None
            self._begin_pass()
        fetcher.collate_fn, fetcher.restore = iterator._collate_fn, self.restore

        def next_index() -> Any:
            if self._iterator is reference:
                self._before_index(reference())
            return kind._next_index(reference())

        def process_data(*args: Any) -> Any:
            loaded = kind._process_data(reference(), *args)
            if type(loaded) is not Loaded:
                return loaded
            if self._iterator is reference:
                self._accept(loaded.record)
            return loaded.batch if loaded.record.has_batch else kind._next_data(reference())

        def reset(*args: Any, **kwargs: Any) -> None:
            self._begin_pass()
            kind._reset(reference(), *args, **kwargs)

        vars(iterator).update(_collate_fn=fetcher, _next_index=next_index, _process_data=process_data, _reset=reset)

    def _begin_pass(self) -> None:
        self.passes += 1
        self.count, self.states, self.digests, self.start = 0, {}, {}, dict(self.latest)

    def _before_index(self, iterator: Any) -> None:
        if self._is_idle:
            raise StopIteration
        if self.skip:
            self.count, self.skip = self.skip, 0
            with pause_while(working):
                deque(islice(iterator._sampler_iter, self.count), maxlen=0)
            iterator._num_yielded += self.count
            if hasattr(iterator, "_sampler_iter_yielded"):  # part of a StatefulDataLoader's state
                iterator._sampler_iter_yielded += self.count

    def _accept(self, record: Record) -> None:
        workers = self.workers or 1
        if self.count >= self.first_valid:
            self.latest[record.worker] = record.state
        if record.has_batch:
            self.states[self.count], self.digests[self.count] = record.state, record.digest
            self.count += 1
            for recent in (self.states, self.digests):
                recent.pop(self.count - 2 * workers - MAX_READ_AHEAD - 2, None)
        elif not self.workers:
            self.start = dict(self.latest)
        self.seconds += record.seconds / workers
        self.unsaved, self.thread = record.unsaved or self.unsaved, threading.get_ident()


def recorder_of(loader: Any) -> Recorder:
    """Return the recorder of a DataLoader. It sees the iterators that are created inside `recording()`."""
    if id(loader) not in _recorders:
        _recorders[id(loader)] = Recorder(loader)
        weakref.finalize(loader, _recorders.pop, id(loader))
    return _recorders[id(loader)]


def recording(listener: Callable[[Any], None] | None = None) -> ExitStack:
    """Patch PyTorch until the result is closed. `listener` receives each loader that is creating an iterator."""
    if not _listeners:
        _patches.callback(patch_fetchers())
        _patches.callback(_patch_iterators())
    _listeners.append(listener)

    def stop() -> None:
        _listeners.remove(listener)
        if not _listeners:
            _patches.close()

    stack = ExitStack()
    stack.callback(stop)
    return stack


def _patch_iterators() -> Callable[[], None]:
    original = _BaseDataLoaderIter.__init__

    def __init__(iterator: Any, loader: Any, *args: Any, **kwargs: Any) -> None:  # noqa: N807
        for listener in filter(None, _listeners):
            listener(loader)
        is_kept = is_torch_loader(loader) and is_persistent(loader)
        recorder = recorder_of(loader) if is_kept else _recorders.get(id(loader))
        with _rng.preserved(generators_of(loader)) if recorder and recorder.hides_start else nullcontext():
            original(iterator, loader, *args, **kwargs)
        if recorder and (recorder.follows_new_iterators or is_kept) and _is_supported(iterator, loader):
            recorder._instrument(iterator)

    return patch_attribute(_BaseDataLoaderIter, "__init__", __init__)


def _is_supported(iterator: Any, loader: Any) -> bool:
    """Return False for iterators that other libraries implement, and for workers that are threads."""
    if type(iterator).__module__.partition(".")[0] not in ("torch", "torchdata"):
        return False
    if type(iterator._collate_fn) is RecordingFetcher:
        return False
    if not loader.num_workers:
        return is_map_style(loader)
    return "MultiProcessing" in type(iterator).__name__ and hasattr(iterator, "_process_data")
