"""Save and restore the position of `attach(dataloader=)`, and restore the RNGs at the right point relative to it.

`iter(loader)` draws from the default generator: a seed for the workers, and for some samplers a seed of their own. The
first run did this long before the checkpoint, but a resumed run does it again. The RNGs are therefore restored after
the iterator is created and before it fetches a batch, so that random augmentations see the same numbers as in an
uninterrupted run.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, RandomSampler, SubsetRandomSampler

from baft_client.policy import Finding
from baft_client.process._data_restore import restoring_data
from baft_torch._data.length import length_of
from baft_torch._data.libraries import library_of
from baft_torch._data.loader import (
    USE_BATCHES,
    base_loader,
    has_initial_iterator,
    is_map_style,
    stream_is_stateless,
    unsaved_sampler,
)
from baft_torch._data.loader_pass import LoaderPass
from baft_torch._data.lost_state import report_copied, report_omitted, report_unrestored
from baft_torch._data.position import Probes
from baft_torch._data.replay import END
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree, to_tree
from baft_torch._util.patching import override_method
from baftd.errors import UsageError

__all__ = ["LoaderState"]


class LoaderState:
    """Saves and loads the position of one loader: anything with state_dict() and load_state_dict()."""

    def __init__(self, loader: Any, warn: Callable[[str, str], None]) -> None:
        """Wrap the loader. Raise UsageError if it cannot save and load its position."""
        self._loader = loader
        self._undo_iter_hook: Callable[[], None] | None = None
        self._base = base_loader(loader)
        self._yielded = 0
        self._saved_workers: Mapping[str, Any] | None = None
        self._probes: Probes = {}
        self._probed_iterator: Callable[[], Any] = lambda: None
        self._resumed_iterator: Callable[[], Any] = lambda: None
        self._batches_per_step = 1
        self.skip_empty_pass: Callable[[], bool] | None = None
        """Decides whether to start the next epoch if the first pass after a resume would be empty."""
        missing = [name for name in ("state_dict", "load_state_dict") if not callable(getattr(self._base, name, None))]
        if missing:
            raise UsageError(
                f"dataloader is a {type(loader).__name__} without {' and '.join(missing)}: its position in the data "
                "cannot be saved.",
                hint=f"{USE_BATCHES} and leave dataloader= out.",
            )
        self._pass = LoaderPass(loader, warn)
        """The script fetches the batches, so this only follows the generators and the workers."""
        self._own_state = self._pass.own_state

    def close(self) -> None:
        """Remove all hooks from the loader."""
        self.remove_iter_hook()
        self.skip_empty_pass = None
        self._pass.close()

    def flaws(self, *, started_early: bool) -> Iterator[Finding]:
        """Yield the reasons why a restart may not continue this loader. Call this after its first batch."""
        loader = self._loader
        flaw = partial(Finding, "loader_not_saved", "dataloader", remedy=f"{USE_BATCHES} instead")
        if started_early:
            yield flaw("the data loader was iterated before resume(), which makes a restart fail")
        if (sampler := unsaved_sampler(loader)) is not None:
            # The script may seed a sampler's own generator for each epoch.
            is_shuffled = type(sampler) in (RandomSampler, SubsetRandomSampler) and sampler.generator is None
            yield flaw(
                f"the data loader's {type(sampler).__name__} has no state_dict(). If its order is random, a restart "
                "repeats some samples and skips others",
                is_evidence=is_shuffled and not getattr(sampler, "replacement", False),
            )
        elif self._has_stateless_stream():
            problem = "the data loader's IterableDataset has no state_dict(), so a restart may repeat or skip samples"
            yield flaw(problem, is_evidence=False)
        elif self._base is not loader:
            yield flaw(
                "Accelerate's data loader reads ahead, so random transforms differ after a restart, and a loop that "
                "saves its own epoch repeats that epoch when resumed at its last batch",
                is_evidence=False,
            )

    def _has_stateless_stream(self) -> bool:
        iterator = getattr(self._loader, "_iterator", None)
        if iterator is None or not hasattr(self._loader, "next_iter_state"):
            return False
        return stream_is_stateless(self._loader, iterator.state_dict())

    def workers(self) -> Mapping[str, Any] | None:
        """Return the workers' states and the verdict, which differ between ranks even if their positions are equal."""
        recorder = self._pass.recorder
        if recorder is None or self._undo_iter_hook is not None:
            return self._saved_workers
        verdict = self._pass.verdict()
        if any(verdict.findings.values()):
            return {**recorder.saved_workers(), "verdict": verdict.to_state()}
        return recorder.saved_workers() if any(recorder.latest.values()) else None

    def generators(self) -> dict[str, torch.Generator]:
        """Return the generators of the loader and its sampler, which are saved with the RNG state."""
        return self._pass.generators

    def state(self) -> dict[str, object]:
        """Return the loader's position, counting only the batches that it has yielded."""
        if _has_no_iterator(self._loader):
            # state_dict() would create the iterator, which draws random numbers that training would not draw.
            state = getattr(self._loader, "next_iter_state", None)
            return {"iterated": False, "position": None if state is None else to_tree(state, "dataloader")}
        saved = {"iterated": True, "position": to_tree(self._loader.state_dict(), "dataloader")}
        if self._probes:
            saved["probes"] = dict(self._probes)
        if self._batches_per_step > 1:
            saved["batches_per_step"] = self._batches_per_step
        if self._base is not self._loader:  # Accelerate passes its own epoch count to set_epoch()
            last_batch = self._loader.end_of_dataloader and self._loader.gradient_state.in_dataloader
            saved["iteration"] = self._loader.iteration + last_batch
        return saved

    def step(self) -> None:
        """Record a step boundary."""
        self.remove_iter_hook()
        yielded = self._count_yielded()
        self._batches_per_step = max(self._batches_per_step, yielded - self._yielded)
        if yielded < self._yielded:  # a new pass
            self._probes.clear()
        self._yielded = yielded
        self._probe_stream()

    def _count_yielded(self) -> int:
        return getattr(getattr(self._base, "_iterator", None), "_num_yielded", 0)

    @property
    def has_fetched(self) -> bool:
        """Return True if the loader is known to have yielded a batch since the last step."""
        return self._count_yielded() not in (0, self._yielded)

    def _probe_stream(self) -> None:
        """Record fetches from a StatefulDataLoader's stream, which show at a resume whether its state is complete."""
        loader = self._loader
        if loader is not self._base or not hasattr(loader, "next_iter_state") or is_map_style(loader):
            return
        iterator = loader._iterator
        if iterator is None or iterator is self._probed_iterator():
            return
        # Use weak references: an iterator stops its workers only when its last reference is dropped.
        owner, reference = weakref.ref(self), weakref.ref(iterator)
        if iterator is not self._resumed_iterator():
            self._probes.clear()
        self._probed_iterator = reference
        fetch = vars(iterator).get("_next_data") or partial(type(iterator)._next_data, weakref.proxy(iterator))

        def next_data() -> Any:
            state, current = owner(), reference()
            if state is None or current is None or state._loader._iterator is not current:
                return fetch()
            one_batch = map(lambda _: fetch(), range(1))  # noqa: C417  a generator cannot pass on StopIteration
            if (batch := state._own_state.fetch(one_batch, current._num_yielded, state._probes, {})) is END:
                raise StopIteration
            return batch

        if not stream_is_stateless(loader, iterator.state_dict()):
            iterator._next_data = next_data

    @property
    def started(self) -> bool:
        """Return True if the script has created an iterator. One created only by `state_dict()` does not count."""
        return getattr(self._loader, "_iterator", None) is not None and not has_initial_iterator(self._loader)

    def steps_per_epoch(self) -> set[int]:
        """Return the possible numbers of steps per epoch: a last, partial accumulation may or may not be a step."""
        length = length_of(self._loader) or 0
        return {length // self._batches_per_step, -(-length // self._batches_per_step)}

    def at_last_batch(self, step: int) -> bool:
        """Return True if the position loaded for `step` is after an epoch's last batch, or leaves only `leftover`."""
        length = length_of(self._loader)
        if not length or self._base is not self._loader:
            return False
        if not isinstance(self._loader, DataLoader):
            return step % length == 0
        state = getattr(self._loader, "next_iter_state", None) or {}
        return self._yielded + self.leftover() == length and not state.get("_iterator_finished")

    def leftover(self) -> int:
        """Return how many batches the loaded pass has left, if they are too few for a step. A loop may drop those."""
        remaining = (length_of(self._loader) or 0) - self._yielded
        return remaining if self._yielded and 0 < remaining < self._batches_per_step else 0

    def load(
        self, saved: Mapping[str, Any], restore_rng: Callable[[], None], workers: Mapping[str, Any] | None = None
    ) -> None:
        """Restore the position, and the result of `workers()`.

        `restore_rng` is called now. If the loader had an iterator when it was saved, it is called again after the next
        iterator is created.

        Raises:
            UsageError: The loader already has an iterator, which would ignore the restored position.
        """
        if self.started:
            raise UsageError(
                "the data loader was iterated before resume(), so its position cannot be restored.",
                hint="Call iter(dataloader) after ckpt.resume().",
            )
        continues_pass = saved["position"] is None or library_of(self._loader).load(from_tree(saved["position"]))
        self._yielded = _batches_yielded(getattr(self._base, "next_iter_state", None) or {})
        self._probes, self._saved_workers = dict(saved.get("probes", {})), workers
        self._batches_per_step = saved.get("batches_per_step", 1)
        if "iteration" in saved:
            self._loader.iteration = saved["iteration"]
        restore_rng()
        if saved["iterated"] and continues_pass:
            self._install_iter_hook(restore_rng)

    def remove_iter_hook(self) -> None:
        """Stop restoring the RNGs on `iter()`. Once training has begun, new iterators are part of the run."""
        if self._undo_iter_hook is not None:
            self._undo_iter_hook()
            self._undo_iter_hook = None

    def _check_state(self) -> None:
        """Report a loaded state that fails its probe. Call this after the script has set the epoch."""
        state = getattr(self._loader, "next_iter_state", None)
        if self._probes and state and not state.get("_iterator_finished") and self.skip_empty_pass is None:
            with _rng.preserved(self.generators()):
                if self._own_state.fails_probe(self._probes, None):
                    self._own_state.report_incomplete(f"{USE_BATCHES}, which replays such a loader")
            self._loader._iterator, self._loader.next_iter_state = None, state

    def _restore_workers(self, *, has_ended: bool) -> None:
        """Give the next iterator the saved generators and counters, and report it if that is not possible."""
        loader, saved = self._base, self._saved_workers
        # Without workers, the script may already have reseeded the dataset for the next epoch.
        if loader is not self._loader or (has_ended and not loader.num_workers):
            self._own_state.restore_workers(None)
            report_unrestored(self._pass, saved)
            return
        is_restored = self._own_state.restore_workers(saved)
        has_batches_left = not has_ended and self._yielded != length_of(loader)
        workers_continue = loader.num_workers and (loader.persistent_workers or has_batches_left)
        if not has_ended and self._own_state.is_before_probe(self._yielded):
            self._pass.replay.unverified(
                f"the pass had only just begun, so the stream's state_dict() is untested. {USE_BATCHES} instead"
            )
        elif saved and workers_continue and not is_restored and hasattr(loader, "next_iter_state"):
            self._pass.replay.report_worker_rng()

    def _install_iter_hook(self, restore_rng: Callable[[], None]) -> None:
        loader = self._base
        if isinstance(loader, DataLoader):
            # `DataLoader.__iter__` calls self._get_iterator(). StatefulDataLoader calls it twice if the saved epoch had
            # ended. The RNGs must be restored between the two calls to match the original run.
            original_get_iterator = loader._get_iterator

            def get_iterator() -> Any:
                self.remove_iter_hook()
                skips = self.skip_empty_pass is not None and self.skip_empty_pass()
                ended = skips or (getattr(loader, "next_iter_state", None) or {}).get("_iterator_finished")
                with restoring_data():
                    report_omitted(self._pass, self._saved_workers or {}, has_ended=bool(ended))
                    self._check_state()
                    self._restore_workers(has_ended=bool(ended))
                    iterator = original_get_iterator()
                    self._own_state.restore_workers(None)
                report_copied(self._pass, self._saved_workers)
                _correct_count(iterator, self._yielded)
                self._resumed_iterator = weakref.ref(iterator)
                for _ in range(self.leftover() if skips else 0):
                    next(iterator)
                restore_rng()
                if skips:
                    next(iterator, None)  # StatefulDataLoader.__iter__ replaces a finished iterator
                return iterator

            self._undo_iter_hook = override_method(loader, "_get_iterator", get_iterator)
            return
        loader_type = type(loader)
        original_iter = getattr(loader_type, "__iter__", None)
        if original_iter is None:  # never iterated
            return

        def iterate(instance: Any) -> Any:
            if instance is not loader:
                return original_iter(instance)
            self.remove_iter_hook()
            iterator = original_iter(instance)
            restore_rng()
            if self.skip_empty_pass is not None and self.skip_empty_pass():
                return _first_nonempty_pass(iterator, loader)
            return iterator

        defines_iter = "__iter__" in loader_type.__dict__

        def disarm() -> None:
            if defines_iter:
                loader_type.__iter__ = original_iter
            else:
                del loader_type.__iter__

        try:
            loader_type.__iter__ = iterate
        except (AttributeError, TypeError):  # a type that cannot be patched
            return
        self._undo_iter_hook = disarm


def _batches_yielded(state: Mapping[str, Any]) -> int:
    """Read the position within the epoch from the state of a StatefulDataLoader."""
    if "_snapshot" in state:
        return int(state["_snapshot"]["_snapshot_step"] + state["_steps_since_snapshot"])
    return int(state.get("_num_yielded", 0))


def _correct_count(iterator: Any, yielded: int) -> None:
    """torchdata counts twice what it reads of a stateless stream. The next resume would skip that."""
    if getattr(iterator, "_num_yielded", None) == 2 * yielded:
        iterator._num_yielded = yielded
        if snapshot := getattr(iterator, "_snapshot", None):  # with workers
            snapshot["_snapshot_step"] = max(snapshot["_snapshot_step"] - yielded, 0)


def _first_nonempty_pass(iterator: Iterator[Any], loader: Any) -> Iterator[Any]:
    end, empty = object(), True
    while (batch := next(iterator, end)) is not end:
        empty = False
        yield batch
    if empty:
        yield from loader


def _has_no_iterator(loader: Any) -> bool:
    """Return True for a StatefulDataLoader that has not created an iterator yet."""
    return hasattr(loader, "next_iter_state") and getattr(loader, "_iterator", 0) is None
