"""Reader for all shards of a checkpoint, used to resume with another world size or layout.

    resumed = session.resume(reshard=True)
    shards = resumed.shards
    fills = plan_reads(shards.saved(), wanted, rank=session.rank)    # raises if any range is missing
    shards.prefetch(fills)                                           # optional: fetches ahead, and frees what was read
    for fill in fills:
        shards.read(fill, address)                                   # reads only the requested bytes

Shards that are not in the node's slots are partial: the daemon fetches the chunks that are read, and frees them again.

The daemon has already verified all data. Headers and auxiliary state are verified again on open. A chunk is verified
again on its first read if at least an eighth of it is requested. Sparser reads, such as a few columns of a large
matrix, rely on the daemon's check.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from math import prod
from types import TracebackType
from typing import Any

import numpy as np
import numpy.typing as npt

from baft_client.engine.base import CopyEngine
from baft_client.restore._chunk_window import ChunkLeaser, ChunkWindow
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baftd.checkpoint.model.dedup_groups import find_plan_conflict
from baftd.checkpoint.planning.reshard import (
    RangeRead,
    ReadGeometry,
    ReadPlan,
    ReadRequest,
    SavedSet,
    SavedTensor,
    read_geometry,
)
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import Box, format_box, split_row_major, volume
from baftd.errors import FormatError, UsageError, VerificationFailed
from baftd.wire.messages import RankShard
from baftd.wire.messages._chunk_lease import Chunk

__all__ = ["SavedShards", "split_aux_state"]

_COMPARED_ELEMENTS = 1 << 22
"""How many elements of two tensors are held in memory at a time to compare them."""


class SavedShards:
    """The open shards of all ranks that saved one step. Not thread-safe."""

    def __init__(
        self,
        shards: Sequence[RankShard],
        engine: CopyEngine,
        *,
        job: str,
        world: int,
        step: int,
        lease: ChunkLeaser | None = None,
    ) -> None:
        """Map all slots and read their headers and auxiliary state.

        Args:
            shards: Location of each rank's shard, as reported by the daemon.
            engine: Engine that copies and hashes the data.
            job: Expected job name.
            world: Expected number of saving ranks.
            step: Expected step.
            lease: Requests chunks. Required if a shard is partial.

        Raises:
            FormatError: A shard is missing, malformed or from another step.
            VerificationFailed: A header or auxiliary state does not match its digest.
        """
        self.bytes_read = 0
        """Number of bytes copied out of the shards so far."""
        has_partial = any(shard.image.partial for shard in shards)
        self._window = ChunkWindow(lease) if lease is not None and has_partial else None
        self._images: dict[int, ShardReader] = {}
        missing = sorted(set(range(world)) - {shard.rank for shard in shards})
        if missing or len(shards) != world:
            raise FormatError(f"expected {world} shards for step {step}, got {len(shards)}; missing: {missing[:16]}.")
        try:
            for shard in sorted(shards, key=lambda shard: shard.rank):
                image = ShardReader(shard.image, engine, job=job, rank=shard.rank, window=self._window)
                self._images[shard.rank] = image
                if (image.world, image.step) != (world, step):
                    found = f"step {image.step} of {image.world} ranks"
                    raise FormatError(f"{shard.image.path} holds {found}, not step {step} of {world}.")
            if conflict := find_plan_conflict(self.plans):
                raise FormatError(f"step {step} is incomplete: {conflict}.")
        except BaseException:
            self.close()
            raise

    @classmethod
    def of_one_rank(cls, rank: int, image: ShardReader) -> SavedShards:
        """Wrap one rank's open shard, to read the tensor ranges that it contains."""
        shards = cls.__new__(cls)
        shards.bytes_read = 0
        shards._window = None
        shards._images = {rank: image}
        return shards

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks whose shards are open, in ascending order."""
        return tuple(self._images)

    @property
    def plans(self) -> dict[int, bytes]:
        """The deduplication plan ID of each open shard, by rank."""
        return {rank: image.plan for rank, image in self._images.items()}

    @property
    def _first(self) -> ShardReader:
        return next(iter(self._images.values()))

    @property
    def world(self) -> int:
        """Number of ranks that saved."""
        return self._first.world

    @property
    def step(self) -> int:
        """Step at which the checkpoint was taken."""
        return self._first.step

    @property
    def saved_at(self) -> int | None:
        """Return when the snapshot was taken, in seconds since 1970, or None if that was not recorded."""
        return self._first.saved_at

    @property
    def updates(self) -> int:
        """Number of optimizer updates at that step."""
        return self._first.updates

    def image(self, rank: int) -> ShardReader | DedupShardReader:
        """Return a reader for the full state that `rank` held. Raises `KeyError` for an unknown rank.

        If the checkpoint is deduplicated, the reader also uses the shards of other ranks.
        """
        image = self._images[rank]
        return DedupShardReader(self, image, rank) if image.plan else image

    def entries(self, rank: int) -> Mapping[str, TensorEntry]:
        """Return the entries of one rank's shard, keyed by stored name."""
        return self._images[rank].entries

    def small(self, rank: int) -> Any:
        """Decode and return a rank's auxiliary state. Raises `FormatError` if it is not a valid state tree."""
        return self._images[rank].small

    def saved(self, *, base: Callable[[str], str] = str, exact: bool = False) -> SavedSet:
        """Return an index of all saved tensors by name. The arguments are passed to `SavedSet.of`."""
        saved = {rank: image.entries.items() for rank, image in self._images.items()}
        return SavedSet.of(saved, self.same_bytes, base=base, exact=exact, compare_stable=True, sample_overlaps=True)

    def same_bytes(self, a: SavedTensor, b: SavedTensor, box: Box | None = None) -> bool:
        """Return whether two saved tensors are equal within `box` of the global tensor.

        If `box` is None, they must have the same storage layout and contents. No data is read if the chunk digests
        decide the result.
        """
        first, second = self._images[a.rank], self._images[b.rank]
        same_layout = _storage_layout(a.entry) == _storage_layout(b.entry)
        if same_layout and first.digests(a.stored_name) == second.digests(b.stored_name):
            return True
        if box is None or (same_layout and volume(box) == prod(a.entry.shape)):
            return False
        pieces = split_row_major(box, _COMPARED_ELEMENTS)
        return all(self._view(a, piece).tobytes() == self._view(b, piece).tobytes() for piece in pieces)

    def _view(self, tensor: SavedTensor, box: Box) -> npt.NDArray[np.void]:
        entry = tensor.entry
        shape = entry.shape if entry.global_shape is None else entry.global_shape
        wanted = ReadRequest(entry.name, entry.dtype, shape, box, entry.nbytes // prod(entry.shape))
        region = read_geometry(RangeRead(tensor, box), wanted)
        return self._images[tensor.rank].region(tensor.stored_name, region, wanted.itemsize)

    # ------------------------------------------------------------------------------------ reading

    def prefetch(self, fills: Iterable[ReadPlan]) -> None:
        """Announce the remaining reads in their order, so that their remote data is fetched in few requests.

        The node may then free everything else that this rank has read. Other reads remain possible.

        Raises:
            NoRoom: Not even one chunk fits in the node's shared memory.
            Degraded: No source can supply the data.
        """
        if self._window is not None:
            self._window.plan(self._remote_reads(fills))

    def _remote_reads(self, fills: Iterable[ReadPlan]) -> dict[Hashable, list[Chunk]]:
        """Return the chunks of each read from a partial shard."""
        reads = {}
        for fill in fills:
            for read in map(self._prefer_local, fill.reads):
                image = self._images[read.source.rank]
                if image.is_partial:
                    name = read.source.stored_name
                    region = read_geometry(read, fill.request)
                    reads[image.read_key(name, region)] = image.chunks(name, region, fill.request.itemsize)
        return reads

    def _prefer_local(self, read: RangeRead) -> RangeRead:
        """Redirect a read from a partial shard to a full local shard that has a tensor with the same digests."""
        source = read.source
        image = self._images[source.rank]
        if not image.is_partial:
            return read
        local = self._local_tensors.get((_storage_layout(source.entry), image.digests(source.stored_name)))
        return read if local is None else replace(read, source=SavedTensor(*local, source.entry))

    @cached_property
    def _local_tensors(self) -> dict[tuple[object, bytes], tuple[int, str]]:
        """Map the storage layout and digests of each tensor in a full shard to its rank and stored name."""
        return {
            (_storage_layout(entry), image.digests(name)): (rank, name)
            for rank, image in self._images.items()
            if not image.is_partial
            for name, entry in image.entries.items()
        }

    def read(self, fill: ReadPlan, address: int) -> None:
        """Copy the requested box to the contiguous, row-major buffer of `fill.wanted.nbytes` bytes at `address`.

        Raises:
            VerificationFailed: A chunk does not match its digest. The message names the tensor, rank and range.
        """
        if fill.request.nbytes:
            shape = tuple(stop - start for start, stop in fill.request.box)
            memory = memoryview((ctypes.c_char * fill.request.nbytes).from_address(address)).cast("B")
            flat = np.frombuffer(memory, dtype=np.dtype((np.void, fill.request.itemsize)))
            self.read_array(fill, flat.reshape(shape))

    def read_array(self, fill: ReadPlan, target: npt.NDArray[Any]) -> None:
        """Copy the requested box into an array with the same shape and item size. The array may have any strides.

        Raises:
            UsageError: The array has another shape or item size.
            VerificationFailed: A chunk does not match its digest.
        """
        wanted = fill.request
        shape = tuple(stop - start for start, stop in wanted.box)
        if target.shape != shape or target.itemsize != wanted.itemsize:
            raise UsageError(
                f"{format_box(wanted.box)} of tensor {wanted.name!r} has shape {shape} with {wanted.itemsize}-byte "
                f"elements, but the array has shape {target.shape} with {target.itemsize}-byte elements."
            )
        if self._window is not None and not self._window.expects_reads:
            self._window.expect(self._remote_reads([fill]))
        for read in map(self._prefer_local, fill.reads):
            index: list[Any] = [
                slice(start - low, stop - low) for (start, stop), (low, _) in zip(read.box, wanted.box, strict=True)
            ]
            index.append(...)  # yields a view instead of a scalar for a 0-dimensional array
            self._copy(read, read_geometry(read, wanted), target[tuple(index)])

    def _copy(self, read: RangeRead, region: ReadGeometry, part: npt.NDArray[Any]) -> None:
        source = read.source
        try:
            self._images[source.rank].copy_region(source.stored_name, region, part)
        except VerificationFailed as error:
            where = f"{format_box(read.box)} of tensor {source.entry.name!r}, saved by rank {source.rank}"
            raise VerificationFailed(f"{where}: {error.message}", hint=error.hint) from error
        self.bytes_read += part.nbytes

    # ------------------------------------------------------------------------------------ cleanup

    def close(self) -> None:
        """Unmap all slots. Safe to call twice."""
        for image in self._images.values():
            image.close()

    def __enter__(self) -> SavedShards:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _storage_layout(entry: TensorEntry) -> tuple[object, ...]:
    """Return the fields that must match for equal bytes to imply equal tensors."""
    return entry.dtype, entry.shape, entry.strides, entry.global_shape, entry.ranges


def split_aux_state(
    trees: Mapping[int, Mapping[str, Any]], groups: Sequence[str] = (), *, allow_missing: bool = False
) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Return the items that are identical on all ranks, and the names of the remaining items.

    State that differs between ranks, such as RNG state or a data position, cannot be assigned to a rank of another
    layout. The items in `groups` are dicts, whose own items are carried separately and named "<group>.<name>". With
    `allow_missing`, only the ranks that have an item must agree on it.
    """
    carried: dict[str, Any] = {}
    names = dict.fromkeys(name for tree in trees.values() for name in tree if name not in groups)
    for name in names:
        values = [tree[name] for tree in trees.values() if name in tree]
        if (allow_missing or len(values) == len(trees)) and state_tree.all_equal(values):
            carried[name] = values[0]
    lost = sorted(names.keys() - carried.keys())
    for group in groups:
        items = {rank: tree.get(group, {}) for rank, tree in trees.items()}
        carried[group], differing = split_aux_state(items, allow_missing=allow_missing)
        lost += [f"{group}.{name}" for name in differing]
    return carried, tuple(lost)
