"""Work out from a dataset's operations how MindSpore can start it at a given batch.

After `set_init_step`, MindSpore divides the step by the dataset's size, advances each operation by that many epochs,
and skips the remainder. That is the wrong batch in two cases:

- The shuffle buffer of a text, CSV or TFRecord source draws one number per row, but is advanced by one per *batch* of
  the earlier epochs. Reporting the number of rows as the dataset's size corrects this without reading anything.
- TFRecord files that are sharded by file go to other ranks in each epoch, so epochs differ in length if the files do.

MindSpore cannot skip through `repeat`, so its passes are read as epochs instead. Nothing skips through `shuffle`.
"""

from __future__ import annotations

import glob
import inspect
import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from enum import Enum
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from mindspore import dataset as ds
from mindspore.dataset import transforms, vision
from mindspore.dataset.engine import datasets as nodes
from mindspore.dataset.engine.datasets import to_list
from mindspore.train import dataset_helper

from baft_client.adapter import rng
from baft_client.adapter._patching import patch_attribute
from baft_client.adapter.release_checks import check_objects
from baft_mindspore._state._user_code import UserCode, is_known_stateless
from baft_mindspore._state.data_seed import DATA_SEED

__all__ = ["Pipeline", "is_split", "list_samplers", "walk"]

_DETERMINISTIC = (
    transforms.OneHot, transforms.PadEnd, transforms.Slice, transforms.TypeCast, vision.CenterCrop, vision.Decode,
    vision.HWC2CHW, vision.Normalize, vision.Rescale, vision.Resize, vision.ToTensor,
)  # fmt: skip
"""Common transforms that draw no random numbers."""
_GLOBAL_SHUFFLE = 2
_MAX_PASSES = 1 << 30
"""MindSpore counts the passes over a source in 32 bits."""
_SENDERS = ((dataset_helper, "_send_data"), (dataset_helper, "_send_data_no_flag"), (nodes.TransferDataset, "send"))
"""What `Model.train` and `mindspore.data_sink` call to start a device queue."""
_THREAD_START_SECONDS = 0.05
_WRAPPERS = {"FuncWrapper": "transform", "IterSampler": "sampler", "_NumpySlicesDataset": "data"}
_PASS_SKIPS_ON = (nodes.BatchDataset, nodes.MapDataset, nodes.ProjectDataset, nodes.RenameDataset)
_NOT_ARGUMENTS = ("_", "parent", "saved_", "estimated_", "dataset_size", "implementation", "runtime_context", "ir_tree")
"""Prefixes of the attributes that MindSpore fills in by itself."""


class Pipeline:
    """A dataset, and what its operations imply for a resume.

    A *stride* is the epoch length that MindSpore is told. With a stride of 0, it reads the data from the beginning.
    """

    def __init__(self, dataset: Any) -> None:
        check_objects(dataset)
        self.dataset = dataset
        self.size = int(dataset.get_dataset_size())
        self._nodes = [node for node, _ in walk(dataset)]
        self._files = [
            (node, repeats)
            for node, repeats in walk(dataset)
            if isinstance(node, nodes.SourceDataset) and not isinstance(node, nodes.MappableDataset)
        ]
        self.stream_nodes = [
            (node, repeats)
            for node, repeats in walk(dataset)
            if isinstance(node, ds.GeneratorDataset) and not hasattr(node.source, "__getitem__")
        ]
        """The operations that have an iterable source, and their passes per epoch."""
        self._streams = [node.source for node, _ in self.stream_nodes]
        self._all_samplers = [sampler for node in self._nodes for sampler in list_samplers(node)]
        self._samplers = self.samplers_of(ds.Sampler)
        """The samplers that are written in Python."""
        self._declared = UserCode(self.user_code).declarations.replayed
        may_skip = ds.config.get_fast_recovery()
        self.always_rereads = not may_skip or self._has(nodes.ShuffleDataset) or bool(self._declared)
        self.is_indexed = not (self._streams or self.always_rereads) and all(
            isinstance(node, (nodes.MappableDataset, *_PASS_SKIPS_ON)) for node in self._nodes
        )
        """Whether skipped batches are not read."""
        self.has_own_order = bool(self._streams or self._samplers)
        """Whether the script's code decides the order of the samples."""
        self.waited = 0.0
        """Seconds that the loop has waited for batches since `ReplayCost` last looked."""
        self.threads: set[str] = set()
        """The IDs of the threads that load the batches."""

    @cached_property
    def user_code(self) -> list[Any]:
        """Return the script's sources, samplers, transforms and functions."""
        names = ("source", "collate_fn", "predicate", "per_batch_map", "batch_size_func", "element_length_function")
        found = [getattr(node, name, None) for node in self._nodes for name in names]
        return [_unwrap(part) for part in (*found, *self._samplers, *self._transforms) if part is not None]

    @cached_property
    def _unknown_code(self) -> list[Any]:
        return [part for part in self.user_code if not is_known_stateless(part)]

    @property
    def _transforms(self) -> list[Any]:
        """Return the transforms that may draw random numbers."""
        maps = [node for node in self._nodes if isinstance(node, nodes.MapDataset)]
        operations = [transform for node in maps for transform in _decompose(node.operations)]
        return [transform for transform in operations if type(transform) not in _DETERMINISTIC]

    @property
    def runs_user_code(self) -> bool:
        """Return True if loading does more than to read files or arrays and apply deterministic transforms."""
        return not all(isinstance(part, tuple) for part in self._unknown_code)

    @cached_property
    def state(self) -> str:
        """Return a clause that says why a batch may depend on what was loaded before it, or else ""."""
        return UserCode(self._unknown_code).state

    @cached_property
    def has_stateful_stream(self) -> bool:
        """Return True if an iterable source's order may depend on its earlier passes, which MindSpore skips."""
        return bool(UserCode(self._streams).state)

    @cached_property
    def has_own_generator(self) -> bool:
        """Return True if loading may draw from an RNG that only a replay restores."""
        has_builtin = any(type(transform).__module__.startswith("mindspore.") for transform in self._transforms)
        return has_builtin or bool(UserCode(self._unknown_code).generators)

    def samplers_of(self, kind: type) -> list[Any]:
        """Return the samplers of this class."""
        return [sampler for sampler in self._all_samplers if isinstance(sampler, kind)]

    @property
    def shuffles_files(self) -> bool:
        """Return True if a source shuffles its files with the dataset seed of the moment, in every epoch."""
        return any(node.is_shuffled() and not node.is_sharded() for node, _ in self._files)

    @property
    def continues_first_iterator(self) -> bool:
        """Return True if a new iterator may have to read the earlier epochs again, as the job has read them."""
        return self.always_rereads or bool(self._reassigned)

    def explain_missed_changes(self) -> str:
        """Name what could make a running iterator miss a change that `read_inputs` does not show, or return ""."""
        if self._samplers:
            return "MindSpore's copy of the Python sampler"
        for node in self._nodes:
            if getattr(node, "python_multiprocessing", False) and (node.children or node.num_parallel_workers > 1):
                return "worker processes"
            if not (node.children or isinstance(node, ds.GeneratorDataset) or hasattr(node, "dataset_files")):
                return f"a running {type(node).__name__}"
            measure = getattr(node, "element_length_function", None)
            if measure is not None and not inspect.isfunction(measure):  # deepcopy() shares only functions
                return "MindSpore's copy of element_length_function"
        return ""

    @property
    def can_stay_open(self) -> bool:
        """Return True if `EpochGate` can hold the sources back between epochs."""
        has_hooks = any(node.cache or getattr(node, "callbacks", None) for node in self._nodes)
        is_endless = any(repeats < 0 for _, repeats in walk(self.dataset))
        is_special = ds.config.get_debug_mode() or ds.config.get_iterator_mode()["parallel_convert"]
        is_special |= nodes.Dataset._noop_mode()  # msrun's scheduler
        return not (has_hooks or is_endless or is_special or self._has(nodes.SyncWaitDataset))

    @property
    def can_switch_rng(self) -> bool:
        """Return True if a replay can set the global RNGs between two epochs. A sampler draws ahead of the gate."""
        return self.always_rereads and self.runs_user_code and self.can_stay_open and not self._samplers

    @cached_property
    def _barriers(self) -> list[Any]:
        """Return the operations that read what they skip, from the last to the first."""
        return [node for node in self._nodes if node.children and not isinstance(node, _PASS_SKIPS_ON)]

    @cached_property
    def passes(self) -> int:
        """Return the count of a `repeat` whose passes can be read as epochs, or else 1."""
        is_only_barrier = [type(node) for node in self._barriers] == [nodes.RepeatDataset]
        if not is_only_barrier or self.always_rereads or self.may_vary or self.has_own_order:
            return 1
        (repeat,), rows = self._barriers, self.size
        for node in self._nodes[: self._nodes.index(repeat)]:
            rows *= getattr(node, "batch_size", 1)
        is_whole = repeat.count > 1 and self.size % repeat.count == 0 and rows == repeat.get_dataset_size()
        return int(repeat.count) if is_whole else 1

    @property
    def repeats(self) -> bool:
        """Return True if an epoch has several passes over a source."""
        return any(repeats > 1 for _, repeats in walk(self.dataset))

    @property
    def max_epochs(self) -> int:
        """Return the number of epochs of an iterator that is not meant to end."""
        return _MAX_PASSES // max(abs(repeats) for _, repeats in walk(self.dataset))

    def explain_replay(self, *, unrolls: bool = False) -> str:
        """Name what makes a restart read trained batches again, and the remedy. Return "" if nothing does."""
        if self._has(nodes.ShuffleDataset):
            return "MindSpore cannot skip through .shuffle(). In a new job, pass shuffle=True to the source instead"
        if self._declared:
            return f"baft_state asks for a replay because of {', '.join(self._declared)}"
        if self.always_rereads:
            return "set_fast_recovery(False) turns skipping off. Remove it if random transforms need not be reproduced"
        if self._barriers and not (unrolls and self.passes > 1 and not self.has_own_generator):
            name = type(self._barriers[0]).__name__.removesuffix("Dataset").lower()
            return f"MindSpore cannot skip through the {name} operation. In a new job, leave that work to the source"
        if self._files or self._streams:
            name = type(self._files[0][0]).__name__ if self._files else "a source without __getitem__"
            return f"MindSpore cannot seek in {name}. In a new job, use an indexed source"
        return ""

    def _has(self, *kinds: type) -> bool:
        return any(isinstance(node, kinds) for node in self._nodes)

    @cached_property
    def _reassigned(self) -> list[Any]:
        """Return the sources whose files go to other ranks in each epoch."""
        sources = [node for node, _ in self._files if isinstance(node, ds.TFRecordDataset)]
        return [node for node in sources if node.is_sharded() and node.is_shuffled() and not node.shard_equal_rows]

    @cached_property
    def may_vary(self) -> bool:
        """Return True if only reading on shows whether a batch is the last of its epoch."""
        selects = self._has(nodes.FilterDataset, nodes.BucketBatchByLengthDataset)
        return bool(self._reassigned or self._streams or selects) and not self._has(nodes.SyncWaitDataset)

    @cached_property
    def _evenness(self) -> float:
        return min(map(_estimate_evenness, self._reassigned), default=1.0)

    def is_countable(self, position: int) -> bool:
        """Return True if dividing `position` by the size gives its epoch, as far as the files show."""
        if not position or self._has(nodes.TakeDataset):
            return True
        return self._evenness == 1 or position < int(self._evenness * self.size)

    def stride(self, epoch: int) -> int:
        """Return the stride with which `epoch` has the order of an uninterrupted run."""
        if self.always_rereads:
            return 0
        shuffled = [(node, repeats) for node, repeats in self._files if node.shuffle_flag == _GLOBAL_SHUFFLE]
        if not epoch or not shuffled:
            return self.size
        if self._evenness < 1:
            return 0
        rows = {int(node.get_dataset_size()) * repeats for node, repeats in shuffled}
        return min(rows) if len(rows) == 1 and min(rows) >= self.size else 0

    @contextmanager
    def noting_threads(self) -> Iterator[None]:
        """Add the threads that start in this block to `threads`."""
        before = _thread_ids()
        yield
        self.threads = _thread_ids() - (before - self.threads)

    @contextmanager
    def starting_at(self, step: int, stride: int, passes: int = 1) -> Iterator[None]:
        """Make an iterator or device queue that starts in this block begin at `step`, counted in `stride`."""
        dataset = self.dataset
        with ExitStack() as undo, self.noting_threads():
            if passes > 1:
                undo.callback(setattr, self._barriers[0], "count", passes)
                self._barriers[0].count = 1
            # MindSpore itself turns this off, for the whole process, when it finds a shuffle operation.
            undo.callback(ds.config.set_fast_recovery, ds.config.get_fast_recovery())
            ds.config.set_fast_recovery(bool(stride))
            undo.callback(dataset.set_init_step, dataset.get_init_step())
            dataset.set_init_step(step)
            for node in (dataset, getattr(dataset, "__transfer_dataset__", None)):
                if step and isinstance(node, nodes.Dataset):
                    undo.callback(setattr, node, "dataset_size", node.dataset_size)
                    # MindSpore rejects a step beyond size * epochs, which longer epochs can reach.
                    node.dataset_size = stride or (step + 1 if self.may_vary else self.size)
            yield

    @contextmanager
    def sending_from(self, step: int, stride: int) -> Iterator[None]:
        """Apply `starting_at` only while sink mode starts the device queue, since the loop needs the true size."""

        @contextmanager
        def starting() -> Iterator[None]:
            with self.starting_at(step, stride):
                yield
                time.sleep(_THREAD_START_SECONDS)  # each operation starts its own workers

        with self.around_send(starting):
            yield

    @contextmanager
    def around_send(self, make_context: Callable[[], AbstractContextManager[object]]) -> Iterator[None]:
        """Make this dataset's device queue start inside a context, if it starts in this block."""

        def wrap(original: Callable[..., None]) -> Callable[..., None]:
            def send(dataset: Any, *args: Any, **kwargs: Any) -> None:
                source = dataset.children[0] if isinstance(dataset, nodes.TransferDataset) else dataset
                with make_context() if source is self.dataset else ExitStack():
                    original(dataset, *args, **kwargs)

            return send

        with ExitStack() as undo:
            for owner, name in _SENDERS:
                undo.callback(patch_attribute(owner, name, wrap(getattr(owner, name))))
            yield

    @contextmanager
    def sending_finitely(self) -> Iterator[None]:
        """Give a device queue that starts in this block `max_epochs`, because MindSpore cannot skip in endless data."""
        send = nodes.TransferDataset.send
        with ExitStack() as undo:
            undo.callback(patch_attribute(nodes.TransferDataset, "send", lambda queue, _: send(queue, self.max_epochs)))
            yield

    def remember_sources(self) -> Callable[[], None] | None:
        """Return a function that undoes, once, what loading changes, or None if reading consumes a source."""
        saved = [(vars(source), dict(vars(source))) for source in self._streams if hasattr(source, "__dict__")]
        values = [value for _, attributes in saved for value in attributes.values()]
        if any(isinstance(value, Iterator) for value in values):
            return None
        if self.passes > 1:
            namespaces = [getattr(part, "__dict__", None) for part in self._unknown_code]
            saved += [(namespace, dict(namespace)) for namespace in namespaces if type(namespace) is dict]
        # `UserCode` does not look into the objects of installed packages.
        generators = [value for _, attributes in saved for value in attributes.values() if rng.is_generator(value)]
        reset_code = UserCode([*generators, *self._unknown_code]).remember()

        def reset() -> None:
            for live, attributes in saved:
                live.clear()
                live.update(attributes)
            reset_code()

        return reset


def walk(node: Any, repeats: int = 1) -> Iterator[tuple[Any, int]]:
    """Yield each operation, and how often it runs per epoch."""
    yield node, repeats
    for child in node.children:
        yield from walk(child, repeats * (node.count if isinstance(node, nodes.RepeatDataset) else 1))


def is_split(dataset: Any) -> bool:
    """Return True if `Dataset.split()` selects the samples at random."""
    parts = (part for node, _ in walk(dataset) for part in (node, *list_samplers(node)))
    return not all(getattr(part, "reshuffle_each_epoch", True) for part in parts)


def list_samplers(node: Any) -> Iterator[Any]:
    """Yield the samplers of a source."""
    sampler = getattr(node, "sampler", None)
    while sampler is not None:
        yield sampler
        sampler = getattr(sampler, "child_sampler", None)


def _decompose(operations: list[Any]) -> Iterator[Any]:
    for transform in operations:
        if type(transform) is transforms.Compose:
            yield from _decompose(transform.transforms)
        else:
            yield _unwrap(transform)


def _unwrap(part: Any) -> Any:
    """Return what the script has passed, if `part` is MindSpore's wrapper around it."""
    if inspect.isfunction(part) and str(part.__module__).startswith("mindspore."):
        held = inspect.getclosurevars(part).nonlocals
        return held.get("predicate", held.get("collate_fn", part))
    attribute = _WRAPPERS.get(type(part).__name__) if type(part).__module__.startswith("mindspore.") else None
    return getattr(part, attribute) if attribute else part


def _estimate_evenness(source: Any) -> float:
    """Return the rows of the shortest file relative to the longest. Counting reads a file, so only four are counted."""
    files, options = source.dataset_files, {"shuffle": False, "compression_type": source.compression_type}
    by_size = sorted(files, key=os.path.getsize)
    rows = [
        os.path.getsize(name) and int(ds.TFRecordDataset(glob.escape(name), **options).get_dataset_size())
        for name in {files[0], files[-1], by_size[0], by_size[-1]}
    ]
    is_capped = 0 < source.num_samples <= min(rows) * (len(files) // source.num_shards)
    return 1.0 if is_capped else min(rows) / max(1, *rows)


def _thread_ids() -> set[str]:
    return {task.name for task in Path("/proc/self/task").glob("*")}


class _Identity:
    """Stands for an object of the script, which an iterator calls and does not copy."""

    def __init__(self, value: object) -> None:
        self.value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self.value is other.value

    def __hash__(self) -> int:
        return id(self.value)


def read_inputs(dataset: Any) -> object:
    """Return a value that stays equal for as long as a new iterator would be built from the same inputs.

    MindSpore reads these once, when it creates an iterator: the seed, the operations' arguments and the files.
    """
    paths = [path for node, _ in walk(dataset) for path in to_list(getattr(node, "dataset_files", None))]
    return DATA_SEED.capture(), list(map(_file_version, paths)), _copy_arguments(dataset)


def _file_version(path: str) -> object:
    try:
        status = os.stat(path)
    except OSError:
        return object()  # equals nothing, so a new iterator opens the file and reports the error
    return status.st_ino, status.st_size, status.st_mtime_ns


def _copy_arguments(value: Any) -> object:
    if value is None or isinstance(value, int | float | str | bytes | Enum):
        return value
    if isinstance(value, list | tuple):
        return [_copy_arguments(item) for item in value]
    if isinstance(value, dict):
        return {key: _copy_arguments(item) for key, item in value.items()}
    if isinstance(value, np.ndarray):
        return value.shape, value.tobytes()
    if not type(value).__module__.startswith("mindspore.dataset.") and not isinstance(value, ds.Dataset):
        return _Identity(value)
    arguments = {name: item for name, item in vars(value).items() if not name.startswith(_NOT_ARGUMENTS)}
    source = arguments.pop("source", None)
    return _Identity(value), _Identity(source), _copy_arguments(arguments)
