"""Round the floating-point tensors of an export to a 16-bit type, block by block."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from baftd.checkpoint.serialization.shard import BytesLike
from baftd.convert.consolidate import ConsolidatedTensor
from baftd.convert.tensor_reader import TensorReader
from baftd.errors import UsageError

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

__all__ = ["TORCH_NAMES", "RoundedTensor", "from_float32", "lossy_note", "round_tensors", "to_floats"]

TORCH_NAMES = {"BF16": "bfloat16", "F16": "float16"}
"""The types that an export can round to, and their names in PyTorch."""
_STORED_AS = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": "<u2"}
"""The types that are rounded, and the NumPy types that read them. NumPy has no bfloat16."""
_BF16_MAX = float.fromhex("0x1.fep127")


@dataclass(frozen=True)
class RoundedTensor(ConsolidatedTensor):
    """A tensor that is exported with another dtype than `source` was saved with."""

    source: ConsolidatedTensor

    def blocks(self, reader: TensorReader) -> Iterator[memoryview]:
        """Yield the rounded elements in row-major order. Raise `UsageError` if a finite value would become infinite."""
        import numpy as np

        for block in reader.blocks(self.source):
            values = to_floats(block, self.source.dtype)
            try:
                with np.errstate(all="ignore", over="raise"):
                    rounded = from_float32(values.astype("<f4", copy=False), self.dtype)
            except FloatingPointError:
                raise UsageError(
                    f"{self.name} has values that are too large for {TORCH_NAMES[self.dtype]}.",
                    hint="Use --dtype bf16, or omit --dtype." if self.dtype == "F16" else "Omit --dtype.",
                ) from None
            yield rounded.view(np.uint8).data


def to_floats(data: BytesLike, dtype: str) -> npt.NDArray[Any]:
    """Return the elements in `data` as floats that NumPy can compute with."""
    import numpy as np

    values = np.frombuffer(data, _STORED_AS[dtype])
    return (values.astype("<u4") << 16).view("<f4") if dtype == "BF16" else values


def from_float32(values: npt.NDArray[np.float32], dtype: str) -> npt.NDArray[Any]:
    """Return an array with the bytes of `values`, rounded to `dtype`."""
    return _to_bfloat16(values) if dtype == "BF16" else values.astype(_STORED_AS[dtype], copy=False)


def _to_bfloat16(values: npt.NDArray[np.float32]) -> npt.NDArray[np.uint16]:
    """Round to nearest, ties to even. The largest finite values, which masks often hold, stay finite."""
    import numpy as np

    bits = np.where(np.isfinite(values), values.clip(-_BF16_MAX, _BF16_MAX), values).view("<u4")
    rounded: npt.NDArray[np.uint16] = ((bits + (0x7FFF + ((bits >> 16) & 1))) >> 16).astype("<u2")
    rounded[np.isnan(values)] = 0x7FC0  # the carry could turn a NaN into an infinity or a zero
    return rounded


def round_tensors(tensors: Sequence[ConsolidatedTensor], dtype: str | None) -> list[ConsolidatedTensor]:
    """Give the floating-point tensors of 16 bits or more the type `dtype`. With None, all keep their types."""
    return [
        RoundedTensor(tensor.name, dtype, tensor.shape, 2, tensor.pieces, tensor)
        if dtype is not None and tensor.dtype != dtype and tensor.dtype in _STORED_AS
        else tensor
        for tensor in tensors
    ]


def lossy_note(dtype: str) -> str:
    """Return the note that an export with `dtype` prints."""
    return f"This export is lossy: it has only the weights, as {TORCH_NAMES[dtype]}. No job can resume from it."
