"""Parse and serialize the `.metadata` file of a DCP directory."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any

from baftd.checkpoint.sharding.ranges import Box
from baftd.convert.dcp.archive import parsing, sizes_of
from baftd.convert.dcp.dtypes import BY_TORCH_NAME, DType
from baftd.convert.dcp.pickling import DCP_METADATA, STORAGE_INFO, Call, Global, Instance, Pickled, dumps, loads
from baftd.errors import FormatError, UsageError
from baftd.formats.dcp_state import KeyPath, flat_key
from baftd.limits import MAX_PICKLE_NESTING
from baftd.system.collector import collector_paused

__all__ = ["METADATA_FILE", "Chunk", "Item", "decode_metadata", "encode_metadata"]

METADATA_FILE = ".metadata"


@dataclass(frozen=True)
class Chunk:
    """An archive in a data file. `box` is its position in the tensor, and is empty for other values."""

    box: Box
    file: str
    offset: int
    length: int


@dataclass(frozen=True)
class Item:
    """A leaf of the state dict: a tensor or, if `dtype` is None, a pickled value with one chunk."""

    path: KeyPath
    dtype: DType | None
    shape: tuple[int, ...]
    chunks: tuple[Chunk, ...]

    @cached_property
    def key(self) -> str:
        """The name in the flattened state dict."""
        return flat_key(self.path)


@collector_paused()
def decode_metadata(data: bytes, source: str) -> list[Item]:
    """Parse a metadata file.

    Raises:
        FormatError: The file is malformed, or names something that is not on the allow-list.
        UsageError: The checkpoint uses stream transforms, such as compression.
    """
    root = loads(data, source)
    if not isinstance(root, Instance) or root.name != f"{DCP_METADATA}.Metadata":
        raise FormatError(f"{source} is not the metadata of a torch.distributed.checkpoint directory.")
    with parsing(source):
        stored = {}
        for index, info in root.state["storage_data"].items():
            offset = index.state.get("offset")
            stored[index.state["fqn"], None if offset is None else sizes_of(offset)] = info.state
        paths = root.state.get("planner_data") or {}
        items = []
        for key, entry in root.state["state_dict_metadata"].items():
            path = tuple(paths.get(key, (key,)))
            if len(path) > MAX_PICKLE_NESTING:
                raise ValueError(f"the state dict is nested too deeply: the limit is {MAX_PICKLE_NESTING} levels")
            if not path or not all(type(part) in (str, int) for part in path) or flat_key(path) != key:
                raise ValueError(f"invalid path of {key!r}")
            if entry.name == f"{DCP_METADATA}.BytesStorageMetadata":
                items.append(Item(path, None, (), (_decode_chunk((), stored[key, None], source),)))
                continue
            chunks = []
            for chunk in entry.state["chunks"]:
                offsets, sizes = sizes_of(chunk.state["offsets"]), sizes_of(chunk.state["sizes"])
                if 0 not in sizes:
                    box = tuple((start, start + size) for start, size in zip(offsets, sizes, strict=True))
                    chunks.append(_decode_chunk(box, stored[key, offsets], source))
            properties = entry.state["properties"].state
            dtype = properties["dtype"] if isinstance(properties, dict) else properties[0]
            items.append(Item(path, BY_TORCH_NAME[dtype.name], sizes_of(entry.state["size"]), tuple(chunks)))
        return items


def _decode_chunk(box: Box, info: dict[str, Any], source: str) -> Chunk:
    if info.get("transform_descriptors"):
        raise UsageError(
            f"{source} uses the stream transforms {info['transform_descriptors']}, which are not supported.",
            hint="Save the checkpoint again without FileSystemWriter extensions.",
        )
    file = info["relative_path"]
    if file.startswith("/") or ".." in file.split("/") or "\0" in file:
        raise FormatError(f"{source} refers to {file!r}, which is outside its directory.")
    offset, length = sizes_of([info["offset"], info["length"]])
    return Chunk(box, file, offset, length)


@collector_paused()
def encode_metadata(items: Sequence[Item]) -> bytes:
    """Serialize the metadata that `dcp.save` would write for `items`."""
    describe = cache(_describe)  # most tensors share their dtype, shape and chunks with others
    described, stored = {}, {}
    for item in items:
        described[item.key] = describe(item.dtype, item.shape, tuple(chunk.box for chunk in item.chunks))
        for number, chunk in enumerate(item.chunks):
            index: dict[str, Any] = {"fqn": item.key, "index": None}
            if item.dtype is not None:
                index.update(index=number, offset=_size([start for start, _ in chunk.box]))
            info = {"relative_path": chunk.file, "offset": chunk.offset, "length": chunk.length}
            stored[Instance(f"{DCP_METADATA}.MetadataIndex", index)] = Instance(STORAGE_INFO, info)
    state = {
        "state_dict_metadata": described,
        "planner_data": {item.key: item.path for item in items},
        "storage_data": stored,
        "storage_meta": None,
        "version": "1.0.0",
    }
    return dumps(Instance(f"{DCP_METADATA}.Metadata", state))


def _describe(dtype: DType | None, shape: tuple[int, ...], boxes: tuple[Box, ...]) -> Pickled:
    if dtype is None:
        return Pickled(Instance(f"{DCP_METADATA}.BytesStorageMetadata"))
    layout = Call("torch.serialization._get_layout", "torch.strided")
    contiguous = Call(f"{DCP_METADATA}._MEM_FORMAT_ENCODING", 0)
    properties = (Global(dtype.torch_name), layout, False, contiguous, False)
    chunks = [
        {"offsets": _size([start for start, _ in box]), "sizes": _size([stop - start for start, stop in box])}
        for box in boxes
    ]
    state = {
        "properties": Instance(f"{DCP_METADATA}.TensorProperties", properties),
        "size": _size(shape),
        "chunks": [Instance(f"{DCP_METADATA}.ChunkStorageMetadata", chunk) for chunk in chunks],
    }
    return Pickled(Instance(f"{DCP_METADATA}.TensorStorageMetadata", state))


def _size(sizes: Sequence[int]) -> Call:
    return Call("torch.Size", tuple(sizes))
