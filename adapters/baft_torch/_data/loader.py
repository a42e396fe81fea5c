"""Inspect data loaders, their wrappers and their components.

Waiting for the loader's workers opens a copy window. Without workers the training thread loads the batch itself, so no
window opens.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch.nn import Module
from torch.utils.data import (
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from baft_client.adapter._private_names import FABRIC_LOADER
from baft_client.adapter.release_checks import check_features, check_objects
from baft_client.introspect import package_of
from baft_torch._state.aux_state import walk_values
from baft_torch._util.patching import override_method
from baftd.scheduling.events import EventKind

if TYPE_CHECKING:
    from baft_torch._observe.waits import WaitTracker

__all__ = [
    "USE_BATCHES", "base_loader", "can_load_position", "check_releases", "components", "drop_initial_iterator",
    "generators_of", "has_initial_iterator", "has_running_workers", "has_state", "inner_loader", "is_data_source",
    "is_instance", "is_map_style", "is_persistent", "is_reiterable", "is_torch_loader", "loading_roots",
    "prepared_loader", "reseed_collator", "set_epoch", "stream_is_stateless", "unsaved_sampler", "unwrap_fabric",
    "watch_loader", "workers_of", "wrapped_loader", "wrapped_samplers",
]  # fmt: skip

USE_BATCHES = "Iterate with `for batch in ckpt.batches(loader, epochs)`"
_MAX_WRAPPERS = 4
_STREAM_KEYS = (".dataset_state", ".dataset_iter_state")


def base_loader(loader: Any) -> Any:
    """Return the DataLoader inside one of Accelerate's loaders, or else `loader` itself."""
    return loader.base_dataloader if hasattr(loader, "end_of_dataloader") else loader


def unwrap_fabric(loader: Any) -> tuple[Any, Callable[[Any], Any] | None]:
    """Return the loader to iterate over, and the function that moves its batches to the device, if any.

    Fabric's wrapper hides `state_dict()`. It only sets the epoch and moves batches, so it is left out in that case.
    """
    if type(loader).__name__ != "_FabricDataLoader" or not can_load_position(loader._dataloader):
        return loader, None
    move = sys.modules[type(loader).__module__].move_data_to_device
    return loader._dataloader, None if loader.device is None else partial(move, device=loader.device)


def is_instance(value: object, package: str, name: str) -> bool:
    """Return True if `value` has a class of this name from a package, which need not be installed."""
    return any(kind.__name__ == name and kind.__module__.startswith(f"{package}.") for kind in type(value).__mro__)


def is_torch_loader(loader: Any) -> bool:
    """Return True for a DataLoader that loads data itself. Ray Train's wrapper, for example, only inherits from it."""
    if not issubclass(type(loader), DataLoader) or "_dataset_kind" not in vars(loader):
        return False
    parts = (each for name, each in vars(loader).items() if name != "dataset")
    return type(loader).__iter__ is DataLoader.__iter__ or not any(issubclass(type(each), DataLoader) for each in parts)


def wrapped_loader(loader: Any, depth: int = _MAX_WRAPPERS) -> Any:
    """Return the next layer toward the one DataLoader that `loader` wraps, or None."""
    if is_torch_loader(loader) or not depth:
        return None
    is_pipeline = is_instance(loader, "webdataset", "DataPipeline")  # a WebLoader's first stage is its DataLoader
    members = loader.pipeline[:1] if is_pipeline else getattr(loader, "__dict__", {}).values()
    parts = {id(member): member for member in members if hasattr(type(member), "__iter__")}
    found = [each for each in parts.values() if isinstance(each, DataLoader)]
    found = found or [each for each in parts.values() if wrapped_loader(each, depth - 1) is not None]
    return found[0] if len(found) == 1 else None


def inner_loader(loader: Any) -> Any:
    """Return the DataLoader inside wrappers such as Accelerate's, Fabric's or a prefetcher, or else `loader` itself."""
    for _ in range(_MAX_WRAPPERS):
        if (wrapped := wrapped_loader(loader)) is None:
            break
        loader = wrapped
    return loader


def is_reiterable(loader: Any) -> bool:
    """Return True if `iter()` may start a new pass. A wrapper may do that and then return itself."""
    if isinstance(loader, Iterator) and not has_state(loader):
        return bool(getattr(getattr(type(loader).__iter__, "__code__", None), "co_names", ()))
    return isinstance(loader, Iterable) or hasattr(loader, "__getitem__")


def prepared_loader(loader: Any) -> Any:
    """Return the Accelerate loader that `loader` is or wraps, as a progress bar or a prefetcher does, or None."""
    for _ in range(_MAX_WRAPPERS):
        if base_loader(loader) is not loader:
            return loader
        loader = wrapped_loader(loader)
    return None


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
    return is_torch_loader(loader) and loader.persistent_workers and loader.num_workers > 0


def has_running_workers(loader: Any) -> bool:
    """Return True if the loader's persistent workers have started."""
    return is_persistent(loader) and inner_loader(loader)._iterator is not None


def is_map_style(loader: Any) -> bool:
    """Return True if a sampler, and not the dataset, decides the order of the samples."""
    loader = inner_loader(loader)
    return is_torch_loader(loader) and not isinstance(loader.dataset, IterableDataset)


def has_state(loader: Any) -> bool:
    """Return True if the loader can save and load its position."""
    return all(callable(getattr(base_loader(loader), name, None)) for name in ("state_dict", "load_state_dict"))


def can_load_position(loader: Any) -> bool:
    """Return True if the loader's own state is that of the next batch. Accelerate's loaders are one batch ahead."""
    is_hidden = base_loader(loader) is not loader or wrapped_samplers(loader)
    return has_state(loader) and not is_hidden and unsaved_sampler(loader) is None


def is_data_source(value: object) -> bool:
    """Return True for a loader, sampler, dataset or iterator, whose state is a position in this rank's data."""
    if isinstance(value, Mapping | Module):
        return False
    is_iterable = isinstance(value, Iterable | Dataset) or hasattr(type(value), "__next__")
    if is_iterable or wrapped_loader(value, 1) is not None:
        return True
    return "Loader" in type(value).__name__  # hand-written loaders often have only a method such as next_batch()


def loading_roots(owner: Any) -> dict[str, object]:
    """Return the parts of a DataLoader or a fetcher whose state a verdict covers, by path."""
    return {"dataset": owner.dataset, "collate_fn": owner.collate_fn}


def components(loader: Any) -> dict[str, Any]:
    """Return the loader and its nested samplers and datasets by path."""
    found = [("loader", loader)]
    for path, part in found:
        for name in ("sampler", "batch_sampler", "dataset", "iterable"):  # tqdm keeps its loader in `iterable`
            child = getattr(base_loader(part) if path in ("loader", "iterable") else part, "__dict__", {}).get(name)
            if child is not None and all(child is not each for _, each in found):
                found.append((name if part is loader else f"{path}.{name}", child))
    return dict(found)


def check_releases(loader: Any) -> None:
    """Raise UsageError if a library behind the loader lacks a private name that its resume needs."""
    parts = [*components(loader).values(), *components(inner_loader(loader)).values()]
    check_objects(*parts)
    if any(type(part).__module__.endswith("fabric.wrappers") for part in parts):
        check_features(FABRIC_LOADER)


def set_epoch(loader: Any, epoch: int) -> None:
    """Pass the epoch to every component of the loader that takes it."""
    if is_instance(inner_loader(loader), "litdata", "StreamingDataLoader"):
        return  # it does that itself, and counts from 1
    for part in components(loader).values():
        if callable(getattr(part, "set_epoch", None)):
            part.set_epoch(epoch)
        if "_num_iter_calls" in getattr(part, "__dict__", {}):  # Fabric's loader passes this count to set_epoch()
            part._num_iter_calls = epoch


def generators_of(loader: Any) -> dict[str, torch.Generator]:
    """Return the generators of the loader's components by path."""
    parts = {**components(loader), "sampler": getattr(loader, "sampler", None), "collator": _collator(loader)}
    if getattr(parts["collator"], "generator", None) is None:
        reseed_collator(loader)
    for path, sampler in wrapped_samplers(loader).items():
        parts |= {f"{path}.{name}": part for name, part in components(sampler).items()}
    found = {path: getattr(part, "generator", None) for path, part in parts.items()}
    for path, part in components(inner_loader(loader)).items():  # a prefetcher may hide them
        if all(getattr(part, "generator", None) is not each for each in found.values()):
            found[f"inner.{path}"] = getattr(part, "generator", None)
    return {path: each for path, each in found.items() if isinstance(each, torch._C.Generator)}


def reseed_collator(loader: Any) -> None:
    """Give a seeded collator of Transformers the generator that it would create at its first call."""
    collator = _collator(loader)
    if getattr(collator, "seed", None) and hasattr(collator, "create_rng") and not workers_of(loader):
        if isinstance(generator := getattr(collator, "generator", None), torch._C.Generator):
            generator.manual_seed(collator.seed)
        elif generator is None:
            collator.create_rng()


def _collator(loader: Any) -> Any:
    collator = getattr(inner_loader(loader), "collate_fn", None)
    return getattr(collator, "data_collator", collator)  # Trainer wraps it to remove columns


def wrapped_samplers(loader: Any) -> dict[str, Any]:
    """Return the samplers inside Lightning's DistributedSamplerWrapper, which hides their state, by path."""
    parts = components(loader).items()
    return {path: part._sampler for path, part in parts if type(part).__name__ == "_DatasetSamplerWrapper"}


def unsaved_sampler(loader: Any) -> Any:
    """Return a sampler whose order a StatefulDataLoader may be unable to restore, or None."""
    if not isinstance(loader, DataLoader):
        return None
    for path, part in components(loader).items():
        if not path.endswith("sampler") or has_state(part) or hasattr(part, "set_epoch"):
            continue
        custom = package_of(type(part)) not in ("torch", "torchdata", "accelerate", "builtins")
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
