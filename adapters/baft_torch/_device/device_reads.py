"""Read the device tensors in the auxiliary state without making the host wait.

At the step boundary, each tensor is copied to pinned memory on the compute stream, and the state tree gets a
placeholder. The session replaces the placeholders once the device has passed the boundary, so checkpoints have none.

A tensor on another device than the snapshot's is read at once, so the host then waits at every snapshot.
"""

from __future__ import annotations

import ctypes
import sys
import weakref
from typing import Any, ClassVar

import torch
from msgspec import Struct

from baft_client.source import DeferredAuxState
from baft_torch._device.cuda import raises_degraded
from baft_torch._device.devices import wait_for_stream
from baft_torch._util.dtypes import tag_of
from baftd.checkpoint.serialization.state_tree import TreeTensor
from baftd.errors import Degraded

__all__ = ["DeviceNumber", "DeviceReads", "PinnedBuffers", "state_dict_of"]

PLACEHOLDER = "baft.pending"
WAIT_TIMEOUT = 600.0
"""Seconds to wait for the copies, which can be queued behind several long steps."""


class DeviceNumber(Struct, frozen=True):
    """A one-element tensor that is saved as a Python number."""

    tensor: torch.Tensor


def state_dict_of(owner: Any) -> Any:
    """Return `owner.state_dict()`. A GradScaler's has `DeviceNumber`s where the method would call `item()`."""
    if not _is_known_scaler(owner) or getattr(owner, "_scale", None) is None:
        return owner.state_dict()
    unstarted = object.__new__(type(owner))  # copy.copy() would also call item()
    vars(unstarted).update(vars(owner), _scale=None, _growth_tracker=None)
    state = unstarted.state_dict()
    return state and {
        **state,
        "scale": DeviceNumber(owner._scale),
        "_growth_tracker": DeviceNumber(owner._growth_tracker),
    }


def _is_known_scaler(owner: object) -> bool:
    """Return whether `owner` builds its state as torch's GradScaler does, or as torch_npu's, which only adds a flag."""
    original = torch.amp.grad_scaler.GradScaler  # torch_npu may have rebound `torch.amp.GradScaler`
    if not isinstance(owner, original):
        return False
    of_npu = getattr(sys.modules.get("torch_npu.npu.amp.grad_scaler"), "GradScaler", original)
    kind = type(owner)
    has_known_reads = all(
        getattr(kind, name) is getattr(original, name) for name in ("get_scale", "_get_growth_tracker")
    )
    return has_known_reads and kind.state_dict in (original.state_dict, of_npu.state_dict)


class DeviceReads:
    """The reads of one snapshot from one device."""

    def __init__(self, device: torch.device, pool: PinnedBuffers) -> None:
        self.buffers: list[torch.Tensor] = []
        self.may_grow = False
        """Whether the tree has a `LiveTensor`, which may still be enqueued after `wrap`."""
        self._device, self._pool = device, pool

    def enqueue(self, tensor: torch.Tensor, *, as_number: bool = False) -> dict[str, object] | None:
        """Start reading a result of `local_tensor`, and return its placeholder. Return None if it must be read now."""
        if tensor.device != self._device or not tensor.numel():
            return None
        if (buffer := self._pool.lend(self, tensor)) is None:
            return None
        buffer.copy_(tensor.resolve_conj().resolve_neg().contiguous(), non_blocking=True)
        self.buffers.append(buffer)
        # The placeholder must be at least as long as the value, because the slot is chosen by the encoded size.
        return {PLACEHOLDER: len(self.buffers) - 1, "as_number": as_number, "padding": _to_tree_tensor(buffer)}

    def wrap(self, tree: dict[str, object]) -> dict[str, object] | DeferredAuxState:
        """Return the auxiliary state to pass to the session for a tree with this object's placeholders."""
        return DeferredAuxState(tree, self._complete, self._wait) if self.buffers or self.may_grow else tree

    def _complete(self, value: Any) -> Any:
        """Return `value` with the placeholders replaced. Makes no device call."""
        if type(value) in (list, tuple):
            return type(value)(map(self._complete, value))
        if not isinstance(value, dict):
            return value
        if PLACEHOLDER not in value:
            return value | {key: self._complete(item) for key, item in value.items()}  # keeps a defaultdict's type
        buffer = self.buffers[value[PLACEHOLDER]]
        return buffer.item() if value["as_number"] else _to_tree_tensor(buffer)

    @raises_degraded
    def _wait(self) -> None:
        if not wait_for_stream(self._device, WAIT_TIMEOUT):
            raise Degraded(f"{self._device} did not deliver the auxiliary state within {WAIT_TIMEOUT:g} s.")


class PinnedBuffers:
    """Lends pinned memory to reads, from a pool that all checkpointers share.

    The memory never returns to torch, whose own cache would also keep it. Freeing it records an event in a destructor,
    which aborts the process after a device failure or in a forked worker.
    """

    _unused: ClassVar[dict[tuple[torch.device, int, int], list[torch.UntypedStorage]]] = {}
    """By device, stream and size. A dropped snapshot's copy may be pending, so only its stream can reuse the memory."""

    def begin_reads(self, device: torch.device) -> DeviceReads:
        """Return the reads for a new snapshot."""
        return DeviceReads(device, self)

    def lend(self, reads: DeviceReads, like: torch.Tensor) -> torch.Tensor | None:
        """Return a buffer for the current stream that is valid while `reads` lives, or None if pinning fails."""
        stream = torch.get_device_module(like.device).current_stream(like.device).stream_id
        nbytes = 1 << (like.nbytes - 1).bit_length()
        unused = self._unused.setdefault((like.device, stream, nbytes), [])
        try:
            storage = unused.pop()
        except IndexError:
            try:
                storage = torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True).untyped_storage()
            except RuntimeError:
                return None
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(storage))  # the interpreter's exit must not free it either
        weakref.finalize(reads, unused.append, storage).atexit = False
        return torch.empty(0, dtype=like.dtype, device="cpu").set_(storage, 0, (like.numel(),), (1,)).view(like.shape)


def _to_tree_tensor(buffer: torch.Tensor) -> TreeTensor:
    tag = tag_of(buffer.dtype)
    assert tag is not None  # local_tensor() rejects unsupported dtypes
    return TreeTensor(tag, tuple(buffer.shape), buffer.reshape(-1).view(torch.uint8).numpy().tobytes())
