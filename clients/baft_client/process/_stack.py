"""Describe where a thread is, without reading source files, whose file system may be what hangs."""

from __future__ import annotations

import dis
import os
import re
import sys
import traceback
from collections.abc import Sequence
from types import FrameType

from baftd.supervision.rank_state import WAIT_FRAME

__all__ = ["describe", "line_numbers", "walk"]

INNER_FRAMES, OUTER_FRAMES = 4, 2
"""Frames to report from each end of a long stack. The outer ones are usually the training script."""
MAX_LINES = 32

_WAITING_MODULES = re.compile(
    r"torch\.(distributed(?!\.checkpoint)|cuda|accelerator|autograd|nn\.parallel|_ops)\b|(torch_npu|jax|baftd)\b"
    r"|mindspore\.(?!dataset|mindrecord|train)|baft_(?!torch\._data|mindspore\._state\.data)"
)
"""Modules that block only for other ranks, a device or the daemon."""
_WAITING_METHODS = frozenset(
    {"item", "tolist", "cpu", "cuda", "npu", "to", "nonzero", "synchronize", "block_until_ready"}
)
"""Native methods that wait for a device. They have no frame."""


def walk(innermost: FrameType | None) -> list[tuple[FrameType, int]]:
    """Return a thread's frames with their current lines, innermost first."""
    return [] if innermost is None else list(traceback.walk_stack(innermost))


def line_numbers(frames: Sequence[tuple[FrameType, int]]) -> tuple[int, ...]:
    """Return `Probe.lines`."""
    return tuple(line or 0 for _, line in reversed(frames[-MAX_LINES:]))  # some instructions have no line


def describe(frames: Sequence[tuple[FrameType, int]]) -> list[str]:
    """Return `Probe.stack`."""
    stack = [f"{frame.f_code.co_name} ({os.path.basename(frame.f_code.co_filename)}:{line})" for frame, line in frames]
    if len(stack) > INNER_FRAMES + OUTER_FRAMES + 1:
        stack[INNER_FRAMES:-OUTER_FRAMES] = ["..."]
    return [WAIT_FRAME, *stack] if _is_waiting(frames) else stack


def _is_waiting(frames: Sequence[tuple[FrameType, int]]) -> bool:
    """Judge by the innermost frame outside the standard library."""
    for frame, line in frames:
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] not in sys.stdlib_module_names:
            if _WAITING_MODULES.match(module):
                return True
            offsets = {
                at for start, end, number in frame.f_code.co_lines() if number == line for at in range(start, end)
            }
            return frame is frames[0][0] and any(
                one.offset in offsets and one.opname in ("LOAD_ATTR", "LOAD_METHOD") and one.argval in _WAITING_METHODS
                for one in dis.get_instructions(frame.f_code)
            )
    return False
