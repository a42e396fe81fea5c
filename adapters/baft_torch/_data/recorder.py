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
from pathlib import PurePath
from typing import Any

from torch.utils.data.dataloader import _BaseDataLoaderIter

from baft_client.introspect import has_type, package_of
from baft_client.process._pauses import pause_while, working
from baft_torch._data.changes import kinds
from baft_torch._data.changes.inventory import Inventory
from baft_torch._data.changes.watch import LoadingWatch, try_digest
from baft_torch._data.fetcher import Loaded, Record, RecordingFetcher, Restore, patch_fetchers, paths_in
from baft_torch._data.holdings import NUMBERS, find_slots, is_generator
from baft_torch._data.loader import (
    generators_of,
    has_running_workers,
    has_state,
    is_map_style,
    is_persistent,
    is_torch_loader,
    loading_roots,
)
from baft_torch._data.verdict import Finding
from baft_torch._state import rng as _rng
from baft_torch._util.patching import patch_attribute
from baftd.telemetry import get_logger

__all__ = ["MAX_READ_AHEAD", "Recorder", "local_paths", "recorder_of", "recording", "tracked_dataset_generators"]

MAX_READ_AHEAD = 8
"""Number of batches by which a wrapper may be ahead of the loop. Each needs an RNG state in the checkpoint."""

_recorders: dict[int, Recorder] = {}
"""The recorder of each loader by the loader's ID, for as long as the loader exists."""
_lasting_findings: dict[int, dict[str, Finding]] = {}
"""What passes have left behind in each dataset, by its ID. A script may create a new loader for each epoch."""
_listeners: list[Callable[[Any], None] | None] = []
_patches = ExitStack()
_MAX_COPIED_VARIABLES = 64
_MAX_COPIED_VALUES = 1024
_MAX_COPIED_BYTES = 8 << 20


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
        self._follows_new_iterators = False
        """False in the middle of a pass, when another iterator over the same loader is not part of training."""
        self._hides_start = False
        """Whether to undo the random draws that creating the next iterator makes."""
        self._saved_generators: Iterable[object] = ()
        self._restore = Restore()
        self._restored_seed: int | None = None
        self._skip = self._first_valid = 0
        """The number of batches to skip in the sampler, and the first batch for which `_restore` is in effect."""
        self._pass_length: int | None = None
        self.seed: int | None = None
        self.copied: dict[str, int] = {}
        """What the persistent workers have copied from the training process. See `_digest_copied_state`."""
        self.passes = self.count = 0
        self.seconds = 0.0
        """The time that loading has taken, divided by the number of workers."""
        self.thread = 0
        self.batch_listener: Callable[[int], None] | None = None
        """Receives the worker of each batch."""
        self.recent: dict[int, Record] = {}
        """The records of the latest batches, by index."""
        self._findings: dict[int, dict[str, Finding]] = {}
        self._lasting = _lasting_findings_of(loader.dataset)
        self._carried: dict[str, Finding] = {}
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

    def claim(self, saved_generators: Iterable[object]) -> None:
        """Record for a tracker, which saves these generators itself."""
        self._follows_new_iterators |= not self.is_claimed
        self.is_claimed = True
        self._saved_generators = list(saved_generators)

    def release(self) -> None:
        """Undo `claim`."""
        self.end_local_pass()
        self.is_claimed = self._follows_new_iterators = False
        self.local = None
        self.continue_from(None)

    def expect_iterator(self, length: int | None) -> None:
        """Follow the next iterator. `length` is its number of batches, if that is known."""
        self._follows_new_iterators = True
        self._pass_length = length
        self.recent = {}

    def keep_iterator(self) -> None:
        """Ignore further iterators, now that the expected one has yielded a batch."""
        if self._follows_new_iterators:
            self._follows_new_iterators = False
            self.continue_from(None)

    def findings(self) -> dict[int, dict[str, Finding]]:
        """Return what loading has changed, by worker and path."""
        if not self._carried:
            return dict(self._findings)
        findings = {0: {}, **self._findings}
        for worker, found in findings.items():
            carried = {path: found.get(path, old)._replace(is_carried=True) for path, old in self._carried.items()}
            findings[worker] = found | carried
        return findings

    def digests_from(self, first: int) -> list[int | None] | None:
        """Return the digests of the batches from index `first` on, or None if they are not all recent."""
        return [self.recent[index].digest for index in range(first, self.count)] if first in self.recent else None

    def workers_before(self, first: int, *, must_be_compared: bool) -> dict[str, Any] | None:
        """Return what new workers need to continue with batch `first`, or None if that is not known."""
        workers = self.workers or 1
        states = {}
        for index in range(first - workers, first):
            record = self.recent.get(index)
            if record is None or (must_be_compared and not record.is_compared):
                return None
            states[index % workers] = record.state
        return {"count": self.workers, "seed": self.seed, "states": states}

    def saved_workers(self, *, at_start: bool = False) -> dict[str, Any]:
        """Return what new workers need to continue from here or from the start of the pass, as plain data."""
        states = dict(self.start if at_start else self.latest)
        if self.local is not None and not at_start:  # training or validation may have used the same generators since
            states = {0: self.local.state()}
        workers = {"count": self.workers, "seed": self.seed, "states": states}
        return {**workers, "copied": self.copied} if self.copied and not at_start else workers

    def continue_from(self, saved: Mapping[str, Any] | None, *, with_loader_state: bool = False) -> bool:
        """Give the result of `saved_workers()` to the next workers. Return False if it does not apply to them."""
        self._restore, self._restored_seed, self._skip, self._first_valid = Restore(), None, 0, 0
        self.workers = int(self._loader().num_workers)
        if not saved or saved["seed"] is None or saved["count"] != self.workers:
            return False
        if with_loader_state and self.workers and getattr(self._loader(), "snapshot_every_n_steps", 1) != 1:
            return False  # it would read the batches since its snapshot again, from a later state
        self._restore = Restore(saved["states"], with_loader_state=with_loader_state)
        self._restored_seed = saved["seed"] if is_persistent(self._loader()) else None
        return True

    def continue_running(self, saved: Mapping[str, Any]) -> None:
        """Like `continue_from`, for workers that the saved run had started. Their new start leaves the RNGs alone."""
        self.continue_from(saved)
        self._hides_start = True
        self.passes += 1

    def restart_from(self, saved: Mapping[str, Any] | None, skip: int, first_valid: int) -> bool:
        """Forget a trial pass, and call `continue_from`. The states apply from batch `first_valid`."""
        self.stop_workers()
        self.local = None
        self._lasting.clear()
        has_states = self.continue_from(saved)
        workers = self.workers or 1
        self._restore.delays = {worker: len(range(skip + worker, first_valid, workers)) for worker in range(workers)}
        self._restore.skipped = skip
        self._first_valid = first_valid
        return has_states

    def skip_in_next_pass(self) -> None:
        """Omit the batches that `restart_from` was given. Iterators in between, which only load a state, omit none."""
        self._skip = self._restore.skipped

    def complete_seek(self) -> None:
        """Let the next marks begin from the restored states, instead of those of batches that were read to no end."""
        workers = self.workers or 1
        for index in range(self._first_valid - workers, self._first_valid) if self._restore.states else ():
            self.recent[index] = Record(index % workers, self._restore.states[index % workers], None, 0.0)

    def continue_pass(self, start: Mapping[str, Any], latest: Mapping[str, Any] | None) -> None:
        """Take over the saved run's states at the start of the pass and at the position that a resume has reached."""
        self.start = dict(start["states"])
        if self.local is not None and (state := _local_state(latest)):
            self.local.load_generators(state)

    def load_local(self, saved: Mapping[str, Any] | None) -> None:
        """Restore the dataset and the collator of a loader without workers now, between two passes."""
        if self.workers or not (state := _local_state(saved)):
            return
        fetcher = self.local = RecordingFetcher(self._saved_generators)
        fetcher.collate_fn, fetcher.report = self._loader().collate_fn, self._accept
        fetcher.restore = Restore({0: state})
        fetcher.begin_pass(self._loader().dataset, lambda: None)

    def refresh_local(self) -> None:
        """Look at the findings of a loader without workers again."""
        if self.local is not None and self.local.watch is not None:
            self.local.watch.refresh()
            self._set_findings(0, self.local.findings())

    def end_local_pass(self) -> None:
        """Finish watching a loader without workers, before the script changes its dataset for the next pass."""
        if self.local is not None and self.local.watch is not None:
            self.local.watch.end_pass()
            self._set_findings(0, self.local.findings())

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
        if not has_state(self._loader()):  # that would change its state, so it waits for the next pass
            self._drain()

    def _drain(self) -> None:
        iterator = self._iterator()
        if not is_persistent(self._loader()) or self.has_finished or iterator._shutdown:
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
        if self._restored_seed is not None:
            iterator._base_seed = self._restored_seed
        self.seed = iterator._base_seed
        self.workers = int(loader.num_workers)
        self._hides_start = False
        if self.workers:
            fetcher = RecordingFetcher()
            fetcher.keeps_state = is_map_style(loader) or is_persistent(loader) or has_state(loader)
            fetcher.reports_end = is_persistent(loader) and not has_state(loader)
            if self.is_claimed and is_persistent(loader):
                self.copied = _digest_copied_state(loading_roots(loader))
            self.latest, self.local = dict(self._restore.states), None
        else:
            fetcher = self.local = copy(self.local) if self.local else RecordingFetcher(self._saved_generators)
            fetcher.report = lambda record: self._accept(record) if self._iterator is reference else None
            fetcher.keeps_state = is_map_style(loader)
            self._begin_pass()
        fetcher.collate_fn, fetcher.restore = iterator._collate_fn, self._restore
        fetcher.pass_length = self._pass_length
        # Workers that keep no state are replayed from a fresh copy of their stream.
        if fetcher.watch is None and self.is_claimed and (fetcher.keeps_state or not self.workers):
            fetcher.watch = LoadingWatch(allows_set_up=is_map_style(loader))

        def next_index() -> Any:
            if self._iterator is reference:
                self._before_index(reference())
            try:
                return kind._next_index(reference())
            except StopIteration:
                if self._iterator is reference:
                    self.end_local_pass()
                raise

        def process_data(*args: Any) -> Any:
            loaded = kind._process_data(reference(), *args)
            if type(loaded) is not Loaded:
                return loaded
            if self._iterator is reference:
                self._accept(loaded.record)
            return loaded.batch if loaded.record.has_batch else kind._next_data(reference())

        def reset(loader: Any, first_iter: bool = False, **kwargs: Any) -> None:
            if self.is_claimed and has_state(loader) and not first_iter and self._iterator is reference:
                self._drain()
            self._begin_pass()
            kind._reset(reference(), loader, first_iter, **kwargs)

        vars(iterator).update(_collate_fn=fetcher, _next_index=next_index, _process_data=process_data, _reset=reset)

    def _begin_pass(self) -> None:
        self.passes += 1
        self.count = 0
        self.recent = {}
        self.start = dict(self.latest)
        self._findings = {}
        self._carried = {path: finding._replace(digest=None) for path, finding in self._lasting.items()}

    def _before_index(self, iterator: Any) -> None:
        if self._is_idle:
            raise StopIteration
        if self._skip:
            self.count, self._skip = self._skip, 0
            with pause_while(working):
                deque(islice(iterator._sampler_iter, self.count), maxlen=0)
            iterator._num_yielded += self.count
            if hasattr(iterator, "_sampler_iter_yielded"):  # part of a StatefulDataLoader's state
                iterator._sampler_iter_yielded += self.count

    def _accept(self, record: Record) -> None:
        workers = self.workers or 1
        if self.count >= self._first_valid:
            self.latest[record.worker] = record.state
        if record.has_batch:
            self.recent[self.count] = record
            self.count += 1
            self.recent.pop(self.count - 2 * workers - MAX_READ_AHEAD - 2, None)
        elif not self.workers:
            self.start = dict(self.latest)
        self.seconds += record.seconds / workers
        self.thread = threading.get_ident()
        if record.findings or self._findings:
            self._set_findings(record.worker, record.findings)
        if record.has_batch and self.batch_listener is not None:
            self.batch_listener(record.worker)

    def _set_findings(self, worker: int, findings: dict[str, Finding]) -> None:
        if not self.workers or is_persistent(self._loader()):
            findings = {path: finding._replace(outlives_pass=True) for path, finding in findings.items()}
        self._findings[worker] = findings
        for path, finding in findings.items():
            if finding.outlives_pass and finding.cause != "set_up":
                self._lasting[path] = finding


def local_paths(saved: Mapping[str, Any] | None) -> list[str]:
    """Return the paths of what `Recorder.load_local` restores."""
    return paths_in(_local_state(saved))


def _local_state(saved: Mapping[str, Any] | None) -> bytes:
    """Return the state in a result of `saved_workers()` if the loader had no workers, or else empty bytes."""
    return saved["states"].get(0, b"") if saved and not saved["count"] else b""


def _digest_copied_state(roots: Mapping[str, object]) -> dict[str, int]:
    """Hash a dataset's nearest numbers, arrays and containers as its persistent workers copy them, by path.

    Those workers miss whatever the script changes for later epochs, but the new ones of a resume see it.
    """
    generators = [slot.value for slot in find_slots(roots).values() if is_generator(slot.value)]  # they are saved
    variables = Inventory(roots, generators, lists_data=False).own_variables
    settings = (variable for variable in variables if not variable.is_shared and _is_setting(variable.read()))
    digests = {
        variable.path: try_digest(variable, _MAX_COPIED_VALUES, _MAX_COPIED_BYTES, generators)
        for variable in islice(settings, _MAX_COPIED_VARIABLES)
    }
    return {path: digest for path, digest in digests.items() if digest is not None}


def _is_setting(value: Any) -> bool:
    """Leave out text, which is often the path of a temporary directory."""
    if type(value) in (list, tuple):
        return not (value and has_type(value[0], (str, PurePath)))
    return type(value) in (*NUMBERS, dict) or has_type(value, kinds.ARRAYS)


def _lasting_findings_of(dataset: object) -> dict[str, Finding]:
    if id(dataset) not in _lasting_findings:
        try:
            weakref.finalize(dataset, _lasting_findings.pop, id(dataset))
        except TypeError:  # a list, for example
            return {}
    return _lasting_findings.setdefault(id(dataset), {})


def recorder_of(loader: Any) -> Recorder:
    """Return the recorder of a DataLoader. It sees the iterators that are created inside `recording()`."""
    if id(loader) not in _recorders:
        _recorders[id(loader)] = Recorder(loader)
        weakref.finalize(loader, _recorders.pop, id(loader))
    return _recorders[id(loader)]


def tracked_dataset_generators() -> list[object]:
    """Return the generators of the datasets that this process reads for a tracked position."""
    fetchers = [recorder.local for recorder in list(_recorders.values()) if recorder.is_claimed]
    return [generator for fetcher in fetchers if fetcher is not None for generator in fetcher.generators()]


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
        with _rng.preserved(generators_of(loader)) if recorder and recorder._hides_start else nullcontext():
            original(iterator, loader, *args, **kwargs)
        if recorder and (recorder._follows_new_iterators or is_kept) and _is_supported(iterator, loader):
            recorder._instrument(iterator)

    return patch_attribute(_BaseDataLoaderIter, "__init__", __init__)


def _is_supported(iterator: Any, loader: Any) -> bool:
    """Return False for iterators that other libraries implement, and for workers that are threads."""
    if package_of(type(iterator)) not in ("torch", "torchdata", "litdata"):
        return False
    if type(iterator._collate_fn) is RecordingFetcher:
        return False
    if not loader.num_workers:
        return True
    return "MultiProcessing" in type(iterator).__name__ and hasattr(iterator, "_process_data")
