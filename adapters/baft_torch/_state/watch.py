"""Read the addresses, version counters and geometry of many tensors at once.

After a training step, no tensor's metadata is in the CPU cache, and each call into torch waits for several loads in
turn. `csrc/_watch.c` overlaps them by reading torch's C++ objects directly. Their layout is private, so it is found by
probing, and a watch uses torch's own methods unless both give the same results for its tensors.
"""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import Any

import torch

from baft_client.adapter.watch import read_requires_grad, read_tensors

__all__ = ["PLAIN_READS", "Identities", "TensorWatch", "make_flag_reader"]

PLAIN_READS = torch._C.DisableTorchFunction
"""Without it, each read of metadata is a Python call for a subclass such as bitsandbytes' `Params4bit`, and for every
tensor after `torch.set_default_device()`.
"""


class Identities(Sequence[tuple[int, ...]]):
    """The (pointer, element count, version counter) of some tensors, as packed columns so that `==` is fast."""

    def __init__(self, columns: Sequence[bytes]) -> None:
        self._columns = columns

    def __len__(self) -> int:
        return len(self._columns[0]) // 8

    def __getitem__(self, index: Any) -> Any:
        return tuple([memoryview(column).cast("Q")[index] for column in self._columns])

    def __iter__(self) -> Iterator[tuple[int, ...]]:
        return zip(*(array("Q", column) for column in self._columns), strict=True)

    def __eq__(self, other: object) -> bool:
        return self._columns == other._columns if isinstance(other, Identities) else list(self) == other

    __hash__ = None  # type: ignore[assignment]


class TensorWatch:
    """Reads the metadata of `tensors`. One may be replaced by another with the same dtype."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self.tensors = tensors
        with PLAIN_READS():
            self._itemsizes = bytes(t.element_size() for t in tensors)
        self._offsets = _find_offsets()
        if self._offsets and self.read(len(tensors))[:3] != _read_slowly(tensors)[:3]:
            self._offsets = None

    def read(self, count: int) -> Sequence[bytes]:
        """Return four packed 64-bit columns for the first `count` tensors.

        They are the addresses, the element counts, the version counters, and hashes of shape, strides and dtype.
        """
        if self._offsets and read_tensors:
            return read_tensors(self.tensors, count, self._itemsizes, self._offsets)
        return _read_slowly(self.tensors[:count])


def _read_slowly(tensors: Sequence[torch.Tensor]) -> tuple[bytes, ...]:
    with PLAIN_READS():
        return (
            array("Q", map(torch.Tensor.data_ptr, tensors)).tobytes(),
            array("Q", map(torch.Tensor.numel, tensors)).tobytes(),
            # An inference tensor has no version counter, and cannot be written outside of inference mode.
            array("Q", [0 if t.is_inference() else t._version for t in tensors]).tobytes(),
            array("q", [hash((t.shape, t.stride(), t.dtype)) for t in tensors]).tobytes(),
        )


def make_flag_reader(leaves: list[torch.Tensor]) -> Callable[[], bytes] | None:
    """Return a function that reads `requires_grad` of these leaf tensors, or None if torch itself must be asked."""
    with PLAIN_READS():
        # A view also requires gradients if its base does.
        if not read_requires_grad or not (offsets := _find_flag_offsets()) or any(t._is_view() for t in leaves):
            return None
        read = partial(read_requires_grad, leaves, offsets)
        return read if read() == bytes(t.requires_grad for t in leaves) else None


def _words(address: int, count: int) -> list[int]:
    return list((ctypes.c_uint64 * count).from_address(address))


@cache
def _find_flag_offsets() -> tuple[int, ...] | None:
    """Return the argument `offsets` of `read_requires_grad`, or None if this build of torch has an unknown layout."""
    if (offsets := _find_offsets()) is None:
        return None
    with torch.inference_mode(False), PLAIN_READS():
        probe = torch.empty(1, device="cpu")
        before, after = (_words(probe.requires_grad_(flag)._cdata, offsets[-1]) for flag in (False, True))
        created = [i for i, word in enumerate(after) if word >= 4096 and not before[i]]  # the autograd metadata
        for flag_at in range(256) if len(created) == 1 else ():
            byte = ctypes.c_uint8.from_address(after[created[0]] + flag_at)
            if all(probe.requires_grad_(flag).requires_grad == byte.value for flag in (False, True)):
                return offsets[0], created[0], flag_at
    return None


@cache
def _find_offsets() -> tuple[int, ...] | None:
    """Return the argument `offsets` of `read_tensors`, or None if this build of torch has an unknown layout."""
    if read_tensors is None:
        return None
    with torch.inference_mode(False), PLAIN_READS():
        base = torch.empty(999, dtype=torch.float16, device="cpu")
        probe = base.as_strided((2, 3, 5), (101, 19, 3), 7)
        alias, unversioned, storage = probe.detach(), probe.data, probe.untyped_storage()
        fields, same_counter, other_counter = (_words(t._cdata, 20) for t in (probe, alias, unversioned))
        try:
            sizes = fields.index(101) - 5
            (counter,) = (i for i in range(2, sizes) if fields[i] == same_counter[i] != other_counter[i])
            offsets = (
                _words(id(probe), 4).index(probe._cdata),
                fields.index(storage._cdata),
                _words(storage._cdata, 5).index(storage.data_ptr()),
                counter,
                sizes,
            )
        except ValueError:
            return None
        wide = base.as_strided((1, 1, 1, 1, 2, 3), (1, 1, 1, 1, 11, 13))
        outside = _words(wide._cdata, 20)[sizes - 1 : sizes + 1]
        if fields[sizes - 1 : sizes + 3] != [3, 2, 3, 5] or outside[0] != 6 or outside[1] < 4096:
            return None
        base.zero_().zero_().zero_()
        tensors = [probe, probe.view(torch.bfloat16), probe.transpose(0, 1), wide, wide.transpose(4, 5)]
        found = read_tensors(tensors, len(tensors), bytes([2] * len(tensors)), offsets)
        is_right = found[:3] == _read_slowly(tensors)[:3] and len(set(array("Q", found[3]))) == len(tensors)
    return offsets if is_right else None
