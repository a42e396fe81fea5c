"""Quantize the rows of a matrix to 8 or 4 bits. Does no I/O.

A row is stored as its minimum and its scale, both float32, followed by one code per value. The value is
`minimum + code * scale`. With 4 bits, the first of two codes is in the low half of their byte.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from baftd.checkpoint.serialization.shard import BytesLike, TensorEntry
from baftd.convert.rounding import from_float32, to_floats
from baftd.errors import UsageError


def can_quantize(entry: TensorEntry) -> bool:
    """Return True for a row-major matrix of floats that is not empty."""
    return entry.native and entry.dtype in ("F32", "F16", "BF16") and len(entry.shape) == 2 and entry.nbytes > 0


class RowCodec:
    """Encodes and decodes consecutive rows of one saved matrix."""

    def __init__(self, entry: TensorEntry, bits: int) -> None:
        self._entry, self._bits = entry, bits
        self.rows, self._width = entry.shape
        self._record: np.dtype[Any] = np.dtype(
            [("minimum", "<f4", (1,)), ("scale", "<f4", (1,)), ("codes", "u1", (-(-self._width * bits // 8),))]
        )
        self.row_bytes = entry.nbytes // self.rows
        self.record_bytes = self._record.itemsize

    def encode(self, data: BytesLike, first_row: int) -> bytes:
        """Return the records of the rows in `data`. Raise `UsageError` for a row that is not finite."""
        entry = self._entry
        values = to_floats(data, entry.dtype).reshape(-1, self._width)
        finite = np.isfinite(values).all(axis=1)
        if not finite.all():
            row = first_row + int(finite.argmin()) + (entry.ranges[0][0] if entry.ranges else 0)
            raise UsageError(
                f"row {row} of {entry.name} has a NaN or an infinity, so it cannot be quantized.",
                hint="Export an earlier step, or select only the other tables with --tables.",
            )
        records = np.empty(len(values), self._record)
        records["minimum"] = values.min(axis=1, keepdims=True)
        offsets = values.astype(np.float64) - records["minimum"]  # A row's range can overflow float32.
        exact = offsets.max(axis=1, keepdims=True) / (2**self._bits - 1)
        scale = exact.astype(np.float32)
        # Round up, so that the largest code reaches the row's maximum.
        records["scale"] = scale = np.where(scale < exact, np.nextafter(scale, np.float32("inf")), scale)
        codes = np.rint(offsets / np.where(scale > 0, scale, 1)).astype(np.uint8)
        if self._bits == 4:
            codes = np.pad(codes, ((0, 0), (0, self._width % 2)))
            codes = codes[:, ::2] | (codes[:, 1::2] << 4)
        records["codes"] = codes
        return records.tobytes()

    def decode(self, data: BytesLike) -> bytes:
        """Return the rows of the records in `data`, with the matrix's own dtype."""
        records = np.frombuffer(data, self._record)
        codes = records["codes"]
        if self._bits == 4:
            codes = np.stack([codes & 15, codes >> 4], axis=2).reshape(len(records), -1)[:, : self._width]
        values = codes * records["scale"].astype(np.float64) + records["minimum"]
        single = np.minimum(values, np.finfo(np.float32).max).astype("<f4")
        return from_float32(single, self._entry.dtype).tobytes()
