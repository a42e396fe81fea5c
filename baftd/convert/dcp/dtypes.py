"""The torch dtypes that can be exported and imported."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["BY_STORAGE", "BY_TAG", "BY_TORCH_NAME", "UNTYPED_STORAGE", "DType"]

UNTYPED_STORAGE = "torch.storage.UntypedStorage"


class DType(NamedTuple):
    """A dtype.

    Attributes:
        tag: Its name in baftd checkpoints.
        storage: The class that `torch.save` records for its storage.
    """

    tag: str
    torch_name: str
    itemsize: int
    storage: str = UNTYPED_STORAGE


_DTYPES = (
    DType("BOOL", "torch.bool", 1, "torch.BoolStorage"),
    DType("U8", "torch.uint8", 1, "torch.ByteStorage"),
    DType("I8", "torch.int8", 1, "torch.CharStorage"),
    DType("I16", "torch.int16", 2, "torch.ShortStorage"),
    DType("I32", "torch.int32", 4, "torch.IntStorage"),
    DType("I64", "torch.int64", 8, "torch.LongStorage"),
    DType("F16", "torch.float16", 2, "torch.HalfStorage"),
    DType("BF16", "torch.bfloat16", 2, "torch.BFloat16Storage"),
    DType("F32", "torch.float32", 4, "torch.FloatStorage"),
    DType("F64", "torch.float64", 8, "torch.DoubleStorage"),
    DType("C64", "torch.complex64", 8, "torch.ComplexFloatStorage"),
    DType("C128", "torch.complex128", 16, "torch.ComplexDoubleStorage"),
    DType("C32", "torch.complex32", 4),
    DType("U16", "torch.uint16", 2),
    DType("U32", "torch.uint32", 4),
    DType("U64", "torch.uint64", 8),
    DType("F8_E4M3", "torch.float8_e4m3fn", 1),
    DType("F8_E5M2", "torch.float8_e5m2", 1),
    DType("FLOAT8_E4M3FNUZ", "torch.float8_e4m3fnuz", 1),
    DType("FLOAT8_E5M2FNUZ", "torch.float8_e5m2fnuz", 1),
    DType("FLOAT8_E8M0FNU", "torch.float8_e8m0fnu", 1),
    DType("FLOAT4_E2M1FN_X2", "torch.float4_e2m1fn_x2", 1),
)

BY_TAG = {dtype.tag: dtype for dtype in _DTYPES}
BY_TORCH_NAME = {dtype.torch_name: dtype for dtype in _DTYPES}
BY_STORAGE = {dtype.storage: dtype for dtype in _DTYPES if dtype.storage != UNTYPED_STORAGE}
