"""Read back the tensors that `LargeTensors` saved, and hide them from the code that loads the model."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from math import prod
from typing import Any, cast

import numpy as np

from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baft_client.source import Resumed
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.serialization.state_tree import TreeTensor
from baftd.errors import FormatError
from baftd.formats._extra_tensors import FORMAT_SUFFIX, NAMES_KEY, map_leaves, stored_names

__all__ = ["SavedTensors"]


class SavedTensors:
    """The large tensors of `extra` in the checkpoint that is being loaded."""

    def __init__(self) -> None:
        self._shards: list[_ShardView] = []

    @contextmanager
    def open(self, resumed: Resumed, rank: int) -> Iterator[Resumed]:
        """Yield the checkpoint without these tensors. Inside the block, `read` returns them."""
        if (shards := resumed.shards) is not None:
            views = {each: _ShardView(reader) for each, reader in shards._images.items()}
            if any(view.hidden for view in views.values()):
                self._shards = [views[each] for each in sorted(views, key=lambda r: (views[r].is_partial, r != rank))]
                resumed = replace(resumed, shards=cast("SavedShards", _ShardsView(shards, views)))
        if resumed.image is not None and (own := _ShardView(resumed.image)).hidden:
            self._shards.insert(0, own)
            resumed = replace(resumed, image=cast("ShardReader", own))
        try:
            yield resumed
        finally:
            self._shards = []

    def read(self, reference: Mapping[str, Any]) -> object:
        """Return the NumPy array or `TreeTensor` for a reference, from the nearest shard that has those bytes."""
        name = reference["value"]
        shard = next((each for each in self._shards if each.content(name) == reference.get("content", ())), None)
        if shard is None:
            raise FormatError(f"the auxiliary state refers to tensor {name!r}, which is not in the shard.")
        entry = shard.all_entries[name]
        shape, dtype = (entry.shape, reference["dtype"]) if reference["numpy"] else ((entry.nbytes,), np.uint8)
        data = np.empty(shape, dtype, "C" if entry.strides is None else "F")
        shard.copy_into(name, data.ctypes.data, data.nbytes)
        if reference["numpy"]:
            return data
        if entry.strides is not None:
            size = entry.nbytes // prod(entry.shape)
            strides = [size * each for each in entry.strides]
            data = np.ndarray(entry.shape, f"V{size}", data.data, strides=strides).ravel().view(np.uint8)
        return TreeTensor(reference["dtype"], entry.shape, data.data)


class _ShardView:
    """One rank's shard. Its references include the tensor's digests, so they are equal only if the tensors are."""

    def __init__(self, reader: ShardReader | DedupShardReader) -> None:
        self._reader = reader
        self.all_entries = reader.entries

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reader, name)

    @cached_property
    def hidden(self) -> Collection[str]:
        is_possible = any(name.startswith("extra.") for name in self.all_entries)
        return stored_names(self._reader.small) if is_possible else ()

    @cached_property
    def entries(self) -> dict[str, TensorEntry]:
        return {name: entry for name, entry in self.all_entries.items() if name not in self.hidden}

    def content(self, name: str) -> object:
        if name not in self.hidden or (entry := self.all_entries.get(name)) is None:
            return None
        own = self._reader._own if isinstance(self._reader, DedupShardReader) else self._reader
        return entry.shape, entry.strides, own.digests(name)

    @property
    def small(self) -> Any:
        aux_state: Any = self._reader.small
        if self.hidden:
            del aux_state[NAMES_KEY]
            aux_state["format"] = int(aux_state["format"].removesuffix(FORMAT_SUFFIX))
            aux_state["extra"] = map_leaves(aux_state["extra"], "extra", self._identify)
        return aux_state

    def _identify(self, _: str, leaf: object) -> object:
        return {**leaf, "content": self.content(leaf["value"]) or ()} if isinstance(leaf, dict) else leaf


class _ShardsView:
    def __init__(self, shards: SavedShards, views: Mapping[int, _ShardView]) -> None:
        self._shards, self._views = shards, views

    def __getattr__(self, name: str) -> Any:
        return getattr(self._shards, name)

    def image(self, rank: int) -> _ShardView:
        return _ShardView(self._shards.image(rank))

    def entries(self, rank: int) -> Mapping[str, TensorEntry]:
        return self._views[rank].entries

    def small(self, rank: int) -> Any:
        return self._views[rank].small
