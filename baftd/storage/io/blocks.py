"""Vectorized operations on the blocks of a chunk: digests, differences and patches.

Import this module only when it is needed: most daemons never load NumPy.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import xxhash

from baftd.storage.base.chunk_map import BLOCK_BYTES, BLOCK_DIGEST_BYTES, PATCH_ENTRY_BYTES

__all__ = ["apply_patch", "block_digests", "make_patch", "patch_between", "patch_digests"]

_WORDS = BLOCK_BYTES // 4
_KEYS = np.array([xxhash.xxh3_64_intdigest(bytes([word])) | 1 for word in range(_WORDS)], np.uint64)
_BLOCK = np.dtype((np.void, BLOCK_BYTES))


def block_digests(data: memoryview) -> bytes:
    """Return the digests of the blocks of `data`, whose length is a multiple of `BLOCK_BYTES`.

    A digest is the sum of the block's 32-bit words, each multiplied by its own odd 64-bit key. A change of one word
    always changes it. Other changes go unnoticed with a probability of about 2^-64, and of 2^-32 if only the words'
    top bits differ. The chunk's xxh3 digest would then fail, so wrong data is never restored.
    """
    words = np.frombuffer(data, "<u4").reshape(-1, _WORDS)
    digests: bytes = np.einsum("ij,j->i", words, _KEYS).astype("<u8", copy=False).tobytes()
    return digests


def make_patch(data: memoryview, old_digests: bytes | bytearray, new_digests: bytes, limit: int) -> bytes:
    """Return a patch of the blocks whose digests differ, or b"" if there is none or it would exceed `limit` bytes."""
    changed = np.flatnonzero(np.frombuffer(new_digests, "<u8") != np.frombuffer(old_digests, "<u8"))
    return _pack(data, changed) if len(changed) * PATCH_ENTRY_BYTES <= limit else b""


def patch_between(old: memoryview, new: memoryview, limit: int) -> bytes:
    """Return a patch like `make_patch`, by comparing two versions of a chunk directly."""
    differs = np.frombuffer(old, np.uint64) != np.frombuffer(new, np.uint64)
    changed = np.flatnonzero(differs.reshape(-1, BLOCK_BYTES // 8).any(axis=1))
    return _pack(new, changed) if len(changed) * PATCH_ENTRY_BYTES <= limit else b""


def _pack(data: memoryview, changed: npt.NDArray[np.intp]) -> bytes:
    blocks = np.frombuffer(data, _BLOCK)[changed].tobytes()
    return b"".join((block_digests(memoryview(blocks)), changed.astype("<u2").tobytes(), blocks))


def apply_patch(data: memoryview, patch: memoryview, count: int) -> None:
    """Apply a patch of `count` blocks to `data`. Invalid indices are clipped, since the caller verifies the result."""
    indices = np.frombuffer(patch, "<u2", count, BLOCK_DIGEST_BYTES * count)
    blocks = np.frombuffer(patch, _BLOCK, count, (PATCH_ENTRY_BYTES - BLOCK_BYTES) * count)
    np.frombuffer(data, _BLOCK).put(indices, blocks, mode="clip")


def patch_digests(digests: bytearray, patch: memoryview, count: int) -> None:
    """Apply a patch to a chunk's block digests, like `apply_patch`. `patch` may end after its indices."""
    indices = np.frombuffer(patch, "<u2", count, BLOCK_DIGEST_BYTES * count)
    np.frombuffer(digests, "<u8").put(indices, np.frombuffer(patch, "<u8", count), mode="clip")
