"""Save the tensors behind a model's custom `state_dict()` entries like parameters and buffers.

The scale tables of quantized weights are always registered, and other attribute tensors if together they are large.
Those that describe a frozen weight are stable and frozen like it; the others are volatile. The entries that remain,
such as block sizes, are auxiliary state, and are computed again only if something that they depend on has changed.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from baft_client.adapter.watch import SlotWatch
from baft_torch._device.devices import is_available
from baft_torch._state.attributes import (
    MAX_DEPTH,
    AttributeTensor,
    TensorTrace,
    attribute_tensors,
    converted_parameters,
    find_attribute_tensors,
    is_quantized,
    scalar_slots,
)
from baft_torch._state.aux_state import from_tree, tensor_to_tree, to_tree
from baft_torch._state.training_state import LARGE_BUFFER
from baft_torch._util.dtypes import dtype_of, tag_of
from baftd.checkpoint.serialization.state_tree import encode
from baftd.errors import FormatError, ModelMismatch

__all__ = ["ModelEntries", "differing_keys"]

VERSION = 1
"""Version of the list of registered tensors in the auxiliary state."""


class ModelEntries:
    """The attribute tensors of one attached module, and a cache of the entries that are computed from them."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.tensors: list[AttributeTensor] = []
        """The tensors to register."""
        self.keys: set[str] = set()
        """The `state_dict()` keys of `tensors`."""
        self.record = b""
        """The list of `tensors` for the auxiliary state, or empty if there are none."""
        self.unsaved_checksum: int | None = None
        """Identifies the quantization state that `state_dict()` does not show, if any. It cannot be restored."""
        self._changing: set[str] = set()
        """Paths of tensors that were taken for constants but change while the job trains."""
        self._replaced: set[str] = set()
        self._frozen: list[AttributeTensor] = []
        self._versioned: list[torch.Tensor] = []
        self._versions: list[int] = []
        self._location = SlotWatch()
        self._is_constant = False
        self._cache: tuple[SlotWatch, object] | None = None
        self._checksum: int | None = None
        self.start()

    def start(self) -> None:
        """Note the versions of possible constants before training, to recognize those that the first step writes."""
        modules = [each for each in self.model.modules() if any(not p.requires_grad for p in each.parameters(False))]
        tensors = [tensor for each in modules for _, tensor in attribute_tensors(each) if not tensor.is_inference()]
        self._initial = {id(each): (each.data_ptr(), each._version) for each in tensors}
        self._versions = [each._version for each in self._versioned]

    # ------------------------------------------------------------ saving

    def scan(
        self,
        entries: Mapping[Any, Any],
        trace: TensorTrace,
        is_registered: Callable[[torch.Tensor], bool],
        saved: Container[str] | None = None,
    ) -> None:
        """Choose the tensors to register.

        Args:
            entries: The entries of the traced `state_dict()` that the parameters and buffers do not cover.
            trace: The trace of that call.
            is_registered: Returns True for a tensor that is saved already.
            saved: The paths of the tensors in a checkpoint that is about to be loaded. Exactly these are chosen.
        """
        found = list(find_attribute_tensors(self.model, entries, trace, self._changing)) if entries else []
        if written := {each.path for each in found if saved is None and self._was_written(each.tensor)}:
            self._changing |= written
            found = list(find_attribute_tensors(self.model, entries, trace, self._changing))
        found = [each for each in found if not is_registered(each.tensor)]
        if saved is not None:
            self._select([each for each in found if each.path in saved])
            return
        others = [each for each in found if each.is_shown and not each.is_scale]
        is_large = sum(each.tensor.nbytes for each in others) > LARGE_BUFFER
        self._select([each for each in found if each.is_scale or (is_large and each.is_shown)])
        self._initial = {}

    def _was_written(self, tensor: torch.Tensor) -> bool:
        before = self._initial.get(id(tensor))
        return before is not None and before[0] == tensor.data_ptr() and before[1] != tensor._version

    def _select(self, tensors: list[AttributeTensor]) -> None:
        self.tensors, self.keys = tensors, {each.path for each in tensors if each.is_entry}
        self._frozen = [each for each in tensors if each.is_frozen]
        self._versioned = [each.tensor for each in self._frozen if not each.tensor.is_inference()]
        self._versions = [each._version for each in self._versioned]
        # The forward pass may replace a volatile tensor, like a buffer.
        self._location = SlotWatch(s for each in tensors for s in each.slots[: None if each.is_frozen else -1])
        self._is_constant, self._cache = False, None
        self.unsaved_checksum = self._checksum_unsaved()
        listed = {each.path: _metadata(each.tensor) if each.is_entry else None for each in tensors}
        self.record = zlib.compress(json.dumps({"version": VERSION, "tensors": listed}).encode()) if tensors else b""

    def _checksum_unsaved(self) -> int | None:
        """Checksum the `quant_state` of layers that save none, such as 4-bit embeddings and layers under FSDP2."""
        covered = {each.module for each in self.tensors}
        states = [vars(each).get("quant_state") for each in self.model.modules() if each not in covered]
        values = [value for state in states if state is not None for value in _leaves(state)]
        return _checksum(values) if values else None

    def allow_caching(self, entries: Mapping[Any, Any], trace: TensorTrace) -> None:
        """Cache the entries that remain after `scan()` if they belong to frozen modules and use only their tensors."""
        prefixes = tuple({each.prefix for each in self._frozen})
        self._is_constant = (
            bool(self.tensors)
            and all(isinstance(key, str) and key.startswith(prefixes) for key in entries)
            and (not entries or trace.inputs(entries) <= {id(each.tensor) for each in self._frozen})
        )

    def needs_scan(self) -> bool:
        """Return True if a registered tensor has moved to another attribute, or a constant one has changed."""
        if not self.tensors:
            return False
        versions = [each._version for each in self._versioned]
        if versions == self._versions and not self._location.changed():
            self._replaced = set()
            return False
        written = {id(t) for t, new, old in zip(self._versioned, versions, self._versions, strict=True) if new != old}
        replaced = {each.path for each in self._frozen if _current(each) is not each.tensor}
        # Libraries replace their tables now and then, for example when the model is moved.
        self._changing |= {each.path for each in self._frozen if id(each.tensor) in written}
        self._changing |= replaced & self._replaced
        self._replaced = replaced
        return True

    def cached(self, read: Callable[[], object]) -> object | None:
        """Return the remaining entries, which `read()` computes as a state tree, or None if they cannot be cached."""
        if self._is_constant and (self._cache is None or self._cache[0].changed()):
            slots = [scalar_slots(module) for module in {each.module for each in self._frozen}]
            self._is_constant = None not in slots
            if self._is_constant:
                self._cache = SlotWatch(slot for each in slots for slot in each or ()), read()
        return self._cache[1] if self._is_constant and self._cache is not None else None

    # ------------------------------------------------------------ loading

    def create_saved_tensors(self, parts: Mapping[str, Any]) -> Container[str]:
        """Give the model the saved tensors that it lacks or has with another shape, and return all saved paths.

        A module may create or resize its tensors while it trains, and only `load_state_dict()` knows how.
        """
        listed = _decode(parts["tensors"]) if "tensors" in parts else {}
        entries = self.model.state_dict() if any(listed.values()) else {}
        blanks = {}
        for key, metadata in listed.items():
            live = entries.get(key)
            if metadata is not None and (not isinstance(live, torch.Tensor) or _metadata(live)[:2] != metadata[:2]):
                tag, shape, kind = metadata
                device = kind if kind != "cpu" and is_available(kind) else "cpu"
                blanks[key] = torch.zeros(shape, dtype=dtype_of(tag), device=device)
        if blanks:
            entries.update(from_tree(parts.get("entries", {})) | blanks)
            try:
                self.model.load_state_dict(entries, **({"strict": False} if self._quantized_modules() else {}))
            except RuntimeError as error:
                raise _mismatch(f"it does not accept {next(iter(blanks))} ({str(error)[:300]})") from error
        return listed

    def before_load(self, parts: Mapping[str, Any], saved_dtype: Callable[[torch.Tensor], torch.dtype | None]) -> None:
        """Prepare the registered tensors for loading. `saved_dtype` returns a parameter's type in the checkpoint.

        Raises ModelMismatch if the saved weights need scales that were not saved and that this model does not have.
        """
        if parts.get("unsaved_checksum", self.unsaved_checksum) != self.unsaved_checksum:
            raise _mismatch("its quantized layers have other scales, which their state_dict() does not include")
        for module in self._quantized_modules().values():
            for param in converted_parameters(module):
                dtype = saved_dtype(param)
                if dtype is not None and dtype.is_floating_point and dtype != param.dtype:
                    param.data = param.data.to(dtype)
        self._checksum = self._scale_checksum()

    def needs_load_state_dict(self) -> bool:
        """Return True if the loaded tensors may differ from before, so that the model must update what it derives."""
        has_others = any(not each.is_scale for each in self.tensors)
        return has_others or self._checksum not in (None, self._scale_checksum())

    def _scale_checksum(self) -> int:
        return _checksum(each.tensor for each in self.tensors if each.is_scale)

    def _quantized_modules(self) -> dict[str, nn.Module]:
        modules = self.model.named_modules()
        return {f"{name}." if name else "": each for name, each in modules if _has_quantized_weight(each)}

    def load_state_dict(
        self, entries: dict[Any, Any], saved: Mapping[Any, Any], is_registered: Callable[[Any, Any], bool]
    ) -> None:
        """Load `entries`, which include the `saved` ones. Raise ModelMismatch if a quantized layer does not match.

        `is_registered(key, value)` returns True for an entry that was loaded as a tensor.
        """
        prefixes = tuple(self._quantized_modules())
        if not prefixes:
            self.model.load_state_dict(entries)
            return
        # Quantized layers may ignore or reject the entries that they write, so the result is compared instead.
        try:
            result = self.model.load_state_dict(entries, strict=False)
        except RuntimeError as error:
            raise _mismatch(f"load_state_dict() failed ({str(error)[:300]})") from error
        now = self.model.state_dict()
        unsaved = [key for key in now if key not in saved and not is_registered(key, now[key])]
        ignored = getattr(result, "unexpected_keys", ())
        keys = [key for key in differing_keys(now, saved) if key in ignored or str(key).startswith(prefixes)]
        if keys := keys + [key for key in unsaved if str(key).startswith(prefixes)]:
            more = f" and {len(keys) - 1} more entries" if len(keys) > 1 else ""
            raise _mismatch(f"{keys[0]}{more} cannot be restored")


def differing_keys(entries: Mapping[Any, Any], saved: Mapping[Any, Any]) -> list[Any]:
    """Return the keys of `saved`, a state tree, that `entries` lacks or has with another value."""
    return [key for key in saved if key not in entries or encode(to_tree(entries[key])) != encode(saved[key])]


def _mismatch(reason: str) -> ModelMismatch:
    return ModelMismatch(
        f"the checkpoint does not match this model: {reason}.",
        hint="Use the model that was saved, with the same base weights and quantization settings. To train from "
        "step 0, use a different job name.",
    )


def _has_quantized_weight(module: nn.Module) -> bool:
    return any(map(is_quantized, module.parameters(recurse=False)))


def _leaves(state: object, depth: int = MAX_DEPTH) -> Iterator[torch.Tensor | int | str]:
    """Yield the tensors, sizes and names in an object's attributes."""
    for _, value in sorted(getattr(state, "__dict__", {}).items()):
        if isinstance(value, torch.Tensor):
            yield from () if value.is_meta else (value,)
        elif type(value) in (int, str):
            yield value
        elif depth and type(value) is type(state):
            yield from _leaves(value, depth - 1)


def _checksum(values: Iterable[torch.Tensor | int | str]) -> int:
    checksum = 0
    for value in values:
        data = tensor_to_tree(value, "").data if isinstance(value, torch.Tensor) else str(value).encode()
        checksum = zlib.crc32(data, checksum)
    return checksum


def _current(tensor: AttributeTensor) -> object:
    holder, key = tensor.slots[-1]
    return holder.get(key)


def _metadata(tensor: torch.Tensor) -> list[Any]:
    return [tag_of(tensor.dtype), list(tensor.shape), tensor.device.type]


def _decode(record: bytes) -> dict[str, Any]:
    try:
        found = json.loads(zlib.decompress(record))
        version, tensors = found["version"], dict(found["tensors"])
    except (zlib.error, KeyError, TypeError, ValueError) as error:
        raise FormatError(f"invalid list of attribute tensors in the auxiliary state: {error!r}.") from error
    if version != VERSION:
        raise FormatError(f"unsupported list of attribute tensors: expected version {VERSION}, got {version!r}.")
    return tensors
