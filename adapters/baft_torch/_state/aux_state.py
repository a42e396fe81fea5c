"""Convert torch values and collections to and from the state tree that stores auxiliary state.

The tree holds only plain data. Other supported values are wrapped in a dict with the reserved key "baft.kind": dtypes,
devices, non-CPU tensors, Counter, OrderedDict, deque and Generator state. Anything else passes through unchanged, and
`baftd.checkpoint.serialization.state_tree` rejects it, with its path, if it is not data.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from baft_torch._device.device_reads import DeviceNumber, DeviceReads
from baft_torch._device.devices import current_device, is_available
from baft_torch._device.tensors import is_sparse, local_tensor
from baft_torch._util.dtypes import dtype_of, tag_of
from baft_torch._util.resume_step import ResumeStep
from baftd.checkpoint.serialization.state_tree import MAX_DEPTH, TreeTensor
from baftd.errors import FormatError, StateTreeError

__all__ = ["KIND", "from_tree", "tensor_from_tree", "tensor_to_tree", "to_tree", "walk_values"]

KIND = "baft.kind"
_ATOMS = frozenset({type(None), bool, int, float, str, bytes, complex})


def to_tree(value: object, path: str = "", reads: DeviceReads | None = None) -> object:
    """Convert `value` to plain data that shares no memory with it.

    With `reads`, dense tensors on its device become placeholders, so that the host does not wait for them.
    Raises StateTreeError or UnsupportedTensor, with `path` in the message, if it cannot be saved.
    """
    kind = type(value)
    if kind in _ATOMS:
        return value
    if kind is dict:
        items = value.items()  # type: ignore[attr-defined]
        return {key: item if type(item) in _ATOMS else to_tree(item, f"{path}.{key}", reads) for key, item in items}
    if kind is list:
        return [to_tree(item, f"{path}[{i}]", reads) for i, item in enumerate(value)]  # type: ignore[arg-type,var-annotated]
    if kind is tuple:
        return tuple(to_tree(item, f"{path}[{i}]", reads) for i, item in enumerate(value))  # type: ignore[arg-type,var-annotated]
    if isinstance(value, torch.Tensor):
        if is_sparse(value):
            return _sparse_to_tree(value.detach(), path)
        if value.device.type == "cpu":
            return tensor_to_tree(value, path)
        tree = (reads and reads.enqueue(local_tensor(value, path))) or tensor_to_tree(value, path)
        return {KIND: "tensor_on", "device": _device_name(value.device), "value": tree}
    return _rare_to_tree(value, path, reads)


def _device_name(device: torch.device) -> str:
    """Name a tensor's device. The current one gets no index, because the rank may resume on another."""
    return device.type if device == current_device(device.type) else str(device)


def _present_device(name: str) -> torch.device:
    """Return the device for a saved name: the current one if the index is missing or invalid, or else the CPU."""
    kind, _, index = name.partition(":")
    if kind == "cpu" or not is_available(kind):
        return torch.device("cpu")
    exists = index and int(index) < torch.get_device_module(kind).device_count()
    return torch.device(name) if exists else current_device(kind)


def walk_values(value: object, path: str = "", parents: tuple[int, ...] = ()) -> Iterator[tuple[str, object]]:
    """Yield (path, item) for `value` and everything nested in its mappings, lists and tuples."""
    yield path, value
    if isinstance(value, Mapping | list | tuple) and id(value) not in parents and len(parents) < MAX_DEPTH:
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            label = key if isinstance(key, str | int) else type(key).__name__
            yield from walk_values(item, f"{path}.{label}", (*parents, id(value)))


def _sparse_to_tree(tensor: torch.Tensor, path: str) -> object:
    """Serialize a sparse tensor without coalescing it, which would change the order of later additions."""
    if tensor.is_sparse:
        parts = [tensor._indices(), tensor._values()]
    elif tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        parts = [tensor.crow_indices(), tensor.col_indices(), tensor.values()]
    else:
        parts = [tensor.ccol_indices(), tensor.row_indices(), tensor.values()]
    return {
        KIND: "sparse.v1",
        "layout": str(tensor.layout).removeprefix("torch."),
        "shape": tuple(tensor.shape),
        "coalesced": tensor.is_sparse and tensor.is_coalesced(),
        "value": to_tree(parts, path),
    }


def _sparse_from_tree(value: dict[str, Any]) -> torch.Tensor:
    parts = [*from_tree(value["value"]), value["shape"]]
    options: dict[str, Any] = {"device": parts[0].device, "check_invariants": True}
    if value["layout"] == "sparse_coo":
        return torch.sparse_coo_tensor(*parts, is_coalesced=value["coalesced"], **options)
    return torch.sparse_compressed_tensor(*parts, layout=getattr(torch, value["layout"]), **options)


def _rare_to_tree(value: object, path: str, reads: DeviceReads | None) -> object:
    if isinstance(value, DeviceNumber):
        return (reads and reads.enqueue(value.tensor, as_number=True)) or value.tensor.item()
    if isinstance(value, ResumeStep):
        return int(value)
    if isinstance(value, torch.Size):
        return {KIND: "size", "value": tuple(value)}
    if isinstance(value, torch.dtype):
        return {KIND: "dtype", "value": str(value).removeprefix("torch.")}
    if isinstance(value, torch.device):
        return {KIND: "device", "value": str(value)}
    if isinstance(value, torch.Generator):
        return {KIND: "generator", "value": tensor_to_tree(value.get_state(), path)}
    if type(value) is Counter:
        return {KIND: "counter", "value": [[to_tree(k, path), n] for k, n in value.items()]}
    if type(value) is OrderedDict:
        return {KIND: "ordered", "value": [[k, to_tree(v, f"{path}.{k}", reads)] for k, v in value.items()]}
    if type(value) is defaultdict:
        # The factory is code, so it is not saved. The owner's load_state_dict() supplies it.
        return {key: to_tree(item, f"{path}.{key}", reads) for key, item in value.items()}
    if type(value) is deque:
        items = [to_tree(item, f"{path}[{i}]", reads) for i, item in enumerate(value)]
        return {KIND: "deque", "maxlen": value.maxlen, "value": items}
    if type(value) is np.ndarray:
        return value.copy()
    if callable(getattr(value, "state_dict", None)):
        raise StateTreeError(
            f"{path or 'the value'} is a {type(value).__name__}, not data.",
            hint="Pass the object itself as a top-level value: attach(extra={'name': the_object}).",
        )
    return value  # The tree supports enums, sets and NumPy scalars, and rejects everything else with its path.


def from_tree(value: object) -> Any:
    """Invert `to_tree`: return a value with the same types and elements in new memory."""
    kind = type(value)
    if kind in _ATOMS:
        return value
    if isinstance(value, TreeTensor):
        return tensor_from_tree(value)
    if isinstance(value, dict):
        return _unwrap(value) if KIND in value else {key: from_tree(item) for key, item in value.items()}
    if isinstance(value, list):
        return [from_tree(item) for item in value]
    if isinstance(value, tuple):
        return tuple(from_tree(item) for item in value)
    return value


def _unwrap(value: dict[Any, Any]) -> object:
    kind, inner = value[KIND], value.get("value")
    if kind == "sparse.v1":
        return _sparse_from_tree(value)
    if kind == "size":
        return torch.Size(inner or ())
    if kind == "dtype":
        found = getattr(torch, str(inner), None)
        if isinstance(found, torch.dtype):
            return found
    if kind == "device":
        return torch.device(str(inner))
    if kind == "tensor_on" and isinstance(inner, TreeTensor):
        return tensor_from_tree(inner).to(_present_device(value["device"]))
    if kind == "generator" and isinstance(inner, TreeTensor):
        return tensor_from_tree(inner)
    if kind == "counter" and inner is not None:
        return Counter({from_tree(k): n for k, n in inner})
    if kind == "ordered" and inner is not None:
        return OrderedDict((k, from_tree(v)) for k, v in inner)
    if kind == "deque" and inner is not None:
        return deque((from_tree(v) for v in inner), maxlen=value["maxlen"])
    raise FormatError(
        f"the auxiliary state has a value of kind {kind!r}, which this version of baft_torch does not support."
    )


def tensor_to_tree(tensor: torch.Tensor, path: str) -> TreeTensor:
    """Copy a tensor into a row-major tree value. `path` names it in an UnsupportedTensor error."""
    local = local_tensor(tensor, path)
    tag = tag_of(local.dtype)
    assert tag is not None, path  # an unsupported dtype was rejected above
    row_major = local.resolve_conj().resolve_neg().cpu().contiguous()
    data = row_major.reshape(-1).view(torch.uint8).numpy().tobytes() if row_major.numel() else b""
    return TreeTensor(tag, tuple(local.shape), data)


def tensor_from_tree(value: TreeTensor) -> torch.Tensor:
    """Return a new CPU tensor. Raise FormatError if this version of torch lacks the dtype."""
    dtype = dtype_of(value.dtype)
    if dtype is None:
        raise FormatError(
            f"the auxiliary state has a tensor of dtype {value.dtype}, which torch {torch.__version__} does not "
            "support."
        )
    tensor = torch.empty(value.shape, dtype=dtype, device="cpu")
    if tensor.numel():
        raw = np.frombuffer(value.data, dtype=np.uint8)
        tensor.reshape(-1).view(torch.uint8).numpy()[:] = raw
    return tensor
