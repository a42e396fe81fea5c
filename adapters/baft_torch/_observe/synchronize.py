"""Observe the calls that wait for all streams of a device, and therefore for a snapshot's copy.

The functions of torch's extension modules are wrapped, and not `torch.cuda.synchronize` itself. Python code looks them
up at each call, so this covers names that were imported earlier, and compiled code still recognizes the public
function. A synchronization inside C++ code is not seen.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from types import FrameType
from typing import Any

import torch

from baft_torch._util.patching import patch_attribute

__all__ = ["wrap_synchronize"]

Observer = Callable[[str, Callable[[], str]], AbstractContextManager[None]]
"""Takes the device's name and a function that describes the call, and returns a context to make the call in."""

_SYNCHRONIZE = "Synchronize only the current stream, or less often"
_EMPTY_CACHE = "Call it less often"
_BINDINGS = (
    ("torch._C", "_cuda_synchronize", "cuda", "torch.cuda.synchronize", _SYNCHRONIZE),
    ("torch_npu._C", "_npu_synchronize", "npu", "torch.npu.synchronize", _SYNCHRONIZE),
    ("torch._C", "_accelerator_synchronizeDevice", None, "torch.accelerator.synchronize", _SYNCHRONIZE),
    # Returning memory to the driver waits for the device.
    ("torch._C", "_cuda_emptyCache", "cuda", "torch.cuda.empty_cache", _EMPTY_CACHE),
    ("torch_npu._C", "_npu_emptyCache", "npu", "torch.npu.empty_cache", _EMPTY_CACHE),
    ("torch._C", "_accelerator_emptyCache", None, "torch.accelerator.empty_cache", _EMPTY_CACHE),
)
"""Module, function, device type (None for torch's accelerator), the public function that calls it, and a hint."""

_HINTS = {
    "megatron.core.pipeline_parallel.p2p_communication._communicate": (
        "Set batch_p2p_sync=False in Megatron's configuration if your PyTorch and backend do not need that workaround"
    ),
    "megatron.core.timers": "Lower Megatron's timing_log_level",
    "deepspeed.runtime.zero.stage_1_and_2": "ZeRO needs it for overlap_comm. Compare the throughput with that off",
}
"""Hints for known callers, by function or module."""


def wrap_synchronize(observer: Observer) -> ExitStack:
    """Make each such call inside the observer's context, until the result is closed."""
    undo = ExitStack()
    for module, name, device_type, public, hint in _BINDINGS:
        if (original := getattr(sys.modules.get(module), name, None)) is not None:
            wrapper = _wrap(original, observer, device_type, partial(_describe_call, public, hint))
            undo.callback(patch_attribute(sys.modules[module], name, wrapper))
    return undo


def _wrap(
    original: Callable[..., Any], observer: Observer, device_type: str | None, describe: Callable[[], str]
) -> Callable[..., Any]:
    def synchronize(*index: int) -> Any:
        kind = device_type or torch._C._accelerator_getAccelerator().type
        number = index[0] if index else torch.get_device_module(kind).current_device()
        with observer(f"{kind}:{number}", describe):
            return original(*index)

    wrapper: Callable[..., Any] = torch.compiler.disable(synchronize)  # type: ignore[no-untyped-call]
    return wrapper


def _describe_call(function: str, hint: str) -> str:
    """Return the call site on the current stack, and what to do about it."""
    frame: FrameType = sys._getframe()
    while frame.f_back is not None and frame.f_code.co_name != "synchronize":  # leave the observer's frames
        frame = frame.f_back
    while frame.f_back is not None and _only_forwards(frame):
        frame = frame.f_back
    module = _module_of(frame)
    if function.endswith("synchronize"):
        hint = _HINTS.get(f"{module}.{frame.f_code.co_name}") or _HINTS.get(module, hint)
    return f"{function}() at {frame.f_code.co_filename}:{frame.f_lineno} waits for all streams of the device. {hint}."


def _only_forwards(frame: FrameType) -> bool:
    """Return True for torch itself, and for wrappers such as DeepSpeed's `accelerator.synchronize()`."""
    return frame.f_code.co_name in ("synchronize", "empty_cache") or _module_of(frame).startswith("torch.")


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
