"""Shared test inputs: a profiler step trace, an independent protobuf encoder and MindSpore shardings."""

from __future__ import annotations

from hypothesis import strategies as st

from baftd.checkpoint.sharding.layout import Layout
from baftd.formats.mindspore_cuts import Cut
from baftd.formats.protobuf import BYTES

# A `step_trace_time.csv` file in the format of the Ascend profiler.
TRACE_HEADER = (
    "Step,Computing,Communication(Not Overlapped),Overlapped,Communication,Free,Stage,Bubble,"
    "Communication(Not Overlapped and Exclude Receive),Preparing"
)
TRACE_ROWS = (
    "5,600000.500,300000.250,50000.000,350000.250,99999.250,750000.000,250000.000,50000.250,120.500",
    "6,600000.000,350000.000,50000.000,400000.000,50000.000,700000.000,400000.000,-50000.000,110.000",
    "7,600000.000,100000.000,50000.000,150000.000,300000.000,900000.000,100000.000,0.000,90.000",
)
TRACE_TEXT = "\r\n".join((TRACE_HEADER, *TRACE_ROWS, ""))


def varint(value: int) -> bytes:
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    return bytes([*out, value])


def encoded(number: int, wire: int, value: int | bytes) -> bytes:
    key = varint(number << 3 | wire)
    if isinstance(value, int):
        return key + varint(value)
    return key + (varint(len(value)) if wire == BYTES else b"") + value


@st.composite
def cuts(draw: st.DrawFn) -> Cut:
    dev_matrix = tuple(draw(st.lists(st.sampled_from([1, 2, 3, 4]), max_size=4)))
    axes = draw(st.permutations(range(len(dev_matrix))))
    dimensions = draw(st.integers(1, 3))
    tensor_map: list[list[int]] = [[] for _ in range(dimensions)]
    for axis in axes:
        at = draw(st.integers(-1, dimensions - 1))
        if at >= 0:
            tensor_map[at].append(axis)
    bare = Cut(dev_matrix, tuple(map(tuple, tensor_map)))
    shards = draw(st.sampled_from([0, -1, *(k for k in range(1, bare.replicas + 1) if bare.replicas % k == 0)]))
    bare = Cut(dev_matrix, bare.tensor_map, shard_size=shards)
    sizes = [parts * draw(st.integers(1, 3)) for parts in bare.parts]
    sizes[0] *= bare.shards
    return Cut(dev_matrix, bare.tensor_map, tuple(sizes), shard_size=shards)


def local_shapes(layout: Layout, rank: int) -> dict[str, tuple[int, ...]]:
    """Return the shape of each shard on `rank`, by tensor name."""
    return {
        tensor.name: tuple(stop - start for start, stop in tensor.held[rank][0])
        for tensor in layout.tensors
        if rank in tensor.held
    }
