"""Save and restore a data loader's position, and restore the RNGs at the right point relative to it.

`iter(loader)` draws from the default generator: a seed for the workers, and for some samplers a seed of their own. The
first run did this long before the checkpoint, but a resumed run does it again. The RNGs are therefore restored after
the iterator is created and before it fetches a batch, so that random augmentations see the same numbers as in an
uninterrupted run.

Waiting for the loader's workers opens a copy window. Without workers the training thread loads the batch itself, so no
window opens.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import (
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from baft_torch._state.aux_state import from_tree, to_tree, walk_values
from baft_torch._util.patching import override_method
from baftd.errors import UsageError
from baftd.pipeline.events import EventKind

if TYPE_CHECKING:
    from baft_torch._observe.waits import WaitTracker

__all__ = [
    "USE_BATCHES", "LoaderState", "base_loader", "components", "drop_initial_iterator", "generators_of",
    "has_initial_iterator", "has_running_workers", "has_state", "inner_loader", "is_data_source", "is_map_style",
    "is_persistent", "length_of", "prepared_loader", "set_epoch", "stream_is_stateless", "unsaved_sampler",
    "watch_loader", "workers_of",
]  # fmt: skip

USE_BATCHES = "Iterate with `for batch in ckpt.batches(loader, epochs)`"
_STREAM_KEYS = (".dataset_state", ".dataset_iter_state")


class LoaderState:
    """Saves and loads the position of one loader: anything with state_dict() and load_state_dict()."""

    def __init__(self, loader: Any) -> None:
        """Wrap the loader. Raise UsageError if it cannot save and load its position."""
        self._loader = loader
        self._undo_iter_hook: Callable[[], None] | None = None
        self._base = base_loader(loader)
        self._yielded = 0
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

    def generators(self) -> dict[str, torch.Generator]:
        """Return the generators of the loader and its sampler, which are saved with the RNG state."""
        return generators_of(self._loader)

    def state(self) -> dict[str, object]:
        """Return the loader's position, counting only the batches that it has yielded."""
        if _has_no_iterator(self._loader):
            # state_dict() would create the iterator, which draws random numbers that training would not draw.
            state = getattr(self._loader, "next_iter_state", None)
            return {"iterated": False, "position": None if state is None else to_tree(state, "dataloader")}
        saved = {"iterated": True, "position": to_tree(self._loader.state_dict(), "dataloader")}
        if self._batches_per_step > 1:
            saved["batches_per_step"] = self._batches_per_step
        if self._base is not self._loader:  # Accelerate passes its own epoch count to set_epoch()
            last_batch = self._loader.end_of_dataloader and self._loader.gradient_state.in_dataloader
            saved["iteration"] = self._loader.iteration + last_batch
        return saved

    def step(self) -> None:
        """Record a step boundary."""
        self.remove_iter_hook()
        yielded = getattr(getattr(self._base, "_iterator", None), "_num_yielded", 0)
        self._batches_per_step = max(self._batches_per_step, yielded - self._yielded)
        self._yielded = yielded

    @property
    def started(self) -> bool:
        """Return True if the script has created an iterator. One created only by `state_dict()` does not count."""
        return getattr(self._loader, "_iterator", None) is not None and not has_initial_iterator(self._loader)

    def steps_per_epoch(self) -> set[int]:
        """Return the possible numbers of steps per epoch: a last, partial accumulation may or may not be a step."""
        length = length_of(self._loader) or 0
        return {length // self._batches_per_step, -(-length // self._batches_per_step)}

    def at_last_batch(self, step: int) -> bool:
        """Return True if the position loaded for `step` is right after an epoch's last batch."""
        length = length_of(self._loader)
        if not length or self._base is not self._loader:
            return False
        if not isinstance(self._loader, DataLoader):
            return step % length == 0
        state = getattr(self._loader, "next_iter_state", None) or {}
        return self._yielded == length and not state.get("_iterator_finished")

    def load(self, saved: Mapping[str, Any], restore_rng: Callable[[], None]) -> None:
        """Restore the position.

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
        if saved["position"] is not None:
            self._loader.load_state_dict(from_tree(saved["position"]))
        self._yielded = _batches_yielded(getattr(self._base, "next_iter_state", None) or {})
        self._batches_per_step = saved.get("batches_per_step", 1)
        if "iteration" in saved:
            self._loader.iteration = saved["iteration"]
        restore_rng()
        if saved["iterated"]:
            self._install_iter_hook(restore_rng)

    def remove_iter_hook(self) -> None:
        """Stop restoring the RNGs on `iter()`. Once training has begun, new iterators are part of the run."""
        if self._undo_iter_hook is not None:
            self._undo_iter_hook()
            self._undo_iter_hook = None

    def _install_iter_hook(self, restore_rng: Callable[[], None]) -> None:
        loader = self._base
        if isinstance(loader, DataLoader):
            # `DataLoader.__iter__` calls self._get_iterator(). StatefulDataLoader calls it twice if the saved epoch had
            # ended. The RNGs must be restored between the two calls to match the original run.
            original_get_iterator = loader._get_iterator

            def get_iterator() -> Any:
                self.remove_iter_hook()
                iterator = original_get_iterator()
                restore_rng()
                if self.skip_empty_pass is not None and self.skip_empty_pass():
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


def base_loader(loader: Any) -> Any:
    """Return the DataLoader inside one of Accelerate's loaders, or else `loader` itself."""
    return loader.base_dataloader if hasattr(loader, "end_of_dataloader") else loader


def inner_loader(loader: Any) -> Any:
    """Return the DataLoader inside wrappers such as Accelerate's, Fabric's or a prefetcher, or else `loader` itself."""
    if issubclass(type(loader), DataLoader):
        return loader
    found = {id(each): each for each in getattr(loader, "__dict__", {}).values() if isinstance(each, DataLoader)}
    return inner_loader(*found.values()) if len(found) == 1 else loader


def prepared_loader(loader: Any) -> Any:
    """Return the Accelerate loader that `loader` is or that a progress bar wraps, or None."""
    inner = getattr(loader, "__dict__", {}).get("iterable", loader)
    return inner if base_loader(inner) is not inner else None


def has_initial_iterator(loader: Any) -> bool:
    """Return True if a StatefulDataLoader's next pass reuses the iterator that `state_dict()` created."""
    return bool(getattr(loader, "_initial_iter_for_state_dict", False))


def drop_initial_iterator(loader: Any) -> None:
    """Make a StatefulDataLoader create a new iterator for its next pass."""
    if has_initial_iterator(loader):
        loader.load_state_dict({})


def workers_of(loader: Any) -> int:
    """Return the number of worker processes."""
    return int(getattr(inner_loader(loader), "num_workers", 0) or 0)


def is_persistent(loader: Any) -> bool:
    """Return True if the loader keeps its workers between passes."""
    loader = inner_loader(loader)
    return isinstance(loader, DataLoader) and loader.persistent_workers and loader.num_workers > 0


def has_running_workers(loader: Any) -> bool:
    """Return True if the loader's persistent workers have started."""
    return is_persistent(loader) and inner_loader(loader)._iterator is not None


def is_map_style(loader: Any) -> bool:
    """Return True if a sampler, and not the dataset, decides the order of the samples."""
    loader = inner_loader(loader)
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def has_state(loader: Any) -> bool:
    """Return True if the loader can save and load its position."""
    return all(callable(getattr(base_loader(loader), name, None)) for name in ("state_dict", "load_state_dict"))


def is_data_source(value: object) -> bool:
    """Return True for a loader, sampler, dataset or iterator, whose state is a position in this rank's data."""
    if isinstance(value, Mapping):
        return False
    if isinstance(value, Iterable | Dataset) or hasattr(type(value), "__next__") or inner_loader(value) is not value:
        return True
    return "Loader" in type(value).__name__  # hand-written loaders often have only a method such as next_batch()


def length_of(loader: Any) -> int | None:
    """Return the number of batches per epoch, or None if it is unknown."""
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return None


def components(loader: Any) -> dict[str, Any]:
    """Return the loader and its nested samplers and datasets by path."""
    found = [("loader", loader)]
    for path, part in found:
        for name in ("sampler", "batch_sampler", "dataset", "iterable"):  # tqdm keeps its loader in `iterable`
            child = getattr(base_loader(part) if path in ("loader", "iterable") else part, "__dict__", {}).get(name)
            if child is not None and all(child is not each for _, each in found):
                found.append((name if part is loader else f"{path}.{name}", child))
    return dict(found)


def set_epoch(loader: Any, epoch: int) -> None:
    """Pass the epoch to every component of the loader that takes it."""
    for part in components(loader).values():
        if callable(getattr(part, "set_epoch", None)):
            part.set_epoch(epoch)
        if "_num_iter_calls" in getattr(part, "__dict__", {}):  # Fabric's loader passes this count to set_epoch()
            part._num_iter_calls = epoch


def generators_of(loader: Any) -> dict[str, torch.Generator]:
    """Return the generators of the loader's components by path."""
    parts = {**components(loader), "sampler": getattr(loader, "sampler", None)}
    found = {path: getattr(part, "generator", None) for path, part in parts.items()}
    return {path: each for path, each in found.items() if isinstance(each, torch.Generator)}


def unsaved_sampler(loader: Any) -> Any:
    """Return a sampler whose order a StatefulDataLoader may be unable to restore, or None."""
    if not isinstance(loader, DataLoader):
        return None
    for path, part in components(loader).items():
        if not path.endswith("sampler") or has_state(part) or hasattr(part, "set_epoch"):
            continue
        custom = type(part).__module__.partition(".")[0] not in ("torch", "torchdata", "accelerate", "builtins")
        if custom or isinstance(part, RandomSampler | SubsetRandomSampler | WeightedRandomSampler):
            return part
    return None


def stream_is_stateless(loader: Any, state: object) -> bool:
    """Return True if a StatefulDataLoader's `state` holds nothing of its IterableDataset."""
    if not hasattr(loader, "next_iter_state") or not isinstance(loader.dataset, IterableDataset):
        return False
    return all(item is None for path, item in walk_values(state) if path.endswith(_STREAM_KEYS))


def watch_loader(loader: Any, waits: WaitTracker) -> Callable[[], None]:
    """Report waits for the loader's workers to `waits`. Return a function that undoes this for future iterators."""
    loader = base_loader(loader)
    if not isinstance(loader, DataLoader):  # other loaders may be computing instead of waiting
        return lambda: None
    make = loader._get_iterator
    if getattr(loader, "_iterator", None) is not None:
        _watch_iterator(loader._iterator, waits)
    return override_method(loader, "_get_iterator", lambda: _watch_iterator(make(), waits))


def _batches_yielded(state: Mapping[str, Any]) -> int:
    """Read the position within the epoch from the state of a StatefulDataLoader."""
    if "_snapshot" in state:
        return int(state["_snapshot"]["_snapshot_step"] + state["_steps_since_snapshot"])
    return int(state.get("_num_yielded", 0))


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


def _watch_iterator(iterator: Any, waits: WaitTracker) -> Any:
    """Instrument the iterator in place to report when it waits for its workers, and return it."""
    fetch = getattr(type(iterator), "_next_data", None)
    if fetch is None or not getattr(iterator, "_num_workers", 0):
        return iterator
    # Use a weak reference: an iterator stops its workers only when its last reference is dropped.
    reference = weakref.ref(iterator)

    def next_data() -> Any:
        began = 0 if waits.follows_stream else waits.begin_if_training(EventKind.WAIT_DATA)
        try:
            return fetch(reference())
        finally:
            if began:
                waits.end(EventKind.WAIT_DATA, began)

    iterator._next_data = next_data
    return iterator
