"""Tell whether a script is still in its set-up, which runs once between `resume()` and its first loop."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from itertools import takewhile
from types import CodeType, FrameType
from typing import NamedTuple

from baft_client.adapter._unsaved.source import Loop, parse, statements_around, text_of
from baft_client.introspect import OWN_PACKAGES, package_of_globals

__all__ = ["Place", "SetUp"]


class Place(NamedTuple):
    """A point in the set-up."""

    lines: str
    """The functions and lines through which the script has reached baftd. Checkpoints store this."""
    begins_loop: bool


class SetUp:
    """Follows the calling thread from the call of `resume()`, in which it must be created."""

    def __init__(self) -> None:
        self._at_resume = set(map(_position_of, _caller_frames()))

    def locate(self) -> Place | None:
        """Return the place of the caller, or None if the script may pass it again."""
        # Once a frame has not moved, neither have its callers.
        frames = list(takewhile(lambda frame: _position_of(frame) not in self._at_resume, _caller_frames()))
        if not frames or not all(_runs_once(frame, is_innermost=frame is frames[0]) for frame in frames):
            return None
        lines = ",".join(f"{frame.f_code.co_name}:{frame.f_lineno}" for frame in frames)
        return Place(lines, begins_loop=isinstance(_running_statements(frames[0])[-1], Loop))


def _caller_frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if package_of_globals(frame.f_globals) not in OWN_PACKAGES:
            yield frame
        frame = frame.f_back


def _position_of(frame: FrameType) -> tuple[int, CodeType, int]:
    return id(frame), frame.f_code, frame.f_lineno


def _running_statements(frame: FrameType) -> list[ast.stmt]:
    """Return the statements around a frame's line, outermost first. There are none if its source cannot be read."""
    try:
        return list(statements_around(parse(text_of(frame)), frame.f_lineno))
    except SyntaxError:  # the file has been edited since the launch
        return []


def _runs_once(frame: FrameType, *, is_innermost: bool) -> bool:
    """Return True if a frame's line is evidently outside any loop.

    The head of a loop in the innermost frame, as in `for epoch in range(ckpt.epoch, epochs)`, precedes that loop.
    """
    statements = _running_statements(frame)
    if not statements or any(isinstance(each, Loop) for each in statements[:-1]):
        return False
    if isinstance(statements[-1], Loop):
        return is_innermost
    return not any(isinstance(node, ast.comprehension) for node in ast.walk(statements[-1]))
