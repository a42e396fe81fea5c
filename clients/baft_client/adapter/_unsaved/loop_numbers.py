"""Find the plain numbers that the script's own training loop carries from step to step, and that a restart resets.

Such a number starts from a constant, or from a value that the script has computed before `resume()`, and the loop only
resets it or updates it from itself. Any other assignment may restore it, so the number is then left out.
So is a counter that only numbers the lines of a log.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from types import CodeType, FrameType
from typing import NamedTuple

import numpy as np

from baft_client.adapter._unsaved.assignments import RATE, Assignment, Assignments, Function, Variable, lines_of
from baft_client.adapter._unsaved.graph import user_frames, visible_variables
from baft_client.adapter._unsaved.source import UNSET, loops_after_resume, parse, resolve, text_of

__all__ = ["LoopNumber", "assignments_in", "current_lines", "find_loop_numbers"]

_CLOCK = re.compile(r"(^|\.)((time|perf_counter|monotonic|process_time)(_ns)?|now|default_timer|elapsed_time)$")
_POSITIONS = ("resume", "steps", "updates", "batch_index")
"""The checkpointer's attributes that tell how far the job has come."""
_PRINTS = ("print", "debug", "info")
_FORMATS = ("asnumpy", "float", "format", "int", "item", "len", "round", "str")


class LoopNumber(NamedTuple):
    """A number that starts over in every launch."""

    name: str
    value: int | float | None
    """None if it is not a plain number at the moment."""
    owner: object
    """The object or dict that holds it, or None for a variable."""
    sets_rate: bool
    """Whether the learning rate is computed from it, and not in cycles."""
    always_moves: bool
    """Whether the loop updates it without a condition."""
    is_index: bool
    """Whether it comes from `enumerate()`."""


def current_lines() -> dict[CodeType, int]:
    """Return the line that each of the user's running functions is at."""
    return {frame.f_code: frame.f_lineno for frame in user_frames()}


def find_loop_numbers(resume_lines: Mapping[CodeType, int]) -> Iterator[LoopNumber]:
    """Yield the numbers of the loops around the caller, given the result of `current_lines` in `resume()`."""
    for frame in user_frames():
        if (loop := _Loop.around(frame, resume_lines.get(frame.f_code, 0))) is not None:
            yield from loop.numbers(visible_variables(frame), parse(text_of(frame)))


class _Loop:
    """The nested loops of one function that are running. One whose body has called `resume()` is left out."""

    def __init__(
        self, source: Assignments, scopes: Sequence[Function], loops: Sequence[ast.stmt], line: int, resume_line: int
    ) -> None:
        self._source = source
        self._scopes = [None, *scopes]
        self._line = line
        self._resume_line = resume_line
        self._index = source.indices.get(loops[0])
        self._outer, self._inner = lines_of(loops[0]), lines_of(loops[-1])
        self._outer_calls, self._inner_calls = source.called_from(self._outer), source.called_from(self._inner)

    @classmethod
    def around(cls, frame: FrameType, resume_line: int) -> _Loop | None:
        """Return the loops around the frame's current line, or None if there are none or their source is unknown."""
        scopes, loops = loops_after_resume(frame, resume_line)
        if not loops:
            return None
        return cls(assignments_in(text_of(frame)), scopes, loops, frame.f_lineno, resume_line)

    def numbers(self, variables: Mapping[str, object], module: ast.Module) -> Iterator[LoopNumber]:
        """Yield the numbers, given the frame's variables and its module."""
        for variable, assignments in self._source.of.items():
            is_index = variable == self._index
            if variable.scope not in self._scopes or not (is_index or self._is_carried(variable, assignments)):
                continue
            owner, value = resolve(variable, variables)
            if issubclass(type(value), np.integer | np.floating):
                value = value.item()
            is_plain = type(value) in (int, float)
            was_number = value is not UNSET and any(assignment.is_number for assignment in assignments)
            will_be_number = value is None and variable in self._source.ordered
            if is_plain or was_number or will_be_number:
                always_moves = any(self._is_inside(each) and self._is_unconditional(each) for each in assignments)
                if always_moves and not variable.keys and _is_log_counter(variable.name, variable.scope or module):
                    continue
                sets_rate = self._sets_rate(variable)
                yield LoopNumber(str(variable), value if is_plain else None, owner, sets_rate, always_moves, is_index)

    def _is_carried(self, variable: Variable, assignments: Iterable[Assignment]) -> bool:
        owners = self._source.of.get(variable._replace(keys=()), []) if variable.keys else []
        has_start = bool(owners) and all(map(self._precedes_resume, owners))
        has_update = False
        for assignment in assignments:
            if self._is_reset_of_every_step(assignment):
                return False
            if assignment.is_constant or self._precedes_resume(assignment):
                has_start = True
            elif self._is_inside(assignment) and self._is_update(variable, assignment):
                has_update = True
            elif not self._follows_loop(assignment):
                return False
        return has_start and has_update and not self._may_be_restored(variable) and not self._is_timer(variable)

    def _is_inside(self, assignment: Assignment) -> bool:
        return assignment.line in self._outer or assignment.function in self._outer_calls

    def _is_reset_of_every_step(self, assignment: Assignment) -> bool:
        is_in_step = assignment.line in self._inner or assignment.function in self._inner_calls
        return assignment.is_constant and is_in_step and self._is_unconditional(assignment)

    def _is_unconditional(self, assignment: Assignment) -> bool:
        return assignment.branch is None or self._line in assignment.branch

    def _precedes_resume(self, assignment: Assignment) -> bool:
        return assignment.function is self._scopes[-1] and assignment.line < self._resume_line

    def _follows_loop(self, assignment: Assignment) -> bool:
        return assignment.function is self._scopes[-1] and assignment.line >= self._outer.stop

    def _is_update(self, variable: Variable, assignment: Assignment) -> bool:
        """Return whether the new value depends on the old one: directly, or through a condition on it."""
        conditions = [each for guard in assignment.guards for each in self._source.of.get(guard, ())]
        return variable in assignment.sources | assignment.guards or any(variable in c.sources for c in conditions)

    def _may_be_restored(self, variable: Variable) -> bool:
        """Return True if the loop fast-forwards it or adds the resumed step, or it is set under another name."""
        source = self._source
        uses = [each for assignments in source.of.values() for each in assignments if variable in each.sources]
        operands = {operand for use in uses for operand in use.sources if operand in source.of}
        offsets = [operand for operand in operands if not any(map(self._is_inside, source.of[operand]))]
        namesakes = [other for other in source.of if other.keys and other.keys[-1:] == variable.keys[-1:]]
        is_aliased = any(other.name != variable.name for other in namesakes)  # such as self.step and trainer.step
        return variable in source.skipping or is_aliased or self._knows_position(offsets)

    def _knows_position(self, variables: Iterable[Variable]) -> bool:
        positions = {f"{checkpointer}.{name}" for checkpointer in self._source.checkpointers for name in _POSITIONS}
        return not positions.isdisjoint(map(str, self._source.inputs(variables, lambda each: each.sources)))

    def _is_timer(self, variable: Variable) -> bool:
        inputs = self._source.inputs([variable], lambda each: each.sources if self._is_inside(each) else ())
        return any(_CLOCK.search(str(each)) for each in inputs)

    def _sets_rate(self, variable: Variable) -> bool:
        source = self._source
        inputs = source.inputs([RATE], lambda each: each.sources | each.guards)
        if variable not in inputs or self._knows_position([RATE]):
            return False
        wrapped = [each for target in inputs for assignment in source.of.get(target, ()) for each in assignment.wrapped]
        is_wrapped = variable in source.inputs(wrapped, lambda each: each.sources)
        is_reset = any(assignment.is_constant and self._is_inside(assignment) for assignment in source.of[variable])
        return not is_wrapped and not is_reset


@lru_cache(maxsize=8)
def assignments_in(text: str) -> Assignments:
    """Return the assignments of a module, given its source."""
    return Assignments(parse(text))


def _is_log_counter(name: str, scope: ast.AST) -> bool:
    """Return whether `scope` only advances a variable by 1, and reads it only for its log.

    Such a counter decides when the loop prints, and numbers those lines. Training does not depend on it, and neither
    does any value that is printed. Any other use makes it an ordinary number.
    """
    harmless: set[ast.AST] = set()
    is_printed = False
    for node in ast.walk(scope):
        match node:
            case ast.AugAssign(_, ast.Add(), ast.Constant(1)):
                continue
            case ast.AugAssign(ast.Name(target)) if target == name:
                return False
            case ast.Expr() | ast.If() if _only_prints(node):
                labels = set(_reads(name, node)).difference(_scaling_reads(name, node))
                is_printed |= bool(labels)
                harmless |= labels
    return is_printed and harmless.issuperset(_reads(name, scope))


def _only_prints(statement: ast.stmt) -> bool:
    match statement:
        case ast.If(test, body, orelse):
            return _has_no_effect(test) and all(map(_only_prints, [*body, *orelse]))
        case ast.Expr(ast.Call(ast.Name(function) | ast.Attribute(attr=function), arguments, keywords)):
            return function in _PRINTS and all(map(_has_no_effect, [*arguments, *keywords]))
    return False


def _has_no_effect(expression: ast.AST) -> bool:
    for node in ast.walk(expression):
        match node:
            case ast.Call(ast.Name(function) | ast.Attribute(attr=function)) if function in _FORMATS:
                continue
            case ast.Call() | ast.NamedExpr():
                return False
    return True


def _reads(name: str, tree: ast.AST) -> Iterator[ast.Name]:
    names = (node for node in ast.walk(tree) if isinstance(node, ast.Name))
    return (node for node in names if node.id == name and isinstance(node.ctx, ast.Load))


def _scaling_reads(name: str, tree: ast.AST) -> Iterator[ast.Name]:
    """Yield the reads in a quotient, such as a mean loss or a throughput."""
    for node in ast.walk(tree):
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
            yield from _reads(name, node)
