"""Convert torch values and collections to and from the state tree that stores auxiliary state.

The tree holds only plain data. Other supported values are wrapped in a dict with the reserved key "baft.kind": dtypes,
devices, non-CPU tensors, Counter, OrderedDict, deque, timedelta, Generator state and plain instances. Anything else
passes through unchanged, and `baftd.checkpoint.serialization.state_tree` rejects it, with its path, if it is not data.

Of a DTensor, only this rank's shard is saved, and it is restored as a plain tensor.
"""

from __future__ import annotations

import ctypes
from collections import OrderedDict, defaultdict
from collections.abc import Container, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np
import torch

from baft_client.adapter._large_tensors import MIN_TENSOR_BYTES, LiveTensor
from baft_client.adapter._values import DICTS, Accessors, Walker
from baft_client.source import Source
from baft_torch._device.device_reads import DeviceNumber, DeviceReads, state_dict_of
from baft_torch._device.devices import current_device, has_private_format, is_available
from baft_torch._device.tensors import is_dense, is_dtensor, is_sparse, local_tensor
from baft_torch._state.instances import is_plain_instance, rebuild_instance, registered_name
from baft_torch._util.dtypes import dtype_of, tag_of
from baft_torch._util.resume_step import ResumeStep
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.serialization.state_tree import MAX_DEPTH, TreeTensor, validate
from baftd.errors import FormatError, StateTreeError
from baftd.formats.extra_tensors import ATOMS, KIND, map_leaves

__all__ = [
    "KIND",
    "TorchWalker",
    "check_data",
    "from_tree",
    "keeps_factory",
    "present_device",
    "tensor_from_tree",
    "tensor_to_tree",
    "to_tree",
    "walk_values",
]

_BUILT_IN_FACTORIES = (int, float, list, dict, set)
_TREE_TYPES = (LiveTensor, TreeTensor)


def to_tree(value: object, path: str = "", reads: DeviceReads | None = None) -> object:
    """Convert `value` to plain data that shares no memory with it. See `TorchWalker` for `reads`.

    Raises StateTreeError or UnsupportedTensor, with `path` in the message, if it cannot be saved.
    """
    return value if type(value) in ATOMS else TorchWalker(reads).pack(value, path)


def from_tree(value: object) -> Any:
    """Invert `to_tree`: return a value with the same types and elements in new memory."""
    return TorchWalker().unpack(value)


def check_data(value: object, path: str = "") -> None:
    """Raise StateTreeError or UnsupportedTensor unless `value` is data that `extra` can hold."""
    walker = TorchWalker()
    walker.borrows = True
    validate(map_leaves(walker.pack(value, path), path, lambda _, leaf: None if type(leaf) is LiveTensor else leaf))


class TorchWalker(Walker):
    """Adds PyTorch's types.

    Args:
        reads: Turns dense tensors on its device into placeholders, so that the host does not wait for them.
        devices: The devices from which snapshots copy directly.
    """

    _in_object = False

    def __init__(self, reads: DeviceReads | None = None, devices: Container[torch.device] = ()) -> None:
        self._reads, self._devices = reads, devices

    def accessors(self, value: Any) -> Accessors | None:
        """See `Walker`."""
        if isinstance(value, torch.amp.grad_scaler.GradScaler):
            return Accessors(partial(state_dict_of, value), value.load_state_dict)
        return super().accessors(value)

    def pack_state(self, value: Any, path: str) -> Any:
        """See `Walker`."""
        if isinstance(value, torch.optim.Optimizer):
            raise StateTreeError(f"{path} is an optimizer.", hint="Pass it to attach() in the list of optimizers.")
        if isinstance(value, torch.nn.Module) and any(map(is_dtensor, value.parameters())):
            raise StateTreeError(f"{path} is a sharded module.", hint="Give it its own name in attach(extra=).")
        outer, self._in_object = self._in_object, type(value) not in DICTS
        tree = super().pack_state(value, path)
        self._in_object = outer
        return tree

    def pack_collection(self, packed: Any) -> Any:
        """See `Walker`."""
        if type(packed) is OrderedDict:
            return {KIND: "ordered", "value": [list(pair) for pair in packed.items()]}
        if type(packed) is defaultdict and (self.nested is None or not keeps_factory(packed)):
            return dict(packed)  # the factory is code, which the owner's load_state_dict() supplies
        return super().pack_collection(packed)

    def pack_leaf(self, value: Any, path: str) -> Any:
        """See `Walker`."""
        if isinstance(value, torch.Tensor):
            return self._pack_tensor(value, path)
        if isinstance(value, DeviceNumber):
            return (self._reads and self._reads.enqueue(value.tensor, as_number=True)) or value.tensor.item()
        if isinstance(value, ResumeStep):
            return int(value)
        if isinstance(value, torch.Size):
            return {KIND: "size", "value": tuple(value)}
        if isinstance(value, torch.dtype):
            return {KIND: "dtype", "value": str(value).removeprefix("torch.")}
        if isinstance(value, torch.device):
            return {KIND: "device", "value": str(value)}
        # Existing load_state_dict() methods expect a generator's state as a tensor.
        if isinstance(value, torch._C.Generator) and (self._in_object or not self.can_nest(path)):
            return {KIND: "generator", "value": tensor_to_tree(value.get_state(), path)}
        if type(value) is timedelta:
            return {KIND: "timedelta.v1", "value": [value.days, value.seconds, value.microseconds]}
        if type(value) not in _TREE_TYPES and is_plain_instance(value) and not self.accessors(value):
            return {KIND: "instance.v1", "class": registered_name(value, path), "value": self.pack(vars(value), path)}
        return super().pack_leaf(value, path)

    def _pack_tensor(self, tensor: torch.Tensor, path: str) -> object:
        if is_sparse(tensor):
            return _sparse_to_tree(tensor.detach(), path)
        local = local_tensor(tensor, path)
        if self.borrows and local.nbytes >= MIN_TENSOR_BYTES:
            copy, source = partial(self._copy, local), partial(self._source, local)
            live = LiveTensor(str(tag_of(local.dtype)), tuple(local.shape), local.nbytes, copy, source)
            tree = super().pack_leaf(live, path)
            if self._reads is not None and not local.is_cpu:
                self._reads.may_grow = True
        else:
            tree = self._copy(local)
        return tree if tensor.is_cpu else {KIND: "tensor_on", "device": _device_name(tensor.device), "value": tree}

    def _copy(self, local: torch.Tensor) -> object:
        return (self._reads and self._reads.enqueue(local)) or _copy_to_tree(local)

    def _source(self, local: torch.Tensor, entry: TensorEntry) -> Source:
        """Point at the tensor, or at a copy in host memory if snapshots cannot read it as it is."""
        is_plain = is_dense(local) and not (local.is_conj() or local.is_neg() or has_private_format(local))
        if not (is_plain and (local.is_cpu or local.device in self._devices)):
            local = local.resolve_conj().resolve_neg().cpu().contiguous()
        if not local.is_contiguous():
            entry = replace(entry, strides=tuple(local.stride()))
        identity = () if local.is_inference() else (local.data_ptr(), local._version)
        storage, itemsize = local.untyped_storage(), local.element_size()
        return Source(entry, local.data_ptr(), storage, itemsize, identity, device=not local.is_cpu)

    def restore_like(self, live: Any, loaded: Any) -> Any:
        """See `Walker`. A parameter is filled in place, because an optimizer or the script may refer to it."""
        is_parameter = type(live) is torch.nn.Parameter and type(loaded) is torch.Tensor
        if is_parameter and (live.shape, live.layout) == (loaded.shape, loaded.layout):
            live.detach().copy_(loaded)
            return live
        return super().restore_like(live, loaded)

    def unpack_tensor(self, tensor: TreeTensor) -> torch.Tensor:
        """See `Walker`."""
        return tensor_from_tree(tensor)

    def unpack_tagged(self, kind: str, tree: Mapping[str, Any]) -> Any:
        """See `Walker`."""
        inner = tree.get("value")
        if kind == "sparse.v1":
            return _sparse_from_tree(tree)
        if kind == "timedelta.v1":
            return timedelta(*tree["value"])
        if kind == "instance.v1":
            return rebuild_instance(tree["class"], self.unpack(inner))
        if kind == "size":
            return torch.Size(inner or ())
        if kind == "dtype" and isinstance(found := getattr(torch, str(inner), None), torch.dtype):
            return found
        if kind == "device":
            return torch.device(str(inner))
        if kind in ("tensor_on", "generator") and isinstance(tensor := self.unpack(inner), torch.Tensor):
            return tensor.to(present_device(tree.get("device", "cpu")))
        if kind == "ordered" and inner is not None:
            return OrderedDict(self.unpack(inner))
        return super().unpack_tagged(kind, tree)


def keeps_factory(value: defaultdict[Any, Any]) -> bool:
    """Return whether a defaultdict inside `extra` is restored as one."""
    return value.default_factory in _BUILT_IN_FACTORIES


def _device_name(device: torch.device) -> str:
    """Name a tensor's device. The current one gets no index, because the rank may resume on another."""
    return device.type if device == current_device(device.type) else str(device)


def present_device(name: str) -> torch.device:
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


def _sparse_from_tree(value: Mapping[str, Any]) -> torch.Tensor:
    parts = [*from_tree(value["value"]), value["shape"]]
    options: dict[str, Any] = {"device": parts[0].device, "check_invariants": True}
    if value["layout"] == "sparse_coo":
        return torch.sparse_coo_tensor(*parts, is_coalesced=value["coalesced"], **options)
    return torch.sparse_compressed_tensor(*parts, layout=getattr(torch, value["layout"]), **options)


def tensor_to_tree(tensor: torch.Tensor, path: str) -> TreeTensor:
    """Copy a tensor into a row-major tree value. `path` names it in an UnsupportedTensor error."""
    return _copy_to_tree(local_tensor(tensor, path))


def _copy_to_tree(local: torch.Tensor) -> TreeTensor:
    tag = tag_of(local.dtype)
    assert tag is not None  # local_tensor() rejects unsupported dtypes
    # `numpy()` makes a storage non-resizable for good, so it must never see one of the script's.
    row_major = local.resolve_conj().resolve_neg().to("cpu", memory_format=torch.contiguous_format, copy=True)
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
        memory = (ctypes.c_uint8 * tensor.nbytes).from_address(tensor.data_ptr())  # `numpy()` would fix its size
        np.frombuffer(memoryview(memory), dtype=np.uint8)[:] = np.frombuffer(value.data, dtype=np.uint8)
    return tensor
