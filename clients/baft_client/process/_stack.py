"""Describe where a thread is, without reading source files, whose file system may be what hangs."""

from __future__ import annotations

import dis
import functools
import os
import re
import sys
import traceback
from collections.abc import Sequence
from types import CodeType, FrameType

from baftd.supervision.rank_state import WAIT_FRAME

__all__ = ["describe", "line_numbers", "may_launch", "walk"]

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
_WAITING_CALLS = frozenset({"item", "tolist", "cpu", "cuda", "npu", "synchronize", "block_until_ready", "run_backward"})
"""Native calls that wait for a device or for other ranks. They have no frame."""
_CONVERSIONS = frozenset({"to", "tensor", "float", "int", "bool", "any", "all", "nonzero", "isnan", "isfinite"})
"""Names in lines that probably do so if the process uses an accelerator."""
_HOST_MODULES = re.compile(r"(torch\.utils\.data|torchdata|datasets|webdataset)\b|.*[._](\w*dataset|data_?loader)s?$")
_HOST_CALLS = frozenset({"open", "read", "readinto", "readline", "sleep"})
"""Modules and native calls that block without any part of the device."""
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


def may_launch(frames: Frames) -> bool:
    """Return `Probe.may_launch`."""
    if not (frames and _uses_device()):
        return False
    modules = [module for _, module, _ in frames]
    is_host_code = _is_standard(modules[0]) or any(map(_HOST_MODULES.match, modules))
    return not (is_host_code or _names_in_line(frames) & _HOST_CALLS)


def _may_wait(frames: Frames) -> bool:
    modules = (module for _, module, _ in frames if not _is_standard(module))
    if _WAITING_MODULES.match(next(modules, "")):
        return True
    names = _names_in_line(frames)
    # Any launch blocks once the device's queue is full.
    launches = any(code.co_name in ("forward", "backward") for code, _, _ in frames)
    return bool(names & _WAITING_CALLS or (_uses_device() and (launches or names & _CONVERSIONS)))


def _is_standard(module: str) -> bool:
    return module.partition(".")[0] in sys.stdlib_module_names


def _uses_device() -> bool:
    return "torch_npu" in sys.modules or getattr(sys.modules.get("torch.cuda"), "_initialized", False)


def _names_in_line(frames: Frames) -> frozenset[str]:
    """Return the attributes and global names that the innermost frame's line uses."""
    code, _, line = frames[0]
    return _loaded_names(code, line)


@functools.lru_cache(maxsize=256)
def _loaded_names(code: CodeType, line: int) -> frozenset[str]:
    offsets = {at for start, end, number in code.co_lines() if number == line for at in range(start, end)}
    instructions = (instruction for instruction in dis.get_instructions(code) if instruction.offset in offsets)
    return frozenset(instruction.argval for instruction in instructions if instruction.opname in _LOADS)
