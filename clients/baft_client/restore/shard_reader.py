"""Reader for one serialized shard in a slot that the daemon holds for the restore.

Data is verified while it is copied to the caller's memory. Restored tensors never alias the slot. In a partial shard,
chunks are leased from the daemon for as long as they are being copied.
"""

from __future__ import annotations

import ctypes
from collections.abc import Hashable, Iterable, Iterator
from functools import partial
from itertools import pairwise, product
from types import TracebackType
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from baft_client._parallel import map_parallel, split_range
from baft_client.engine.base import CopyEngine
from baft_client.restore import pages
from baft_client.restore._chunk_window import ChunkWindow
from baft_client.restore._shard_file import check_digests, check_source, map_image, open_slot, read_header
from baftd.checkpoint.planning.reshard import ReadGeometry
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.header import ShardHeader, parse_shard_header
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, TensorEntry, TensorPlacement, root_digest
from baftd.errors import FormatError, ModelMismatch, UsageError, VerificationFailed
from baftd.memory.slot_file import SlotFile
from baftd.wire.messages import SlotShard
from baftd.wire.messages.chunk_lease import Chunk

__all__ = ["ShardReader"]

MAX_VERIFY_RATIO = 8
"""Maximum number of bytes to hash for each byte that is copied."""

_UNITS = {1: "u1", 2: "u2", 4: "u4", 8: "u8", 16: "c16"}
"""The NumPy type used to copy elements of each size."""


class _Run(NamedTuple):
    """Consecutive chunks of a tensor."""

    placement: TensorPlacement
    start: int
    """Byte offset in the tensor, a multiple of the chunk size."""
    nbytes: int
    destination: int | None
    """Where to copy them, or None to only verify them."""


class ShardReader:
    """Reads and verifies one rank's shard. Not thread-safe.

    Tensors are addressed by stored name: `entry.name`, or `name@start:stop,...` if several ranges of one tensor were
    saved. `stored_names` lists them.
    """

    def __init__(
        self,
        source: SlotShard,
        engine: CopyEngine,
        *,
        job: str,
        rank: int,
        threads: int = 0,
        window: ChunkWindow | None = None,
    ) -> None:
        """Map the slot and read its header.

        Args:
            source: Location of the shard, as reported by the daemon.
            engine: Engine that copies and hashes the data.
            job: Expected job name.
            rank: Expected rank.
            threads: Number of threads that copy and verify. 0 uses one per available CPU, up to 8.
            window: Makes chunks readable. Required if the shard is partial.

        Raises:
            FormatError: The shard is malformed or belongs to another job or rank.
            VerificationFailed: The header or auxiliary state does not match its digest.
        """
        if source.partial and (window is None or not source.chunk_digests):
            raise FormatError(f"{source.path} is a partial shard, but its missing chunks cannot be requested.")
        self.is_partial = source.partial
        """Whether tensor data must be fetched before it is read."""
        self._window = window if source.partial else None
        self._engine = engine
        self._threads = threads
        self._source = source
        self._expected_digests = source.chunk_digests
        with open_slot(source) as slot:
            self._read_metadata(slot, job, rank)
            self._image: npt.NDArray[np.uint8] | None = map_image(slot)
        self._address = int(self._image.ctypes.data)

    def _read_metadata(self, slot: SlotFile, job: str, rank: int) -> None:
        header = read_header(slot, self._source)
        self.parsed: ShardHeader = parse_shard_header(header)
        chunks = self.parsed.all_chunks()
        check_source(self._source, self.parsed, len(chunks), job, rank)
        self._actual_digests = self.parsed.digest_table(self.parsed.aux_length)
        self._verified = np.zeros(len(chunks), dtype=bool)
        self._by_name = {placement.stored_name: placement for placement in self.parsed.placements}
        for pad in self.parsed.pads:
            self._verify_bytes("padding", pad.first_chunk, slot.pread(pad.offset, pad.nbytes), pad.nbytes)
        self._verify_bytes("the header", 0, header, len(header))
        small = slot.pread(self.parsed.aux_offset, self.parsed.aux_length)
        self._verify_bytes("the auxiliary state", self.parsed.aux_first_chunk, small, len(small))
        self._small_bytes = small

    @property
    def stored_names(self) -> tuple[str, ...]:
        """Names of all tensors, in storage order."""
        return tuple(self._by_name)

    @property
    def entries(self) -> dict[str, TensorEntry]:
        """Tensor entries, keyed by stored name."""
        return {name: placement.entry for name, placement in self._by_name.items()}

    @property
    def step(self) -> int:
        """Step at which the checkpoint was taken."""
        return self.parsed.step

    @property
    def saved_at(self) -> int | None:
        """Return when the snapshot was taken, in seconds since 1970, or None if that was not recorded."""
        return self.parsed.saved_at

    @property
    def updates(self) -> int:
        """Number of optimizer updates at that step."""
        return self.parsed.updates

    @property
    def plan(self) -> bytes:
        """ID of the deduplication plan. Empty if the shard contains everything that its rank held."""
        return self.parsed.plan

    @property
    def held(self) -> tuple[TensorEntry, ...]:
        """Entries of all tensors that the rank registered, including those that other ranks saved."""
        return self.parsed.registered

    @property
    def world(self) -> int:
        """Number of ranks that saved."""
        return self.parsed.world

    @property
    def small(self) -> object:
        """The auxiliary state, decoded on each access. Raises `FormatError` if it is not a valid state tree."""
        return state_tree.decode(self._small_bytes)

    def copy_into(self, name: str, address: int, nbytes: int) -> None:
        """Copy a tensor to the caller's memory and verify it during the copy.

        Args:
            name: Stored name of the tensor.
            address: Start of at least `nbytes` writable bytes, C-contiguous or with the entry's strides.
            nbytes: Expected size of the tensor.

        Raises:
            ModelMismatch: The tensor does not exist or has another size.
            VerificationFailed: The data does not match its digest. The destination already contains it.
        """
        self.copy_all([(name, address, nbytes)])

    def copy_all(self, copies: Iterable[tuple[str, int, int]]) -> None:
        """Run `copy_into` for each (name, address, nbytes). This is faster, because threads share all the tensors."""
        runs: list[_Run] = []
        for name, address, nbytes in copies:
            placement = self._placement(name)
            if placement.nbytes != nbytes:
                saved = placement.nbytes
                raise ModelMismatch(f"tensor {name!r} has {nbytes} bytes here and {saved} in step {self.step}.")
            runs.append(_Run(placement, 0, nbytes, address))
        self._check_open()
        self._fetch_and_read(runs)

    def _fetch_and_read(self, runs: list[_Run]) -> None:
        """Like `_read`, for chunks that may have to be fetched first."""
        if self._window is None:
            self._read(runs)
            return
        pieces: dict[Chunk, list[_Run]] = {}
        for placement, start, nbytes, destination in runs:
            for offset in range(0, nbytes, CHUNK):
                chunk = (self.parsed.rank, placement.first_chunk + (start + offset) // CHUNK)
                address = None if destination is None else destination + offset
                piece = _Run(placement, start + offset, min(CHUNK, nbytes - offset), address)
                pieces.setdefault(chunk, []).append(piece)
        for batch in self._window.read(None, lambda: list(pieces)):
            self._read(piece for chunk in batch for piece in pieces[chunk])

    def _read(self, runs: Iterable[_Run]) -> None:
        """Verify runs of chunks, and copy those that have a destination."""
        pieces = [
            _Run(placement, start + offset, length, None if destination is None else destination + offset)
            for placement, start, nbytes, destination in runs
            for offset, length in split_range(nbytes)
        ]
        found = map_parallel(self._read_piece, pieces, sum(piece.nbytes for piece in pieces), self._threads)
        for (placement, start, _, _), digests in zip(pieces, found, strict=True):
            self._record(f"tensor {placement.stored_name!r}", placement.first_chunk + start // CHUNK, digests)

    def _read_piece(self, piece: _Run) -> bytes:
        """Copy a piece, if it has a destination, and return its digests. Any thread."""
        source = self._address + piece.placement.offset + piece.start
        if piece.destination is None:
            return self._engine.digest(source, piece.nbytes)
        pages.populate(piece.destination, piece.nbytes)
        digests = self._engine.copy_digest(source, piece.destination, piece.nbytes)
        pages.unmap_shared(source, piece.nbytes)  # `close` would do it in one thread
        return digests

    def array(self, name: str) -> npt.NDArray[np.uint8]:
        """Return a verified copy of a tensor as a flat uint8 array. Raises the same errors as `copy_into`."""
        placement = self._placement(name)
        out = np.empty(placement.nbytes, dtype=np.uint8)
        self.copy_into(name, int(out.ctypes.data), placement.nbytes)
        return out

    def copy_region(self, name: str, region: ReadGeometry, target: npt.NDArray[Any]) -> None:
        """Copy a region of a tensor, verifying each chunk that it touches once.

        Verification is skipped if less than an eighth of those chunks is requested, or if the daemon sent no chunk
        digests. The daemon has already verified the shard.

        Args:
            name: Stored name of the tensor.
            region: The elements to copy. Its target offset and strides are ignored.
            target: Writable array with the region's shape and element size, and any strides.

        Raises:
            ModelMismatch: The tensor does not exist.
            VerificationFailed: A chunk does not match its digest. The target may contain some of its bytes.
        """
        placement = self._placement(name)
        self._check_open()
        if target.shape != region.shape:
            raise UsageError(f"a region of shape {region.shape} of tensor {name!r} does not fit shape {target.shape}.")
        if not target.size:
            return
        _check_inside(placement, region, target.itemsize)
        if self._window is None:
            self._copy_readable(placement, region, target)
            return
        batches = self._window.read(self.read_key(name, region), partial(self.chunks, name, region, target.itemsize))
        if CHUNK % target.itemsize:  # an element can span two chunks, so copy single bytes
            region = region._replace(shape=(*region.shape, target.itemsize), source_strides=(*region.source_strides, 1))
            target = target[..., np.newaxis].view(np.uint8)
        for batch in batches:
            start = (batch[0][1] - placement.first_chunk) * CHUNK
            stop = (batch[-1][1] + 1 - placement.first_chunk) * CHUNK
            for piece, piece_target in _clip(region, target, start, stop):
                self._copy_readable(placement, piece, piece_target)

    def _copy_readable(self, placement: TensorPlacement, region: ReadGeometry, target: npt.NDArray[Any]) -> None:
        run = target.nbytes if _is_contiguous(region, target.itemsize) and target.flags.c_contiguous else 0
        if run >= CHUNK:
            self._copy_run(placement, region.source_offset, int(target.ctypes.data), run)
            return
        spans = list(_spans(region, target.itemsize))
        touched = [(start // CHUNK, -(-stop // CHUNK)) for start, stop in spans]
        touched_bytes = sum(min(last * CHUNK, placement.nbytes) - first * CHUNK for first, last in touched)
        if touched_bytes <= MAX_VERIFY_RATIO * target.nbytes:
            for first, last in touched:
                self._verify(placement, first, last)
        source = self._view(placement, region, target.itemsize)
        np.copyto(_as_units(target), _as_units(source), casting="no")

    def region(self, name: str, region: ReadGeometry, itemsize: int) -> npt.NDArray[np.void]:
        """Return an unverified view of a region, valid until `close`. For a partial shard, return a copy."""
        placement = self._placement(name)
        self._check_open()
        _check_inside(placement, region, itemsize)
        if not self.is_partial:
            return self._view(placement, region, itemsize)
        copy = np.empty(region.shape, np.dtype((np.void, itemsize)))
        self.copy_region(name, region, copy)
        return copy

    def _view(self, placement: TensorPlacement, region: ReadGeometry, itemsize: int) -> npt.NDArray[np.void]:
        return np.ndarray(
            region.shape,
            np.dtype((np.void, itemsize)),
            self._image,
            placement.offset + region.source_offset,
            region.source_strides,
        )

    def digests(self, name: str) -> bytes:
        """Return the tensor's 16-byte chunk digests, computing them if the daemon sent none."""
        placement = self._placement(name)
        start = DIGEST_BYTES * placement.first_chunk
        if self._expected_digests:
            return bytes(self._expected_digests[start : start + DIGEST_BYTES * placement.chunk_count])
        self._verify(placement, 0, placement.chunk_count)
        return bytes(self._actual_digests[start : start + DIGEST_BYTES * placement.chunk_count])

    def chunks(self, name: str, region: ReadGeometry, itemsize: int) -> list[Chunk]:
        """Return the chunks that a region of a tensor touches, in ascending order."""
        first = self._placement(name).first_chunk
        spans = _spans(region, itemsize) if all(region.shape) else ()
        touched = {number for start, stop in spans for number in range(start // CHUNK, -(-stop // CHUNK))}
        return [(self.parsed.rank, first + number) for number in sorted(touched)]

    def read_key(self, name: str, region: ReadGeometry) -> Hashable:
        """Identify a call of `copy_region` to the `ChunkWindow`."""
        return self.parsed.rank, name, region

    def _copy_run(self, placement: TensorPlacement, start: int, address: int, nbytes: int) -> None:
        """Copy a contiguous byte range of a tensor. Full chunks are hashed during the copy, by several threads."""
        stop = start + nbytes
        first, last = -(-start // CHUNK), stop // CHUNK if stop < placement.nbytes else placement.chunk_count
        head, tail = min(first * CHUNK, stop), max(min(last * CHUNK, stop), min(first * CHUNK, stop))
        base = self._address + placement.offset
        for at, end in ((start, head), (tail, stop)):
            if at < end:
                self._verify(placement, at // CHUNK, -(-end // CHUNK))
                ctypes.memmove(address + at - start, base + at, end - at)
        if head < tail:
            self._read([_Run(placement, head, tail - head, address + head - start)])

    def _verify(self, placement: TensorPlacement, first: int, last: int) -> None:
        """Verify the chunks in [first, last) of a tensor that have not been verified yet."""
        if runs := self._unverified(placement, first, last):
            self._check_open()
            self._read(runs)

    def _unverified(self, placement: TensorPlacement, first: int, last: int) -> list[_Run]:
        done = self._verified[placement.first_chunk + first : placement.first_chunk + last]
        if done.all():
            return []
        runs = []
        for start, stop in _gaps(done):
            at, end = (first + start) * CHUNK, min((first + stop) * CHUNK, placement.nbytes)
            runs.append(_Run(placement, at, end - at, None))
        return runs

    def _placement(self, name: str) -> TensorPlacement:
        placement = self._by_name.get(name)
        if placement is None:
            raise ModelMismatch(f"step {self.step} of rank {self.parsed.rank} holds no tensor {name!r}.")
        return placement

    def verify_rest(self) -> None:
        """Verify all remaining chunks, then the root digest of the shard.

        Raises:
            VerificationFailed: A digest does not match. The message names the tensor if the daemon sent chunk digests.
        """
        self._check_open()
        runs: list[_Run] = []
        for placement in self.parsed.placements:
            runs += self._unverified(placement, 0, placement.chunk_count)
        self._fetch_and_read(runs)
        if root_digest(self._actual_digests, self.parsed.length) != self._source.digest:
            raise VerificationFailed(
                f"step {self.step} in {self._source.path} does not match its root digest.",
                hint="The next run will skip this checkpoint.",
            )

    def _verify_bytes(self, what: str, first_chunk: int, data: bytes, nbytes: int) -> None:
        if nbytes:
            address = np.frombuffer(data, dtype=np.uint8)
            self._record(what, first_chunk, self._engine.digest(int(address.ctypes.data), nbytes))

    def _record(self, what: str, first_chunk: int, digests: bytes) -> None:
        start, stop = DIGEST_BYTES * first_chunk, DIGEST_BYTES * first_chunk + len(digests)
        check_digests(self._source, self.step, what, first_chunk, digests)
        self._actual_digests[start:stop] = digests
        self._verified[first_chunk : first_chunk + len(digests) // DIGEST_BYTES] = True

    def placement(self, name: str) -> TensorPlacement:
        """Return the position of a tensor in the shard. Raises `KeyError` for an unknown name."""
        return self._by_name[name]

    def _check_open(self) -> None:
        if self._image is None:
            raise UsageError("the shard reader is closed: restored() was already called.")

    def close(self) -> None:
        """Unmap the slot. A view from `region` keeps it mapped. Safe to call twice."""
        self._image = None

    def __enter__(self) -> ShardReader:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _last_offset(region: ReadGeometry) -> int:
    """Return the offset of a region's last element in the saved tensor."""
    steps = zip(region.shape, region.source_strides, strict=True)
    return region.source_offset + sum((count - 1) * stride for count, stride in steps)


def _check_inside(placement: TensorPlacement, region: ReadGeometry, itemsize: int) -> None:
    if region.source_offset < 0 or _last_offset(region) + itemsize > placement.nbytes:
        raise UsageError(f"a region of tensor {placement.stored_name!r} extends outside its {placement.nbytes} bytes.")


def _clip(
    region: ReadGeometry, target: npt.NDArray[Any], start: int, stop: int
) -> Iterator[tuple[ReadGeometry, npt.NDArray[Any]]]:
    """Yield the parts of a region and of its target whose elements are saved at offsets in [start, stop)."""
    first, last = region.source_offset, _last_offset(region)
    if last < start or first >= stop:
        return
    if start <= first and last < stop:
        yield region, target
        return
    # Along the outermost axis in memory, separate the rows that contain a boundary from those on either side.
    stride, axis = max((stride, axis) for axis, stride in enumerate(region.source_strides) if region.shape[axis] > 1)
    count = region.shape[axis]
    edges = {0, count}
    for boundary in (start, stop):
        if first < boundary <= last:
            row = min((boundary - first) // stride, count - 1)
            edges.update((row, row + 1))
    for low, high in pairwise(sorted(edges)):
        rows = target[(slice(None),) * axis + (slice(low, high),)]
        yield from _clip(region._replace(shape=rows.shape, source_offset=first + low * stride), rows, start, stop)


def _is_contiguous(region: ReadGeometry, itemsize: int) -> bool:
    """Return whether a region is contiguous and row-major in the saved tensor."""
    expected = itemsize
    for count, stride in zip(reversed(region.shape), reversed(region.source_strides), strict=True):
        if count != 1 and stride != expected:
            return False
        expected *= count
    return True


def _spans(region: ReadGeometry, itemsize: int) -> Iterator[tuple[int, int]]:
    """Yield byte ranges that cover a region, leaving out every gap larger than a chunk."""
    far: list[range] = []
    near = itemsize
    for count, stride in zip(region.shape, region.source_strides, strict=True):
        if stride > CHUNK:
            far.append(range(0, count * stride, stride))
        else:
            near += (count - 1) * stride
    for offsets in product(*far):
        start = region.source_offset + sum(offsets)
        yield start, start + near


def _gaps(done: npt.NDArray[np.bool_]) -> Iterator[tuple[int, int]]:
    """Yield the index ranges in which `done` is False."""
    edges = np.flatnonzero(np.diff(np.concatenate(([True], done, [True]))))
    yield from edges.reshape(-1, 2).tolist()


def _as_units(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """View an array as a numeric type of the same item size.

    NumPy copies such types quickly and exactly with any strides.
    """
    return array.view(_UNITS.get(array.itemsize, array.dtype))
