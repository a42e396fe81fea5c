"""Read the addresses, version counters and geometry of many tensors without a Python loop."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from baft_client.adapter.watch import prefetch

__all__ = ["PLAIN_READS", "Identities", "TensorWatch"]

PLAIN_READS = torch._C.DisableTorchFunction
"""Without it, each read of metadata is a Python call for a subclass such as bitsandbytes' `Params4bit`, and for every
tensor after `torch.set_default_device()`.
"""

_Column = npt.NDArray[np.uint64]
_UNCHANGING = torch.empty(0)
_GUARDS: Any = getattr(torch._C._dynamo.guards, "TensorGuards", None)  # type: ignore[attr-defined,unused-ignore]
"""Dynamo's check of types, sizes and strides, for all tensors in one call. It is private, and only a shortcut."""


class Identities(Sequence[tuple[int, ...]]):
    """The (pointer, element count, version counter) of each stable tensor. Stored by column, so that `==` is fast."""

    def __init__(self, *columns: _Column) -> None:
        self._columns = columns

    def __len__(self) -> int:
        return len(self._columns[0])

    def __getitem__(self, index: Any) -> Any:
        return tuple([column.item(index) for column in self._columns])

    def __iter__(self) -> Iterator[tuple[int, ...]]:
        return zip(*(column.tolist() for column in self._columns), strict=True)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Identities):
            return list(self) == other
        return [each.tobytes() for each in self._columns] == [each.tobytes() for each in other._columns]

    __hash__ = None  # type: ignore[assignment]


class TensorWatch:
    """Remembers the shape, strides and dtype of some tensors, of which the first `stable` have identities."""

    def __init__(self, tensors: list[torch.Tensor], stable: int) -> None:
        self.tensors = tensors
        self._distinct = tensors
        self._stable = tensors[:stable]
        with PLAIN_READS():
            # An inference tensor has no version counter, and cannot be written outside of inference mode.
            self._versioned = [_UNCHANGING if t.is_inference() else t for t in self._stable]
            self._numels = _read(torch.Tensor.numel, self._stable)
            self._geometry = list(map(_geometry, tensors))
            lines = [(id(t), t._cdata, t._cdata + 64, t._cdata + 128, t.untyped_storage()._cdata) for t in tensors]
        self._lines = array("Q", [address for each in lines for address in each]).tobytes()
        """The addresses of the objects that a read visits."""
        self._is_known: Callable[..., bool] | None = None

    def replace(self, index: int, tensor: torch.Tensor) -> None:
        """Watch `tensor` in place of a volatile one with the same shape, strides and dtype."""
        self.tensors[index] = tensor
        if self._distinct is not self.tensors:
            self._is_known = None

    def changed(self) -> bool:
        """Return True if a tensor has another shape, strides or dtype."""
        prefetch(self._lines)
        if self._is_known is not None and self._is_known(*self._distinct):
            return False
        with PLAIN_READS():
            if list(map(_geometry, self.tensors)) != self._geometry:
                return True
        if _GUARDS is not None:  # they also fail for harmless reasons, such as autocast or `requires_grad_()`
            distinct = list({id(t): t for t in self.tensors}.values())  # they reject a repeated tensor
            self._distinct = self.tensors if len(distinct) == len(self.tensors) else distinct
            self._is_known = _GUARDS(*distinct, dynamic_dims_sizes=None, dynamic_dims_strides=None).check
        return False

    def pointers(self) -> _Column:
        """Return the address of every tensor."""
        with PLAIN_READS():
            return _read(torch.Tensor.data_ptr, self.tensors)

    def identities(self, pointers: _Column | None = None) -> Identities:
        """Read the identities. Pass the result of `pointers()` if `changed()` has just returned False."""
        with PLAIN_READS():
            if pointers is None:
                prefetch(self._lines)
                pointers, numels = _read(torch.Tensor.data_ptr, self._stable), _read(torch.Tensor.numel, self._stable)
            else:
                pointers, numels = pointers[: len(self._stable)], self._numels
            return Identities(pointers, numels, _read(attrgetter("_version"), self._versioned))


def _read(read: Callable[[torch.Tensor], int], tensors: list[torch.Tensor]) -> _Column:
    return np.fromiter(map(read, tensors), np.uint64, len(tensors))


def _geometry(tensor: torch.Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.stride(), tensor.dtype
