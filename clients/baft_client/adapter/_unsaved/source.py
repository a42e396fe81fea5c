"""Read the source of a running frame, and look up the variables that it names."""

from __future__ import annotations

import ast
import linecache
import warnings
from collections.abc import Iterator, Mapping
from functools import lru_cache
from types import FrameType
from typing import Any

from baft_client.adapter._unsaved.assignments import Function, Variable, lines_of
from baft_client.adapter._unsaved.graph import Item
from baft_client.introspect import static_attributes

__all__ = [
    "UNSET",
    "Loop",
    "functions_and_loops",
    "loops_after_resume",
    "parse",
    "resolve",
    "statements_around",
    "text_of",
]

UNSET = object()
Loop = ast.For | ast.While


def text_of(frame: FrameType) -> str:
    """Return the source of a frame's module, which is empty if it cannot be read."""
    return "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))


@lru_cache(maxsize=8)
def parse(text: str) -> ast.Module:
    """Return the syntax tree of a module."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python has shown them when it compiled the module.
        return ast.parse(text)


def statements_around(parent: ast.AST, line: int) -> Iterator[ast.stmt]:
    """Yield the statements that contain a line, outermost first."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.stmt) and line in lines_of(node):
            yield node
            yield from statements_around(node, line)
        elif isinstance(node, ast.ExceptHandler | ast.match_case):
            yield from statements_around(node, line)


def functions_and_loops(frame: FrameType) -> tuple[list[Function], list[Loop]]:
    """Return the functions around a frame's current line, and the innermost one's loops around it, outermost first."""
    functions: list[Function] = []
    loops: list[Loop] = []
    for statement in statements_around(parse(text_of(frame)), frame.f_lineno):
        if isinstance(statement, Function):
            functions.append(statement)
            loops.clear()
        elif isinstance(statement, Loop):
            loops.append(statement)
    return functions, loops


def loops_after_resume(frame: FrameType, resume_line: int) -> tuple[list[Function], list[Loop]]:
    """Like `functions_and_loops`, without a loop whose body has called `resume()`.

    There are no loops if the source does not match the frame's function.
    """
    functions, running = functions_and_loops(frame)
    if frame.f_code.co_name != (functions[-1].name if functions else "<module>"):
        return functions, []
    return functions, [loop for loop in running if resume_line < loop.body[0].lineno]


def resolve(variable: Variable, variables: Mapping[str, object]) -> tuple[object, Any]:
    """Return a variable's owner and its value, which may be `UNSET`, without running the script's code."""
    owner, value = None, variables.get(variable.name, UNSET)
    for key in variable.keys:
        owner = value
        if not isinstance(key, Item):
            value = static_attributes(owner).get(key, UNSET)
        else:
            value = dict.get(owner, key.key, UNSET) if isinstance(owner, dict) else UNSET
    return owner, value
