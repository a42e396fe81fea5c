"""Access to the file of a shard that the daemon has named, without keeping a descriptor for it."""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref

import numpy as np
import numpy.typing as npt

from baftd.checkpoint.serialization.header import ShardHeader, header_length
from baftd.checkpoint.serialization.outline import ShardOutline, TensorRow, read_outline
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, digest, root_digest
from baftd.errors import FormatError, TryAgain, VerificationFailed
from baftd.memory.slot_file import IMAGE_OFFSET, SlotFile
from baftd.wire.messages import SlotShard

_MAP_FAILED = -1

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
_libc.mmap.restype = ctypes.c_ssize_t
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]


class _Mapping:
    """A read-only mapping that ends with its last reference. `mmap.mmap` would keep a descriptor."""

    def __init__(self, slot: SlotFile) -> None:
        address = _libc.mmap(None, slot.size, mmap.PROT_READ, mmap.MAP_SHARED, slot.fd, 0)
        if address == _MAP_FAILED:
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code), slot.path)
        weakref.finalize(self, _libc.munmap, address, slot.size).atexit = False
        self.__array_interface__ = {"version": 3, "typestr": "|u1", "shape": (slot.size,), "data": (address, True)}


def map_image(slot: SlotFile) -> npt.NDArray[np.uint8]:
    """Return a read-only view of the slot's shard, which stays valid after the slot is closed or deleted."""
    return np.asarray(_Mapping(slot))[IMAGE_OFFSET:]


def open_slot(source: SlotShard) -> SlotFile:
    """Open the file of a shard. Raises `TryAgain` if the daemon has removed a partial one."""
    try:
        return SlotFile.open_ro(source.path)
    except FileNotFoundError as error:
        if not source.partial:
            raise
        raise TryAgain(
            f"{source.path} was removed during the load, because another rank failed or the daemon restarted.",
            hint="Restart the job; the checkpoint is unchanged.",
        ) from error


def read_header(slot: SlotFile, source: SlotShard) -> bytes:
    """Return the unverified header. Raises `FormatError`."""
    if source.offset != IMAGE_OFFSET or source.length > slot.capacity:
        raise FormatError(
            f"slot {slot.path} has a capacity of {slot.capacity} bytes, but the shard has {source.length}."
        )
    data_offset = header_length(slot.pread(0, 8))
    if data_offset > source.length:
        raise FormatError(f"the shard in {slot.path} is truncated inside its header.")
    return slot.pread(0, data_offset)


def check_source(source: SlotShard, found: ShardHeader | ShardOutline, chunk_count: int, job: str, rank: int) -> None:
    """Raise `FormatError` or `VerificationFailed` unless a header and the daemon describe the same, expected shard."""
    path, digests = source.path, source.chunk_digests
    if found.length != source.length:
        raise FormatError(f"the shard in {path} has {found.length} bytes, but the daemon reported {source.length}.")
    if (found.job, found.rank) != (job, rank):
        raise FormatError(f"slot {path} holds rank {found.rank} of job {found.job}, not rank {rank} of {job}.")
    if digests and len(digests) != DIGEST_BYTES * chunk_count:
        raise FormatError(f"got {len(digests)} bytes of digests for the {chunk_count} chunks of {path}.")
    if digests and root_digest(digests, source.length) != source.digest:
        raise VerificationFailed(f"the chunk digests of {path} do not match its root digest.")


def check_digests(source: SlotShard, step: int, what: str, first_chunk: int, digests: bytes) -> None:
    """Raise `VerificationFailed` if the daemon has sent other digests for these chunks."""
    start = DIGEST_BYTES * first_chunk
    if source.chunk_digests and digests != source.chunk_digests[start : start + len(digests)]:
        raise VerificationFailed(
            f"{what} of step {step} in {source.path} does not match its digest.",
            hint="The next run will skip this checkpoint.",
        )


def scan_shard(source: SlotShard, job: str, rank: int) -> tuple[ShardOutline, list[TensorRow], bytes]:
    """Return the verified outline, tensors and auxiliary state of a shard. Raises like `ShardReader`."""
    with open_slot(source) as slot:
        header = read_header(slot, source)
        outline, rows = read_outline(header)
        check_source(source, outline, outline.chunk_count, job, rank)
        check_digests(source, outline.step, "the header", 0, _digest_chunks(header))
        aux_state = slot.pread(outline.aux_offset, outline.length - outline.aux_offset)
    check_digests(source, outline.step, "the auxiliary state", outline.aux_first_chunk, _digest_chunks(aux_state))
    return outline, rows, aux_state


def _digest_chunks(data: bytes) -> bytes:
    view = memoryview(data)
    return b"".join(digest(view[start : start + CHUNK]) for start in range(0, len(data), CHUNK))
