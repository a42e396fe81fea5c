"""Record the value of an attribute before training, describe how it has changed as a patch, and apply that patch.

A patch has only the parts that changed, so the rest follows the script, which may have been edited. It is a dict whose
first key is the operation. The operations are part of the checkpoint format:

- "set": a new value. "replace" is a new tensor that has the shape of the initial one.
- "fill": the elements of a tensor or array, or the items of a container, which is changed in place.
- "items": a patch by key, index or attribute name. With "copy", the container had been replaced.
- "member": the name of another member of the same enumeration.
- "delete": the value is gone.
"""

from __future__ import annotations

import copy
import ctypes
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Mapping
from datetime import timedelta
from enum import Enum
from itertools import chain
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, Sampler
from xxhash import xxh3_64_intdigest

from baft_client.adapter._values import DICTS, accessors, restore_in_place
from baft_client.adapter.attribute_code import is_framework_class
from baft_client.adapter.watch import SlotWatch, has_members
from baft_client.introspect import is_library_class
from baft_torch._device.device_reads import DeviceReads
from baft_torch._device.devices import current_device
from baft_torch._device.tensors import is_dtensor, local_tensor
from baft_torch._state.aux_state import KIND, TorchWalker, keeps_factory, present_device
from baft_torch._state.instances import is_allowed, is_plain_instance
from baft_torch._state.optimizer_attributes import fill_tensor
from baft_torch._state.tensor_series import SeriesReader, TensorSeries
from baft_torch._state.watch import TensorWatch
from baftd.errors import FormatError, UnsupportedTensor
from baftd.formats.extra_tensors import ATOMS

__all__ = [
    "ABSENT", "Change", "PatchWalker", "Recorder", "ValueWatch", "apply_patch", "digest_of", "fits", "is_own_helper",
    "is_touched",
]  # fmt: skip

ABSENT: Any = object()
"""The value of an attribute or item that does not exist."""
MAX_ITEMS = 16384
"""The most numbers or stacked tensors that are saved of one attribute."""
MAX_DEPTH = 5

_MAX_SLOTS = 64
_MAX_WATCHED_ITEMS = 8192
_MAX_WATCHED_BYTES = 4 << 10
"""Limits for the containers and the host memory that every snapshot compares. The rest waits for a thorough look."""
_MAX_HASHED_BYTES = 1 << 20
_SAMPLE_SIZE = 1 << 16
_NESTED_ITEM_COST = 8
"""How many of `MAX_ITEMS` a container or a single tensor counts as, because it takes longer to save."""
_MAX_INTEGER_KEY = 1 << 40
"""A larger key is probably an address."""
_SEQUENCES = (list, tuple, deque)
_IMMUTABLE = frozenset({*ATOMS, torch.dtype, torch.device, torch.Size, timedelta})
_TRAINER_PARTS = (torch.nn.Module, torch.optim.Optimizer, DataLoader, Dataset, Sampler)

Patch = dict[str, Any]
IsSaved = Callable[[torch.Tensor], bool]


# ---------------------------------------------------------------- initial values


class _Array:
    """The initial state of a tensor or a NumPy array."""

    def __init__(self, value: Any) -> None:
        self.value = value
        self.form, self.device = _form_of(value), getattr(value, "device", None)
        self.version, self.digest = _version_of(value), _hash_array(value)
        self.was_written = False
        is_on_host = isinstance(value, np.ndarray) or (type(value) is torch.Tensor and value.is_cpu)
        self.is_cheap_to_hash = is_on_host and value.nbytes <= _MAX_WATCHED_BYTES

    def is_written(self, *, thorough: bool) -> bool:
        """Return True once the elements have changed. A write through `.data` shows only in the digest."""
        if not self.was_written:
            value = self.value
            is_readable = isinstance(value, np.ndarray) or _is_plain(value)
            self.was_written = not is_readable or _version_of(value) != self.version or _form_of(value) != self.form
            if not self.was_written and (thorough or self.is_cheap_to_hash):
                self.was_written = _hash_array(value) != self.digest
        return self.was_written


class _Container:
    """The initial items of a container, or the initial attributes of a helper object."""

    def __init__(self, value: Any, items: dict[Any, Any]) -> None:
        self.value, self.items = value, items
        self.members = tuple(_items_of(value).values())
        self.is_flat = not any(type(item) in (_Array, _Container) for item in items.values())


class Recorder:
    """Records initial values. A mutable object belongs to the first attribute that refers to it."""

    def __init__(self, is_saved: IsSaved, others: Iterable[object]) -> None:
        """Leave out the tensors that are saved already, and the `others`."""
        self._is_saved = is_saved
        self._seen = set(map(id, others))

    def record(self, value: Any, owner: type, depth: int = MAX_DEPTH) -> Any:
        """Return a record of a mutable value, or else the value itself, which is then compared as a whole.

        The objects of other libraries than the `owner`'s, such as a logging client, are not entered.
        """
        kind = type(value)
        if kind in _IMMUTABLE or id(value) in self._seen or not depth:
            return value
        if _is_numeric_array(value) or (_is_plain(value) and not value.requires_grad and not self._is_saved(value)):
            self._seen.add(id(value))
            return _Array(value)
        is_container = kind in DICTS or kind in _SEQUENCES or kind is set
        if kind is tuple and ATOMS.issuperset(map(type, value)):
            return value
        if not is_container and not (_is_helper(value) and _is_related(kind, owner)):
            return value
        self._seen.add(id(value))
        return _Container(value, {key: self.record(item, owner, depth - 1) for key, item in _items_of(value).items()})


def is_touched(value: Any, initial: Any, *, thorough: bool) -> bool:
    """Return True if anything in a value was assigned or written since `initial` was recorded."""
    if type(initial) is _Array:
        return value is not initial.value or initial.is_written(thorough=thorough)
    if type(initial) is not _Container:
        return value is not initial
    if value is not initial.value or not has_members(_holder_of(value), initial.members):
        return True
    pairs = () if initial.is_flat else zip(initial.members, initial.items.values(), strict=True)
    return any(is_touched(item, record, thorough=thorough) for item, record in pairs)


class ValueWatch:
    """Detects in bulk that untouched attributes may have been touched, or that their holders have gained one."""

    def __init__(self, attributes: Iterable[tuple[dict[str, Any], str, Any]], holders: Iterable[Any]) -> None:
        """Watch each (holder, name, initial record), and the length of each of `holders`."""
        self._slots: list[tuple[Any, Any]] = []
        self._sized = list(holders)
        self._long: list[tuple[Any, tuple[Any, ...]]] = []
        self._tensors: list[torch.Tensor] = []
        self._memory: list[Any] = []
        self._others: list[_Array] = []
        for holder, name, initial in attributes:
            self._slots.append((holder, name))
            self._add(initial)
        self._slot_watch = SlotWatch(self._slots, self._sized)
        self._tensor_watch = TensorWatch(self._tensors)
        self._reading = self._tensor_watch.read(len(self._tensors))
        self._contents = b"".join(self._memory)

    def _add(self, initial: Any) -> None:
        if type(initial) is _Array:
            value = initial.value
            if type(value) is not torch.Tensor:
                self._others.append(initial)
                return
            self._tensors.append(value)
            if initial.is_cheap_to_hash and value.is_contiguous():
                self._memory.append(memoryview((ctypes.c_char * value.nbytes).from_address(value.data_ptr())))
        elif type(initial) is _Container:
            holder = _holder_of(initial.value)
            self._sized.append(holder)
            if len(holder) <= _MAX_SLOTS and type(holder) is not set:
                self._slots += [(holder, key) for key in initial.items]
            elif len(holder) <= _MAX_WATCHED_ITEMS:
                self._long.append((holder, initial.members))
            for item in () if initial.is_flat else initial.items.values():
                self._add(item)

    def changed(self) -> bool:
        """Return True if something has changed. This never waits for a device."""
        if self._slot_watch.changed():
            return True
        if self._tensors and not self._has_same_tensors():
            return True
        if self._long and not all(has_members(*pair) for pair in self._long):
            return True
        return bool(self._others) and any(array.is_written(thorough=False) for array in self._others)

    def _has_same_tensors(self) -> bool:
        # The memory is read only after its address and size have proved to be the same.
        is_in_place = self._tensor_watch.read(len(self._tensors)) == self._reading
        return is_in_place and b"".join(self._memory) == self._contents


# ---------------------------------------------------------------- changes


class _Unsavable(Exception):
    """The message says why a value cannot be saved."""


class Change:
    """How one attribute differs from its initial value. It refers to the live tensors.

    Attributes:
        patch: None if nothing has changed, or if there is a `problem`.
        problem: Why the value cannot be saved, or "".
        built: The tensors and arrays that training has created or resized.
        kept: The changed ones that have their initial shape.
        has_graph: Whether a tensor is the result of a forward pass, with its `grad_fn`.
    """

    def __init__(self, value: Any, initial: Any, is_saved: IsSaved, series: SeriesReader, *, thorough: bool) -> None:
        self.built: list[Any] = []
        self.kept: list[Any] = []
        self.has_graph = False
        self.problem = ""
        self._is_saved = is_saved
        self._series = series
        self._thorough = thorough
        self._count = 0
        try:
            self.patch = self._compare(value, initial)
        except _Unsavable as error:
            self.patch, self.problem = None, str(error)

    def _compare(self, value: Any, initial: Any) -> Patch | None:
        if value is ABSENT:
            return None if initial is ABSENT else {"delete": None}
        if type(initial) is _Array:
            return self._compare_array(value, initial)
        if type(initial) is _Container:
            return self._compare_container(value, initial)
        if value is initial or _is_equal(value, initial):
            return None
        if isinstance(value, Enum) and type(value) is type(initial):
            return {"member": value.name}
        return {"set": self._whole(value)}

    def _compare_array(self, value: Any, initial: _Array) -> Patch | None:
        is_in_place = value is initial.value
        if is_in_place and not initial.is_written(thorough=self._thorough):
            return None
        if not is_in_place:
            initial.value = ABSENT  # frees its memory
        is_tensor = _is_plain(value)
        if is_tensor and is_in_place and self._is_saved(value):
            return None
        is_similar = (is_tensor and not value.requires_grad) or _is_numeric_array(value)
        if not is_similar or _form_of(value) != initial.form or (is_tensor and self._is_saved(value)):
            return {"set": self._whole(value)}
        if self._thorough and is_tensor and value.device != initial.device and _hash_array(value) == initial.digest:
            vars(initial).update(vars(_Array(value)))  # it was only moved to the device
            return None
        self.kept.append(value)
        return {"fill" if is_in_place or is_dtensor(value) else "replace": value}

    def _compare_container(self, value: Any, initial: _Container) -> Patch | None:
        kind, is_in_place = type(value), value is initial.value
        if kind is not type(initial.value):
            return {"set": self._whole(value)}
        is_sequence = kind in _SEQUENCES or kind is set
        if is_sequence and (initial.is_flat or len(value) != len(initial.members)):
            is_same = len(value) == len(initial.members) and all(map(_is_equal, value, initial.members))
            return None if is_same else {"fill" if is_in_place else "set": self._whole(value)}
        items = _items_of(value)
        self._count_items(max(0, len(items) - len(initial.items)))
        patches = {}
        for key in chain(items, (key for key in initial.items if key not in items)):
            if (patch := self._compare(items.get(key, ABSENT), initial.items.get(key, ABSENT))) is not None:
                patches[_checked_key(key)] = patch
        if not patches:
            return None
        return {"items": patches} if is_in_place else {"items": patches, "copy": True}

    def _whole(self, value: Any) -> Any:
        """Return a value for a patch that has all of it."""
        is_short = type(value) in _SEQUENCES and len(value) <= MAX_ITEMS
        if is_short and (series := self._series.read(value, self._is_data)):
            self._count_items(len(value))
            self.built.append(value[0].expand(len(value), *value[0].shape))
            return series
        self._check(value, MAX_DEPTH)
        return value

    def _is_data(self, tensor: torch.Tensor) -> bool:
        is_trained = tensor.requires_grad and tensor.is_leaf
        return _is_plain(tensor) and not is_trained and not self._is_saved(tensor)

    def _check(self, value: Any, depth: int) -> None:
        kind = type(value)
        if kind in _IMMUTABLE or isinstance(value, np.number | np.bool_):
            return
        if _is_numeric_array(value):
            self.built.append(value)
        elif _is_plain(value) and kind is torch.Tensor:
            if not self._is_data(value):
                raise _Unsavable("it refers to a weight or another saved tensor")
            self.has_graph |= value.requires_grad
            self.built.append(value)
        elif depth and (kind in DICTS or kind in _SEQUENCES or kind is set or _is_allowed_helper(value)):
            if kind is defaultdict and not keeps_factory(value):
                raise _Unsavable("it has a defaultdict that training has created")
            holder = _holder_of(value)
            members = holder.values() if isinstance(holder, dict) else holder
            is_flat = len(holder) <= MAX_ITEMS and ATOMS.issuperset(map(type, members))
            self._count_items(len(holder) * (1 if is_flat else _NESTED_ITEM_COST))
            for key in holder if isinstance(holder, dict | set) else ():
                _checked_key(key)
            for item in () if is_flat else members:
                self._check(item, depth - 1)
        else:
            raise _Unsavable(f"training has assigned it a {kind.__name__}, which is not plain data")

    def _count_items(self, count: int) -> None:
        self._count += count
        if self._count > MAX_ITEMS:
            raise _Unsavable("it has too many items")


class PatchWalker(TorchWalker):
    """Converts patches to state trees and back."""

    def __init__(self, reads: DeviceReads | None = None, devices: Container[torch.device] = ()) -> None:
        super().__init__(reads, devices)
        self.nested, self.restorable = {}, ()  # a defaultdict then keeps its factory

    def pack_leaf(self, value: Any, path: str) -> Any:
        """See `Walker`."""
        if type(value) is TensorSeries:
            sequence, stacked = value.sequence, self.pack(value.stack(), path)
            empty = deque(maxlen=sequence.maxlen) if type(sequence) is deque else type(sequence)()
            return {KIND: "stack.v1", "empty": self.pack(empty), "value": stacked}
        if type(value) is torch.device and value.index is not None and value == current_device(value.type):
            return {KIND: "current_device.v1", "value": value.type}  # the rank may resume on another
        return super().pack_leaf(value, path)

    def unpack_tagged(self, kind: str, tree: Mapping[str, Any]) -> Any:
        """See `Walker`."""
        if kind == "stack.v1":
            empty = self.unpack(tree["empty"])
            return empty + type(empty)(row.clone() for row in self.unpack(tree["value"]))
        if kind == "current_device.v1":
            return present_device(tree["value"])
        return super().unpack_tagged(kind, tree)


def fits(live: Any, patch: Patch) -> bool:
    """Return False if a patch assumes another initial value than `live`, as after an edit of a tensor's size."""
    operation, saved = next(iter(patch.items()))
    if operation == "items":
        if type(live) not in (*DICTS, *_SEQUENCES) and not _is_helper(live):
            return False
        items = _items_of(live)
        has_indices = type(live) not in _SEQUENCES or saved.keys() <= items.keys()
        return has_indices and all(fits(items.get(key, ABSENT), inner) for key, inner in saved.items())
    if operation in ("fill", "replace") and isinstance(saved, torch.Tensor | np.ndarray):
        return (_is_plain(live) or _is_numeric_array(live)) and _form_of(live)[0] == _form_of(saved)[0]
    if operation == "member":
        return isinstance(live, Enum) and saved in type(live).__members__
    if operation not in ("set", "fill", "delete"):
        raise FormatError(f"the checkpoint changes an attribute by {operation!r}, which this version does not support.")
    return True


def apply_patch(live: Any, patch: Patch) -> Any:
    """Return the saved value, given the initial one and a patch that `fits`."""
    operation, saved = next(iter(patch.items()))
    if operation == "delete":
        return ABSENT
    if operation == "member":
        return type(live)[saved]
    if operation == "items":
        target = list(live) if type(live) is tuple else copy.copy(live) if "copy" in patch else live
        holder, items = _holder_of(target), _items_of(live)
        for key, inner in saved.items():
            if (item := apply_patch(items.get(key, ABSENT), inner)) is ABSENT:
                holder.pop(key, None)
            else:
                holder[key] = item
        return tuple(target) if type(live) is tuple else target
    if operation == "set":
        return saved
    if isinstance(live, torch.Tensor) and isinstance(saved, torch.Tensor):
        saved = saved.to(live.dtype)
        return saved if operation == "replace" else fill_tensor(live, saved)
    if operation == "replace":
        return saved
    if isinstance(live, np.ndarray) and live.flags.writeable:
        live[...] = saved
        return live
    return live if restore_in_place(live, saved) else saved


def digest_of(value: Any, depth: int = MAX_DEPTH) -> int:
    """Hash the numbers and tensors in a value, also if it cannot be saved. This waits for the device."""
    if _is_plain(value) or _is_numeric_array(value):
        return _hash_array(value)
    parts: object = value if type(value) in ATOMS else None
    if depth and (isinstance(value, dict | list | tuple | deque) or _is_helper(value)):
        parts = [digest_of(item, depth - 1) for item in _items_of(value).values()]
    return xxh3_64_intdigest(ascii(parts).encode())


# ---------------------------------------------------------------- kinds of values


def _holder_of(value: Any) -> Any:
    return value if isinstance(value, dict | list | tuple | deque | set) else vars(value)


def _items_of(value: Any) -> Mapping[Any, Any]:
    holder = _holder_of(value)
    return holder if isinstance(holder, dict) else dict(enumerate(holder))


def _is_helper(value: Any) -> bool:
    """Return True for an object that is a part of its owner, unlike a trainer, its arguments or a scheduler."""
    kind: Any = type(value)
    if kind is not SimpleNamespace:
        is_foreign = is_framework_class(kind) or str(kind.__module__).partition(".")[0] in sys.stdlib_module_names
        is_plain = kind.__dictoffset__ and kind.__new__ is object.__new__
        if is_foreign or not is_plain or issubclass(kind, _TRAINER_PARTS):
            return False
        if any(hasattr(kind, name) for name in ("state_dict", "get_state", "__iter__", "__getattr__", "__del__")):
            return False
    return not any(issubclass(type(item), _TRAINER_PARTS) for item in vars(value).values())


def is_own_helper(value: Any) -> bool:
    """Return True for a helper object whose class belongs to the script, and not to an installed package."""
    return _is_helper(value) and not is_library_class(type(value))


def _is_related(kind: type, owner: type) -> bool:
    packages = {str(base.__module__).partition(".")[0] for base in owner.__mro__}
    return not is_library_class(kind) or kind.__module__.partition(".")[0] in packages


def _is_allowed_helper(value: object) -> bool:
    return is_plain_instance(value) and is_allowed(type(value)) and not accessors(value)


def _is_plain(value: Any) -> bool:
    """Return True for a tensor or DTensor that has its elements in memory, and is no parameter or view of one."""
    kind = type(value)
    if kind is not torch.Tensor and not (issubclass(kind, torch.Tensor) and is_dtensor(value)):
        return False
    if isinstance(value, torch.nn.Parameter) or isinstance(value._base, torch.nn.Parameter):
        return False
    try:
        local_tensor(value, "")
    except UnsupportedTensor:
        return False
    return True


def _is_numeric_array(value: Any) -> bool:
    return type(value) is np.ndarray and value.dtype.kind in "biufc"


def _is_equal(value: Any, other: Any) -> bool:
    if value is other or type(value) is not type(other):
        return value is other
    if type(value) is tuple:
        return len(value) == len(other) and all(map(_is_equal, value, other))
    return (type(value) in _IMMUTABLE or isinstance(value, np.number | np.bool_)) and bool(value == other)


def _checked_key(key: Any) -> Any:
    for part in key if type(key) is tuple else (key,):
        if type(part) not in ATOMS or part == KIND or (type(part) is int and abs(part) > _MAX_INTEGER_KEY):
            raise _Unsavable("it has keys that are not strings or small numbers")
    return key


def _form_of(array: Any) -> tuple[tuple[int, ...], object]:
    local = local_tensor(array, "") if isinstance(array, torch.Tensor) and is_dtensor(array) else array
    return tuple(local.shape), local.dtype


def _version_of(array: Any) -> int:
    return array._version if isinstance(array, torch.Tensor) and not array.is_inference() else 0


def _hash_array(array: Any) -> int:
    """Hash the elements of an array, or a sample of those of a large tensor."""
    if isinstance(array, np.ndarray):
        return xxh3_64_intdigest(np.ascontiguousarray(array).data)
    local = local_tensor(array, "")
    if local.nbytes > _MAX_HASHED_BYTES:
        stride = max(1, round((local.numel() / _SAMPLE_SIZE) ** (1 / local.dim()))) | 1
        local = local[(slice(None, None, stride),) * local.dim()]
    dense = local.resolve_conj().resolve_neg().cpu().contiguous()
    return xxh3_64_intdigest((ctypes.c_char * dense.nbytes).from_address(dense.data_ptr()))
