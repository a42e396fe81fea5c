"""Reader for all shards of a checkpoint, used to resume with another world size or layout.

    resumed = session.resume(reshard=True)
    shards = resumed.shards
    fills = plan_reads(shards.saved(), wanted, rank=session.rank)    # raises if any range is missing
    shards.prefetch(fills)                                           # optional: fetches ahead, and frees what was read
    for fill in fills:
        shards.read(fill, address)                                   # reads only the requested bytes

At first only the shards with this rank's own state are open, which is all that an unchanged layout needs. The first
call that concerns another rank has the daemon provide the rest. They are then indexed once, and a shard is mapped
only if it is read. No descriptor is kept for any of them.

Shards that are not in the node's slots are partial: the daemon fetches the chunks that are read, and frees them again.

The daemon has already verified all data. Headers and auxiliary state are verified again on open. A chunk is verified
again on its first read if at least an eighth of it is requested. Sparser reads, such as a few columns of a large
matrix, rely on the daemon's check.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from math import prod
from types import TracebackType
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from baft_client.engine.base import CopyEngine
from baft_client.restore._chunk_window import ChunkLeaser, ChunkWindow
from baft_client.restore._shard_file import scan_shard
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baftd.checkpoint.model.dedup_groups import find_plan_conflict, job_plan, shards_to_load
from baftd.checkpoint.planning.reshard import (
    RangeRead,
    ReadGeometry,
    ReadPlan,
    ReadRequest,
    SavedSet,
    SavedTensor,
    read_geometry,
)
from baftd.checkpoint.planning.shard_index import ShardIndex
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.outline import ShardOutline
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import Box, format_box, split_row_major, volume
from baftd.errors import FormatError, UsageError, VerificationFailed
from baftd.wire.messages import RankShard, SlotShard
from baftd.wire.messages.chunk_lease import Chunk

__all__ = ["SavedShards", "split_aux_state"]

_COMPARED_ELEMENTS = 1 << 22
"""How many elements of two tensors are held in memory at a time to compare them."""


class _Shard(NamedTuple):
    """A shard whose header and auxiliary state have been verified."""

    source: SlotShard
    outline: ShardOutline
    aux_state: bytes


class SavedShards:
    """The shards of all ranks that saved one step. Not thread-safe."""

    def __init__(
        self,
        shards: Sequence[RankShard],
        engine: CopyEngine,
        *,
        job: str,
        world: int,
        step: int,
        lease: ChunkLeaser | None = None,
        list_all: Callable[[], Sequence[RankShard]] | None = None,
        rank: int = 0,
    ) -> None:
        """Read the headers and auxiliary state of `shards`.

        Args:
            shards: Location of each rank's shard, as reported by the daemon.
            engine: Engine that copies and hashes the data.
            job: Expected job name.
            world: Expected number of saving ranks.
            step: Expected step.
            lease: Requests chunks. Required if a shard is partial.
            list_all: Returns the shards of all ranks. Required if `shards` lacks some.
            rank: The reading rank, which decides among identical replicas.

        Raises:
            FormatError: A shard is missing, malformed or from another step.
            VerificationFailed: A header or auxiliary state does not match its digest.
        """
        self.bytes_read = 0
        """Number of bytes copied out of the shards so far."""
        self._engine = engine
        self._job = job
        self._world = world
        self._step = step
        self._lease = lease
        self._list_all = list_all
        self._window: ChunkWindow | None = None
        self._index = ShardIndex(rank)
        self._shards: dict[int, _Shard] = {}
        self._readers: dict[int, ShardReader] = {}
        self._is_closed = False
        if list_all is None:
            self._add_all(shards)
        elif not shards:
            self.open_all()
        else:
            self._add(shards)

    @classmethod
    def of_one_rank(cls, rank: int, image: ShardReader) -> SavedShards:
        """Wrap one rank's open shard, to read the tensor ranges that it contains."""
        own = [RankShard(rank, image._source)]
        shards = cls(own, image._engine, job=image.parsed.job, world=image.world, step=image.step, list_all=list)
        shards._list_all = None  # It only kept the constructor from demanding all ranks.
        shards._readers[rank] = image
        return shards

    # ------------------------------------------------------------------------------------ opening

    def open_all(self) -> None:
        """Index the shards of all ranks now, instead of when they are first needed.

        Raises:
            FormatError, VerificationFailed: As for the constructor.
            BaftError: The daemon cannot provide the shards.
        """
        if self._list_all is not None and len(self._shards) < self._world:
            self._check_open()
            self._add_all(self._list_all())

    def keep_metadata(self) -> None:
        """Index all shards unless the reader is closed, so that they can still be described after `restored()`."""
        if not self._is_closed:
            self.open_all()

    def _add_all(self, shards: Sequence[RankShard]) -> None:
        world, step = self._world, self._step
        missing = sorted(set(range(world)) - {shard.rank for shard in shards})
        if missing or len(shards) != world:
            raise FormatError(f"expected {world} shards for step {step}, got {len(shards)}; missing: {missing[:16]}.")
        self._add(shards)

    def _add(self, shards: Iterable[RankShard]) -> None:
        for shard in sorted(shards, key=lambda shard: shard.rank):
            if shard.rank not in self._shards:
                self._add_one(shard.rank, shard.image)
        if len(self._shards) == self._world and (conflict := find_plan_conflict(self._open_plans())):
            self.close()
            raise FormatError(f"step {self._step} is incomplete: {conflict}.")

    def _add_one(self, rank: int, source: SlotShard) -> None:
        if source.partial and (self._lease is None or not source.chunk_digests):
            raise FormatError(f"{source.path} is a partial shard, but its missing chunks cannot be requested.")
        outline, tensors, aux_state = scan_shard(source, self._job, rank)
        if (outline.world, outline.step) != (self._world, self._step):
            found = f"step {outline.step} of {outline.world} ranks"
            raise FormatError(f"{source.path} holds {found}, not step {self._step} of {self._world}.")
        if source.partial and self._window is None and self._lease is not None:
            self._window = ChunkWindow(self._lease)
        self._index.add(rank, tensors, source.chunk_digests)
        self._shards[rank] = _Shard(source, outline, aux_state)

    def _shard(self, rank: int) -> _Shard:
        if rank not in self._shards and 0 <= rank < self._world:
            self.open_all()
        return self._shards[rank]

    def _reader(self, rank: int) -> ShardReader:
        """Return the reader of a rank's file. It is created before any chunk is leased, and keeps that file mapped."""
        if rank not in self._readers:
            source = self._shard(rank).source
            self._check_open()
            self._readers[rank] = ShardReader(source, self._engine, job=self._job, rank=rank, window=self._window)
        return self._readers[rank]

    def _open_plans(self) -> dict[int, bytes]:
        return {rank: self._shards[rank].outline.plan for rank in sorted(self._shards)}

    def _dedup_group(self, rank: int) -> list[int]:
        """Return the ranks that saved under the same deduplication plan as `rank`."""
        plans = self._open_plans()
        group = {member: plans[member] for member in shards_to_load(plans, [rank])}
        if job_plan(plans[rank]) or find_plan_conflict(group):
            self.open_all()
        return shards_to_load(self._open_plans(), [rank])

    def _check_open(self) -> None:
        if self._is_closed:
            raise UsageError("the shard reader is closed: restored() was already called.")

    # ------------------------------------------------------------------------------------ metadata

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks whose shards can be read, in ascending order."""
        self.open_all()
        return tuple(sorted(self._shards))

    @property
    def plans(self) -> dict[int, bytes]:
        """The deduplication plan ID of each shard, by rank."""
        self.open_all()
        return self._open_plans()

    @property
    def _first(self) -> ShardOutline:
        return self._shards[min(self._shards)].outline

    @property
    def world(self) -> int:
        """Number of ranks that saved."""
        return self._world

    @property
    def step(self) -> int:
        """Step at which the checkpoint was taken."""
        return self._step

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
        image = self._reader(rank)
        return DedupShardReader(self, image, rank, self._dedup_group(rank)) if image.plan else image

    def entries(self, rank: int) -> Mapping[str, TensorEntry]:
        """Return the entries of one rank's shard, keyed by stored name. This parses its header, which is slow."""
        if self._is_closed and rank not in self._readers:
            self._shard(rank)
            return {tensor.stored_name: tensor.entry for group in self._index.groups for tensor in group.tensors(rank)}
        return self._reader(rank).entries

    def distinct_entries(self) -> list[tuple[str, TensorEntry]]:
        """Return the stored names and entries of all ranks, in rank order.

        Of those that differ only in their ranges, only the last is included.
        """
        self.open_all()
        return self._index.distinct_entries()

    def name_set(self, rank: int) -> Hashable:
        """Return a value that two ranks share only if their shards have tensors of the same names and aliases."""
        self._shard(rank)
        return self._index.name_set(rank)

    def small(self, rank: int) -> Any:
        """Decode and return a rank's auxiliary state. Raises `FormatError` if it is not a valid state tree."""
        return state_tree.decode(self._shard(rank).aux_state)

    def saved(
        self,
        *,
        base: Callable[[str], str] = str,
        exact: bool = False,
        compare: bool = True,
        without: Collection[str] = (),
    ) -> SavedSet:
        """Return an index of all saved tensors by name.

        Args:
            base: See `SavedSet`.
            exact: See `SavedSet`.
            compare: Whether replicas must be equal.
            without: The names of tensors to leave out.
        """
        self.open_all()
        saved = SavedSet(self.same_bytes if compare else None, base, exact, compare, sample_overlaps=compare)
        saved.add_groups(group for group in self._index.groups if group.names[0] not in without)
        return saved

    def same_bytes(self, a: SavedTensor, b: SavedTensor, box: Box | None = None) -> bool:
        """Return whether two saved tensors are equal within `box` of the global tensor.

        If `box` is None, they must have the same storage layout and contents. No data is read if the chunk digests
        decide the result.
        """
        same_layout = _storage_layout(a.entry) == _storage_layout(b.entry)
        if same_layout and self._digests(a) == self._digests(b):
            return True
        if box is None or (same_layout and volume(box) == prod(a.entry.shape)):
            return False
        pieces = split_row_major(box, _COMPARED_ELEMENTS)
        return all(self._view(a, piece).tobytes() == self._view(b, piece).tobytes() for piece in pieces)

    def _digests(self, tensor: SavedTensor) -> bytes:
        return self._reader(tensor.rank).digests(tensor.stored_name) if tensor.digests is None else tensor.digests

    def _view(self, tensor: SavedTensor, box: Box) -> npt.NDArray[np.void]:
        entry = tensor.entry
        shape = entry.shape if entry.global_shape is None else entry.global_shape
        wanted = ReadRequest(entry.name, entry.dtype, shape, box, entry.nbytes // prod(entry.shape))
        region = read_geometry(RangeRead(tensor, box), wanted)
        return self._reader(tensor.rank).region(tensor.stored_name, region, wanted.itemsize)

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
                image = self._reader(read.source.rank)
                if image.is_partial:
                    name = read.source.stored_name
                    region = read_geometry(read, fill.request)
                    reads[image.read_key(name, region)] = image.chunks(name, region, fill.request.itemsize)
        return reads

    def _prefer_local(self, read: RangeRead) -> RangeRead:
        """Redirect a read from a partial shard to a full local shard that has a tensor with the same digests."""
        source = read.source
        if not self._shard(source.rank).source.partial:
            return read
        local = self._local_tensors.get((_storage_layout(source.entry), self._digests(source)))
        return read if local is None else replace(read, source=SavedTensor(*local, source.entry))

    @cached_property
    def _local_tensors(self) -> dict[tuple[object, bytes], tuple[int, str]]:
        """Map the storage layout and digests of each tensor in a full shard to its rank and stored name."""
        readers = {rank: self._reader(rank) for rank, shard in sorted(self._shards.items()) if not shard.source.partial}
        return {
            (_storage_layout(entry), image.digests(name)): (rank, name)
            for rank, image in readers.items()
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
            self._reader(source.rank).copy_region(source.stored_name, region, part)
        except VerificationFailed as error:
            where = f"{format_box(read.box)} of tensor {source.entry.name!r}, saved by rank {source.rank}"
            raise VerificationFailed(f"{where}: {error.message}", hint=error.hint) from error
        self.bytes_read += part.nbytes

    # ------------------------------------------------------------------------------------ cleanup

    def close(self) -> None:
        """Unmap all slots. Safe to call twice."""
        self._is_closed = True
        for image in self._readers.values():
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
