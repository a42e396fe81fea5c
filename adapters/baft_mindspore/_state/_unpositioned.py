"""Find a dataset that feeds a custom loop through an iterator or a device queue that baftd has not positioned.

An iterator that another thread reads, or that the loop reads less often than every step, is missed. A validation
iterator counts as training data if it is read before the update, or before the first step.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Collection
from functools import wraps
from typing import Any
from weakref import WeakSet

from mindspore.dataset.engine.iterators import Iterator
from mindspore.train.dataset_helper import _DatasetIter

from baft_client.adapter._patching import patch_attribute
from baft_client.adapter._unpositioned import LOADER_NOT_SAVED, UnpositionedReads
from baft_client.adapter._unsaved.search import UnsavedStateSearch
from baft_client.policy import Finding, ResumePolicy, subject_of

__all__ = ["POSITIONED", "UnpositionedDatasets"]

POSITIONED: WeakSet[Any] = WeakSet()
"""The iterators and device queues that baftd has started."""

_data_sink = importlib.import_module("mindspore.train.data_sink")  # the package has a function of the same name


class UnpositionedDatasets(UnpositionedReads):
    """Watches all iterators, `mindspore.data_sink` functions and sinking `DatasetHelper` objects."""

    def __init__(self, policy: ResumePolicy, search: UnsavedStateSearch, has_updated: Callable[[], bool]) -> None:
        super().__init__(policy, search, has_updated)
        self._at_epoch_end: WeakSet[Any] = WeakSet()
        next_batch = Iterator.__next__
        next_sink = _DatasetIter.__next__
        get_next_op = _data_sink._get_next_op

        @wraps(next_batch)
        def fetch(iterator: Any) -> Any:
            try:
                batch = next_batch(iterator)
            except StopIteration:
                self._at_epoch_end.add(iterator)
                raise
            is_first = iterator not in self._usages and iterator._Iterator__index <= 1
            self._on_read(iterator, has_begun_pass=is_first or iterator in self._at_epoch_end)
            self._at_epoch_end.discard(iterator)
            return batch

        @wraps(next_sink)
        def fetch_sink(helper: Any) -> Any:
            inputs = next_sink(helper)
            self._on_read(helper.dataset.__transfer_dataset__, has_begun_pass=helper.index == 1)
            return inputs

        @wraps(get_next_op)
        def launch(dataset: Any, *args: Any, **kwargs: Any) -> Any:
            queue = dataset.__transfer_dataset__
            self._on_read(queue, has_begun_pass=queue not in self._usages)
            return get_next_op(dataset, *args, **kwargs)

        self._patches.callback(patch_attribute(Iterator, "__next__", fetch))
        self._patches.callback(patch_attribute(_DatasetIter, "__next__", fetch_sink))
        self._patches.callback(patch_attribute(_data_sink, "_get_next_op", launch))

    def _on_read(self, iterator: Any, *, has_begun_pass: bool) -> None:
        if self._is_watching and iterator not in POSITIONED:
            self._record_fetch(iterator, has_begun_pass=has_begun_pass)

    def _dataset_of(self, iterator: Any) -> object:
        return iterator._Iterator__ori_dataset if isinstance(iterator, Iterator) else iterator.children[0]

    def _is_positioned(self, iterator: Any, saved: Collection[int]) -> bool:
        return id(iterator) in saved

    def _describe(self, iterator: Any) -> Finding:
        dataset = self._dataset_of(iterator)
        node = self._search.find(lambda value: value is dataset)
        is_named = node is not None and node.name and "_Iterator__" not in node.name
        what, name = (node.description, node.name) if node is not None and is_named else ("a dataset", "dataset")
        if isinstance(iterator, Iterator):
            remedy = (
                f"Inside a loop over epochs, write `for batch in ckpt.batches({name}, epoch + 1)`. In a loop over "
                f"steps, call `batches = ckpt.iterate({name})` after resume(), and then `next(batches)`"
            )
        else:
            remedy = f"After resume(), create the step with `ckpt.data_sink(train_step, {name}, sink_size)`"
        return Finding(
            LOADER_NOT_SAVED,
            subject_of(name),
            f"{what} feeds training, but its position is not saved, so a restart begins its data again",
            f'{remedy}. A further dataset needs a name, as in `ckpt.iterate({name}, name="second")`',
        )
