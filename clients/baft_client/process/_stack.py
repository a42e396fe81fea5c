"""Describe where a thread is, without reading source files, whose file system may be what hangs."""

from __future__ import annotations

import dis
import os
import re
import sys
import traceback
from collections.abc import Sequence
from types import CodeType, FrameType

from baftd.supervision.rank_state import WAIT_FRAME

__all__ = ["describe", "line_numbers", "walk"]

INNER_FRAMES, OUTER_FRAMES = 4, 2
"""Frames to report from each end of a long stack. The outer ones are usually the training script."""
MAX_LINES = 32

Frames = Sequence[tuple[CodeType, str, int]]
"""Code, module and line, innermost first. Real frames would keep their tensors alive."""

_WAITING_MODULES = re.compile(
    r"torch\.(distributed(?!\.checkpoint)|cuda|accelerator|autograd|amp|nn|optim|_ops|_tensor)|(torch_npu|jax|baftd)\b"
    r"|mindspore\.(?!dataset|mindrecord|train)|baft_(?!.*\.(_?data|_state\._reader)\b)"
)
"""Modules that block only for other ranks, a device or the daemon."""
_WAITING_CALLS = frozenset({"item", "tolist", "cpu", "cuda", "npu", "synchronize", "block_until_ready"})
"""Native calls that wait for a device. They have no frame."""
_CONVERSIONS = frozenset({"to", "tensor", "float", "int", "bool", "any", "all", "nonzero", "isnan", "isfinite"})
"""Names in lines that probably do so if the process uses an accelerator."""
_LOADS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_GLOBAL", "LOAD_NAME")


def walk(innermost: FrameType | None) -> Frames:
    """Return a thread's frames."""
    frames = () if innermost is None else traceback.walk_stack(innermost)
    return [(frame.f_code, str(frame.f_globals.get("__name__")), line or 0) for frame, line in frames]


def line_numbers(frames: Frames) -> tuple[int, ...]:
    """Return `Probe.lines`."""
    return tuple(line for _, _, line in reversed(frames[-MAX_LINES:]))


def describe(frames: Frames) -> list[str]:
    """Return `Probe.stack`."""
    stack = [f"{code.co_name} ({os.path.basename(code.co_filename)}:{line})" for code, _, line in frames]
    if len(stack) > INNER_FRAMES + OUTER_FRAMES + 1:
        stack[INNER_FRAMES:-OUTER_FRAMES] = ["..."]
    return [WAIT_FRAME, *stack] if frames and _may_wait(frames) else stack


def _may_wait(frames: Frames) -> bool:
    modules = (module for _, module, _ in frames if module.partition(".")[0] not in sys.stdlib_module_names)
    if _WAITING_MODULES.match(next(modules, "")):
        return True
    code, _, line = frames[0]
    offsets = {at for start, end, number in code.co_lines() if number == line for at in range(start, end)}
    names = {one.argval for one in dis.get_instructions(code) if one.offset in offsets and one.opname in _LOADS}
    on_device = "torch_npu" in sys.modules or getattr(sys.modules.get("torch.cuda"), "_initialized", False)
    # Any launch blocks once the device's queue is full.
    launches = any(code.co_name in ("forward", "backward") for code, _, _ in frames)
    return bool(names & _WAITING_CALLS or (on_device and (launches or names & _CONVERSIONS)))
