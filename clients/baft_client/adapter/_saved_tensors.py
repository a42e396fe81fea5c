"""Read back the tensors that `LargeTensors` saved, and hide them from the code that loads the model."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from itertools import chain
from math import prod
from typing import Any, cast

import numpy as np

from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baft_client.source import Resumed
from baftd.checkpoint.planning.reshard import SavedSet
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.serialization.state_tree import TreeTensor
from baftd.errors import FormatError
from baftd.formats.extra_tensors import FORMAT_SUFFIX, NAMES_KEY, map_leaves, stored_names

__all__ = ["SavedTensors"]


class SavedTensors:
    """The large tensors of `extra` in the checkpoint that is being loaded."""

    def __init__(self) -> None:
        self._own: _ShardView | None = None
        self._all: _ShardsView | None = None

    @contextmanager
    def open(self, resumed: Resumed, rank: int) -> Iterator[Resumed]:
        """Yield the checkpoint without these tensors. Inside the block, `read` returns them."""
        if resumed.shards is not None:
            self._all = _ShardsView(resumed.shards, rank)
            resumed = replace(resumed, shards=cast("SavedShards", self._all))
        if resumed.image is not None and (own := _ShardView(resumed.image)).hidden:
            self._own = own
            resumed = replace(resumed, image=cast("ShardReader", own))
        try:
            yield resumed
        finally:
            self._own = self._all = None

    def read(self, reference: Mapping[str, Any]) -> object:
        """Return the NumPy array or `TreeTensor` for a reference, from the nearest shard that has those bytes."""
        name = reference["value"]
        shards = chain([self._own] if self._own else (), self._all.nearest_first() if self._all else ())
        shard = next((each for each in shards if each.content(name) == reference.get("content", ())), None)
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
    """All ranks' shards. Like `SavedShards`, it opens another rank's only when that is needed."""

    def __init__(self, shards: SavedShards, rank: int) -> None:
        self._shards = shards
        self._rank = rank
        self._views: dict[int, _ShardView] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._shards, name)

    def _view(self, rank: int) -> _ShardView:
        if rank not in self._views:
            self._views[rank] = _ShardView(self._shards._reader(rank))
        return self._views[rank]

    @cached_property
    def _hidden(self) -> Collection[str]:
        if not any(name.startswith("extra.") for name, _ in self._shards.distinct_entries()):
            return ()
        return {name for rank in self._shards.ranks for name in stored_names(self._shards.small(rank))}

    def nearest_first(self) -> Iterator[_ShardView]:
        """Yield the shards that are open, those in slots and this rank's first, and then all."""
        known = self._shards._shards
        yield from map(self._view, sorted(known, key=lambda rank: (known[rank].source.partial, rank != self._rank)))
        yield from map(self._view, self._shards.ranks)

    def image(self, rank: int) -> _ShardView:
        return _ShardView(self._shards.image(rank))

    def entries(self, rank: int) -> Mapping[str, TensorEntry]:
        return self._view(rank).entries

    def distinct_entries(self) -> list[tuple[str, TensorEntry]]:
        return [(name, entry) for name, entry in self._shards.distinct_entries() if name not in self._hidden]

    def saved(self, **options: Any) -> SavedSet:
        return self._shards.saved(**options, without=self._hidden)

    def small(self, rank: int) -> Any:
        aux_state = self._shards.small(rank)
        return self._view(rank).small if stored_names(aux_state) else aux_state
