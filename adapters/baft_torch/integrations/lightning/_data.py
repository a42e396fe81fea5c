"""Track and restore the position of Lightning's loaders without changing the order in which they use the RNGs.

Each training loader is tracked separately, because a `CombinedLoader` restarts short loaders within an epoch.

Lightning fetches a stream's first batch before `on_train_epoch_start`, and a resume cannot repeat that order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from math import ceil, inf
from typing import Any

from baft_client.adapter._private_names import SEVERAL_LOADERS
from baft_client.adapter.release_checks import check_features
from baft_torch._data.job import DataJob
from baft_torch._data.length import length_of
from baft_torch._data.libraries import is_elastic, library_of
from baft_torch._data.loader import (
    generators_of,
    has_running_workers,
    has_state,
    is_map_style,
    watch_loader,
    workers_of,
)
from baft_torch._data.loader_pass import LoaderPass
from baft_torch._data.other_loaders import keep_workers, restart_workers
from baft_torch._data.position import Position
from baft_torch._data.recorder import recording
from baft_torch._data.replay import END
from baft_torch._data.resume import resume_between_passes, resume_pass
from baft_torch._observe.waits import WaitTracker
from baft_torch._state import rng as _rng
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations.lightning._support import Warn

__all__ = ["TrainingData"]

_PASS_KEYS = {
    "index": "index",
    "iter_rng": "iter_rng",
    "fetch_rng": "first_fetch_rng",
    "first_batch": "first_batch",
    "workers_running": "workers_running",
    "loader": "loader",
    "probes": "probes",
    "seek": "seek",
}
"""The fields of `Position` by their names in a checkpoint."""


class TrackedLoader:
    """Presents a `LoaderPass` to Lightning as a loader."""

    def __init__(self, loader: Any, warn: Warn, *, is_restoring: bool) -> None:
        self.loader = loader
        is_local_stream = not (is_map_style(loader) or workers_of(loader) or has_state(loader))
        self._defers_iterator = is_restoring and (is_local_stream or not library_of(loader).allows_retries)
        """Lightning creates an iterator that a restore discards. A stream may count it, or wait for its workers."""
        self._must_open = False
        self.tracker = LoaderPass(loader, warn)
        dataset = getattr(loader, "dataset", None)
        self._dataset = (
            dataset if has_state(loader) and not self.tracker.loads_position and has_state(dataset) else None
        )
        """A dataset whose state is part of the loader's. A replay has to begin from it."""
        self._iter_dataset: object = None
        self._exhausted = self._keep_iterator = False

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> TrackedLoader:
        if not self._keep_iterator:
            self.tracker.begin()
            self._exhausted, self._iter_dataset = False, self.tracker.read_state(self._dataset)
            self._must_open, self._defers_iterator = self._defers_iterator, False
            if not self._must_open:
                self.tracker.open()
        self._keep_iterator = False
        return self

    def __next__(self) -> Any:
        if self._must_open and self.tracker.iterator is None:
            self.tracker.open()
        self._must_open = False
        if self.tracker.iterator is None or (batch := self.tracker.fetch()) is END:
            self._exhausted = True
            raise StopIteration
        return batch

    def state(self) -> dict[str, Any]:
        """Return the position after the batches fetched so far."""
        position = self.tracker.position
        return {key: getattr(position, name) for key, name in _PASS_KEYS.items()} | {
            "probes": dict(position.probes),
            "seek": self.tracker.saved_seek(),
            "exhausted": self._exhausted,
            "loader": self.tracker.read_state(self.loader if self.tracker.loads_position else None),
            "iter_dataset": self._iter_dataset,
            "dataset": self.tracker.read_state(self._dataset),
        }

    def restore_pass(self, saved: Mapping[str, Any], final_rng: Mapping[str, Any], epoch: int) -> None:
        """Make the next `iter()` continue the saved pass. `final_rng` is the RNG state at the saved position."""
        self._drop_loaded_state()
        self._exhausted, self._iter_dataset = saved["exhausted"], saved.get("iter_dataset")

        def prepare() -> None:
            self._load_dataset(self._iter_dataset)
            self.tracker.set_rng(saved["iter_rng"])

        position = Position(**{name: saved[key] for key, name in _PASS_KEYS.items() if key in saved})
        resume_pass(self.tracker, position, final_rng, prepare, epoch=epoch)
        self._keep_iterator = True

    def restore_between_passes(self, saved: Mapping[str, Any]) -> None:
        """Restore the state that the loader carries from the saved pass into the next one."""
        self._drop_loaded_state()
        state = saved["loader"] if self.tracker.can_load(saved["loader"]) else None
        exhausted = saved["exhausted"] or saved["index"] == length_of(self.loader)
        resume_between_passes(self.tracker, saved.get("seek", {}), self.loader, state, exhausted=exhausted)
        self._load_dataset(saved.get("dataset"))

    def _load_dataset(self, state: object) -> None:
        if self._dataset is None:
            return
        if state is None:
            self.tracker.replay.inexact(f"the checkpoint lacks the state of {type(self._dataset).__name__}")
        else:
            self._dataset.load_state_dict(deepcopy(state))

    def _drop_loaded_state(self) -> None:
        if getattr(self.loader, "next_iter_state", None) is not None:
            self.loader.next_iter_state = None  # loaded by a DataModule or from ckpt_path


class TrainingData:
    """The training and validation loaders of one `fit()`, and the RNGs that they share with the model."""

    def __init__(self, trainer: Any, hooks: MethodHooks, warn: Warn) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._val_loop = trainer.fit_loop.epoch_loop.val_loop
        self._warn = warn
        self._extra_generators: dict[str, Any] = {}
        """The generators in `extra`. The dataset may draw from them, so a replay must not leave them advanced."""
        self._job = DataJob()
        self._loaders: list[TrackedLoader] = []
        self._created: dict[str, Any] | None = None
        """The epoch and RNG state with which `train_dataloader()` was called."""
        self._before_prefetch: dict[str, Any] | None = None
        """The position before the latest fetch. Lightning reads one batch ahead if the length is unknown."""
        self._cycled: list[bool] | None = None
        """Which loaders `max_size_cycle` had restarted in the saved epoch. The next iterator takes this over."""
        self._is_restoring = False
        self._skips_prefetch = False
        """Keeps Lightning from loading a batch that a restore discards, which could change the dataset's state."""
        self._waits: WaitTracker | None = None
        self._tracking = hooks.enter_context(ExitStack())
        self._watching = hooks.enter_context(ExitStack())
        hooks.enter_context(recording())  # the sanity check starts validation workers before the job attaches
        hooks.wrap(self._loop, "setup_data", self._setup_data)
        # setup_data() calls this between creating the loaders and creating their first iterator.
        hooks.wrap(self._loop, "_load_combined_loader_states", self._before_first_iter)

    @contextmanager
    def watched(self, waits: WaitTracker) -> Iterator[None]:
        """Copy snapshots while training waits for the loaders' workers."""
        self._waits = waits
        self._watch()
        try:
            yield
        finally:
            self._waits = None
            self._watch()

    def join(self, job: DataJob, generators: dict[str, Any]) -> None:
        """Make the loaders the job's, and rewind the generators in `extra` with each pass."""
        self._job, self._extra_generators = job, generators
        for index, tracked in enumerate(self._loaders):
            tracked.tracker.join(job, index, self._created["rng"] if self._created else None)
            tracked.tracker.extra_generators = generators
            tracked.tracker.find_generators()

    def ensure_tracked(self) -> None:
        """Track loaders that were created before the callback's `setup`. This restarts their first pass."""
        if self._loop._combined_loader is not None and not self._loaders:
            self._track()
            with _rng.preserved(self._generators()):
                iter(self._loop._data_fetcher)

    def state(self) -> dict[str, Any]:
        """Return the position of the next batch to train, and the RNG state."""
        fetcher, val_loop = self._loop._data_fetcher, self._val_loop
        prefetched = self._before_prefetch if fetcher.batches else None
        return {
            "created": self._created,
            "length": self._loop.max_batches,
            "fetched": fetcher.fetched,
            "position": prefetched or self._position(),
            "val_workers_running": [has_running_workers(each) for each in self._val_loaders()],
            "val_reload_epoch": val_loop._last_val_dl_reload_epoch,
            "rng": _rng.capture(self._generators()),
        }

    def end_step(self) -> None:
        """Have the next snapshot include the validation loaders' persistent workers."""
        for each in self._val_loaders():
            keep_workers(each)

    def end_epoch(self) -> None:
        """Record what the next passes begin from. Lightning does not read a loader to its end."""
        for index, each in enumerate(self._loaders):
            seek = each.tracker.position.seek = each.tracker.between_passes()
            if self._before_prefetch is not None:
                self._before_prefetch["loaders"][index] = {**self._before_prefetch["loaders"][index], "seek": seek}

    def check_savable(self) -> None:
        """Warn about loaders whose state cannot be saved."""
        with _rng.preserved(self._generators()):
            for each in self._loaders:
                each.state()

    def create_loaders(self, saved: Mapping[str, Any] | None) -> bool:
        """Create the training loaders as the saved run did. Return True if the saved position applies to them."""
        loop, progress = self._loop, self._loop.epoch_progress.current
        if self._trainer.reload_dataloaders_every_n_epochs:
            loop._combined_loader = None
        epochs = progress.processed, progress.completed
        if saved is not None and saved["created"] is not None:
            progress.processed = progress.completed = saved["created"]["epoch"]
            _rng.restore(saved["created"]["rng"], {})
        self._is_restoring = True
        self._skips_prefetch = saved is not None
        loop.setup_data()
        self._is_restoring = self._skips_prefetch = False
        progress.processed, progress.completed = epochs
        self.ensure_tracked()
        if saved is None:
            return False
        if (saved["length"], len(saved["position"]["loaders"])) != (loop.max_batches, len(self._loaders)):
            if loop._data_fetcher is not None and loop._data_fetcher.length is None:
                iter(loop._data_fetcher)  # its first pass has ended without a batch
            return False
        loop._last_train_dl_reload_epoch = self._trainer.current_epoch  # no reload until restore()
        return True

    def rescale(self, saved: Mapping[str, Any]) -> dict[str, Any] | None:
        """Adapt the result of `state()` to other ranks or another batch size, if the loader's own state allows that."""
        loader, *others = saved["position"]["loaders"]
        old_length, length = saved["length"], self._loop.max_batches
        if others or len(self._loaders) != 1 or inf in (old_length, length):
            return None
        if not (is_elastic(loader["loader"]) and self._loaders[0].tracker.loads_position):
            return None
        # Round up: Lightning omits the work at an epoch's end if the loader runs out before its count does.
        fetched = min(ceil(saved["fetched"] * length / old_length), length - 1)
        rng = _rng.capture({})
        loader = {"index": fetched, "iter_rng": rng, "loader": loader["loader"], "exhausted": loader["exhausted"]}
        position = {"loaders": [loader], "cycled": [], "rng": rng}
        self._loop._last_train_dl_reload_epoch = self._trainer.current_epoch
        return {"created": None, "fetched": fetched, "position": position, "val_workers_running": [], "rng": rng}

    def restore(self, saved: Mapping[str, Any], *, mid_epoch: bool) -> None:
        """Move the loaders to the saved position and restore the RNGs."""
        if saved["created"] is not None:
            self._loop._last_train_dl_reload_epoch = saved["created"]["epoch"]
        self._restore_validation(saved)
        position = saved["position"]
        if mid_epoch:
            # After `reset()`, Lightning's teardown would replace the error with one of its own.
            for tracked, state in zip(self._loaders, position["loaders"], strict=True):
                tracked.tracker.compare_split(state.get("seek", {}))
            combined, fetcher = self._loop._combined_loader, self._loop._data_fetcher
            combined.reset()  # stops persistent workers, which have the wrong seed
            for tracked, state in zip(self._loaders, position["loaders"], strict=True):
                tracked.restore_pass(state, position["rng"], self._trainer.current_epoch)
            _rng.restore(position["rng"], self._generators())
            self._cycled = position["cycled"]
            iter(fetcher)
            fetcher.fetched = saved["fetched"]
        else:
            for tracked, state in zip(self._loaders, position["loaders"], strict=True):
                tracked.restore_between_passes(state)
        self.restore_rng(saved)

    def restore_rng(self, saved: Mapping[str, Any]) -> None:
        """Restore the global RNGs and the loaders' generators. `resume()` has already reported missing devices."""
        _rng.restore(saved["rng"], self._generators())

    def _restore_validation(self, saved: Mapping[str, Any]) -> None:
        """Create the validation loaders and their persistent workers now, if the saved run had. Both use the RNG."""
        if not saved["val_workers_running"] or not self._trainer.enable_validation:
            return
        self._trainer.validating = True
        self._val_loop.setup_data()
        self._trainer.training = True
        self._val_loop._last_val_dl_reload_epoch = saved["val_reload_epoch"]
        for loader, running in zip(self._val_loaders(), saved["val_workers_running"], strict=False):
            if running:
                restart_workers(loader)

    def _val_loaders(self) -> list[Any]:
        combined = self._val_loop._combined_loader
        return [] if combined is None else list(combined.flattened)

    def _generators(self) -> dict[str, Any]:
        groups = {f"train{i}": each.tracker.generators for i, each in enumerate(self._loaders)}
        groups.update({f"val{i}": generators_of(each) for i, each in enumerate(self._val_loaders())})
        found = {
            f"{prefix}.{name}": each
            for prefix, group in groups.items()
            for name, each in group.items()
            if name not in self._extra_generators
        }
        return found | self._extra_generators

    def _position(self) -> dict[str, Any]:
        return {
            "loaders": [each.state() for each in self._loaders],
            "cycled": list(getattr(self._loop._combined_loader._iterator, "_consumed", ())),
            "rng": _rng.capture(self._generators()),
        }

    def _setup_data(self, setup_data: Callable[[], None]) -> None:
        if self._loop._combined_loader is None or self._loop._should_reload_train_dl:
            self._created = {"epoch": self._trainer.current_epoch, "rng": _rng.capture({})}
        setup_data()

    def _before_first_iter(self, load_states: Callable[[], None]) -> None:
        load_states()
        self._track()

    def _track(self) -> None:
        """Make the CombinedLoader iterate over tracked loaders. All other code still sees the user's own loaders."""
        self._tracking.close()
        combined, data = self._loop._combined_loader, self
        if len(combined.flattened) > 1:
            check_features(SEVERAL_LOADERS)
        base: Any = type(combined)
        self._loaders = [
            TrackedLoader(loader, self._warn, is_restoring=self._is_restoring) for loader in combined.flattened
        ]
        self.join(self._job, self._extra_generators)

        class TrackedCombinedLoader(base):  # type: ignore[misc]
            def __iter__(self) -> Any:
                loaders = combined._flattened
                combined._flattened = data._loaders
                try:
                    super().__iter__()
                finally:
                    combined._flattened = loaders
                if data._cycled:
                    self._iterator._consumed = list(data._cycled)
                data._cycled = None
                return self

            def __next__(self) -> Any:
                if data._skips_prefetch:
                    raise StopIteration
                if data._loop._data_fetcher.length is None:
                    data._before_prefetch = data._position()
                return super().__next__()

        combined.__class__ = TrackedCombinedLoader
        self._tracking.callback(self._untrack, combined, base)
        self._watch()

    def _untrack(self, combined: Any, base: type) -> None:
        combined.__class__ = base
        for each in self._loaders:
            each.tracker.close()
        self._loaders, self._before_prefetch = [], None

    def _watch(self) -> None:
        self._watching.close()
        if self._waits is not None:
            for each in self._loaders:
                self._watching.callback(watch_loader(each.loader, self._waits))
