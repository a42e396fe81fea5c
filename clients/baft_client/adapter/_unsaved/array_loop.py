"""Find what a restart would lose in a loop over arrays, such as one of JAX or NumPy, and pass it to the policy.

Objects with an identity, such as generators, are left to `UnsavedStateSearch`. The loop's own variables are read from
its source at the first step. That a variable starts over is evidence if it holds:

- a key, or a number that changes in every step, from which the saved arrays are computed;
- an optimizer's state, or arrays that are shaped like saved ones, once they have been seen to change;
- the position in the data or in a range, from which the saved arrays are computed.

Anything else may only be logged, as a sum of losses is, and gets a warning.
"""

from __future__ import annotations

import ast
import dis
from collections.abc import Iterator
from dataclasses import dataclass
from inspect import CO_GENERATOR
from itertools import pairwise
from types import CodeType, FunctionType, GeneratorType, ModuleType
from typing import Any

from baft_client.adapter._unsaved.array_state import ArrayFramework, has_get_state
from baft_client.adapter._unsaved.assignments import Variable, variable_of
from baft_client.adapter._unsaved.data_flow import DataFlow, callee_name, names_in
from baft_client.adapter._unsaved.fingerprint import spread
from baft_client.adapter._unsaved.framework import has_state_dict
from baft_client.adapter._unsaved.graph import ObjectGraph, user_frames, visible_variables
from baft_client.adapter._unsaved.late_changes import LATE_REMEDY, find_late_changes
from baft_client.adapter._unsaved.loop_numbers import current_lines, find_loop_numbers
from baft_client.adapter._unsaved.search import UnsavedStateSearch
from baft_client.adapter._unsaved.source import UNSET, resolve
from baft_client.introspect import class_attribute, is_library_class
from baft_client.policy import FIRST_STEPS, Finding, ResumePolicy, subject_of
from baftd.telemetry import Logger

__all__ = ["ArrayLoopSearch"]

_ITERATORS = ("count", "cycle", "iterator", "list_iterator", "range_iterator", "tuple_iterator")
"""The standard library's iterators over a fixed sequence."""


@dataclass
class _Suspect:
    """A variable whose finding holds once its arrays change."""

    variable: Variable
    finding: Finding
    samples: list[object] | None = None


class ArrayLoopSearch:
    """The search of one launch. Create it at the end of `resume()`, after the policy has begun.

    Attributes:
        is_active: Whether `on_step` has anything left to do.
    """

    def __init__(self, framework: ArrayFramework, policy: ResumePolicy, log: Logger, step: int) -> None:
        self.is_active = True
        self._framework = framework
        self._policy = policy
        self._log = log
        self._objects = UnsavedStateSearch(framework, log, None, policy)
        self._resume_lines = current_lines()
        self._steps = 0
        self._code: CodeType | None = None
        """The function that has the loop."""
        self._suspects: list[_Suspect] = []
        self._objects.on_resume(step)
        self._attached = {
            name
            for frame in user_frames()
            for name, value in visible_variables(frame).items()
            if not framework.returns_state and framework.is_array(value) and framework.is_saved(value)
        }
        """The variables that were saved arrays in `resume()`, which restores them in place."""
        framework.release()

    def on_step(self, step: int) -> None:
        """Look at the script. Call it inside `ckpt.step()`, before the policy's `end_step`."""
        self._steps += 1
        self.is_active = self._steps < FIRST_STEPS
        try:
            findings = list(self._read_loop()) if self._steps == 1 else []
            findings += self._compare_suspects()
        except Exception as error:  # noqa: BLE001  arbitrary objects, and a file that may have been edited since
            self._log.warning("state_not_checked", step=step, reason=f"the search of the loop raised {error!r}")
            findings, self._suspects = [], []
        self._policy.report(findings, lambda event, note: self._log.warning(event, step=step, note=note))
        self._objects.on_step(self._steps, step)
        self._framework.release()

    def _read_loop(self) -> Iterator[Finding]:
        for frame in user_frames():
            if (flow := DataFlow.around(frame, self._resume_lines)) is not None:
                self._code = frame.f_code
                held = self._objects.find_saved()
                loop = _Loop(flow, visible_variables(frame), held, self._framework)
                yield from find_late_changes(held)
                yield from loop.late_changes()
                yield from loop.discarded_state()
                yield from loop.restarted_data()
                yield from loop.numbers(self._resume_lines)
                for variable, finding, is_proven in loop.carried_arrays(self._attached):
                    if is_proven:
                        yield finding
                    else:
                        self._suspects.append(_Suspect(variable, finding))
                return

    def _compare_suspects(self) -> Iterator[Finding]:
        frame = next((each for each in user_frames() if each.f_code is self._code), None) if self._suspects else None
        if frame is None:
            return
        framework, variables = self._framework, visible_variables(frame)
        framework.saved()
        for suspect in list(self._suspects):
            _, value = resolve(suspect.variable, variables)
            unsaved = [array for array in framework.arrays_in(value) if not framework.is_saved(array)]
            arrays = [array for _, array in spread(list(enumerate(unsaved)))]
            before, suspect.samples = suspect.samples, list(map(framework.sample, arrays))
            if before is None:
                if suspect.finding.is_evidence:
                    self._policy.doubt(suspect.finding.name)
                continue
            changed = [array for array, old, new in zip(arrays, before, suspect.samples, strict=False) if old != new]
            if changed:
                self._suspects.remove(suspect)
                if not all(map(framework.has_saved_copy, changed)):
                    yield suspect.finding


class _Loop:
    """The loop's source, together with the values of its variables at the end of the first step."""

    def __init__(self, flow: DataFlow, variables: dict[str, Any], held: set[int], framework: ArrayFramework) -> None:
        self._flow = flow
        self._variables = variables
        self._held = held
        self._framework = framework
        self._saved_names: dict[str, bool] = {}
        self._feeding = flow.feeding(self._is_saved, self._is_mutable)

    def _is_saved(self, name: str) -> bool:
        if name not in self._saved_names:
            parts = self._framework.parts(self._variables.get(name))
            self._saved_names[name] = any(map(self._framework.is_saved, filter(self._framework.is_array, parts)))
        return self._saved_names[name]

    def _is_mutable(self, name: str) -> bool:
        parts = self._framework.parts(self._variables.get(name))
        return self._is_saved(name) and any(map(self._framework.is_mutable, parts))

    def late_changes(self) -> Iterator[Finding]:
        """Yield a finding for each saved variable that the loop body updates after `ckpt.step()`."""
        for name in self._flow.changed_late(self._is_saved):
            problem = f"`{name}` changes after ckpt.step(), in code that a resumed run skips"
            yield Finding("late_write", subject_of(name), problem, LATE_REMEDY)

    def discarded_state(self) -> Iterator[Finding]:
        """Yield a finding if the script trains on the template that it has passed to `resume()`."""
        if not self._framework.returns_state:
            return
        carried = {variable.name for variable in self._flow.carried() if self._flow.starts_over(variable)}
        for name in sorted(self._flow.discarded_template()):
            if (name in carried and self._is_saved(name)) or (name in self._feeding and self._is_mutable(name)):
                problem = f"the script ignores the result of resume(), so a restart resets `{name}`"
                remedy = "Continue with that result, as in `state = ckpt.resume(state)`"
                yield Finding("unsaved_state", subject_of(name), problem, remedy)

    def numbers(self, resume_lines: dict[CodeType, int]) -> Iterator[Finding]:
        """Yield a finding for each plain number that starts over."""
        for number in find_loop_numbers(resume_lines):
            subject = subject_of(number.name)
            is_saved = subject in self._framework.names or (number.owner is not None and id(number.owner) in self._held)
            is_evidence = number.value is not None and number.always_moves and number.name in self._feeding
            if not (is_saved or number.is_index):
                problem = f"the loop carries the number `{number.name}` from step to step, but a restart resets it"
                yield Finding("unsaved_state", subject, problem, self._framework.number_remedy, is_evidence)

    def carried_arrays(self, attached: set[str]) -> Iterator[tuple[Variable, Finding, bool]]:
        """Yield each variable with arrays that start over, its finding, and whether they are sure to change."""
        flow, framework = self._flow, self._framework
        for variable in flow.carried():
            owner, value = resolve(variable, self._variables)
            is_held = id(value) in self._held or (owner is not None and id(owner) in self._held)
            arrays = [] if is_held or value is UNSET else framework.arrays_in(value)
            unsaved = [array for array in arrays if not framework.is_saved(array)]
            if not unsaved:
                continue
            name = str(variable)
            problem = f"the loop carries `{name}` from step to step, but it is not saved, so a restart resets it"
            finding = Finding("unsaved_state", subject_of(name), problem, framework.array_remedy)
            is_feeding = variable.name in self._feeding
            if len(unsaved) < len(arrays):
                if self._has_unsaved_optimizer(value):
                    problem = f"only a part of `{name}` is saved, so a restart resets its optimizer's state"
                    yield variable, finding._replace(problem=problem), False
            elif not flow.starts_over(variable):
                continue
            elif name in attached:
                problem = f"the loop replaces the attached array `{name}`, so checkpoints keep its first values"
                remedy = f"Update it in place, as in `{name} -= ...` or `{name}[...] = ...`"
                yield variable, finding._replace(problem=problem, remedy=remedy), False
            elif all(map(framework.is_key, unsaved)):
                is_proven = flow.is_split(variable) and not all(map(framework.has_saved_copy, unsaved))
                yield variable, finding._replace(is_evidence=is_feeding), is_proven
            elif not (any(map(framework.is_mutable, unsaved)) and flow.may_overwrite(variable)):
                dimensions = max((array.ndim for array in unsaved if array.shape in framework.shapes), default=0)
                is_like_weights = dimensions > 1 or (dimensions == 1 and is_feeding)
                is_evidence = is_like_weights or self._has_unsaved_optimizer(value)
                yield variable, finding._replace(is_evidence=is_evidence), False

    def _has_unsaved_optimizer(self, value: object) -> bool:
        framework = self._framework
        states = filter(framework.is_optimizer_state, framework.parts(value))
        return any(not framework.is_saved(array) for state in states for array in framework.arrays_in(state))

    def restarted_data(self) -> Iterator[Finding]:
        """Yield a finding for each range or data source that feeds training and that nothing positions."""
        position = self._framework.position
        for iterable in self._flow.iterables(self._feeding):
            text = ast.unparse(iterable)
            if self._may_know_position(names_in(iterable)):
                continue
            if callee_name(iterable) == "range":
                if not self._is_offset():
                    problem = f"the loop over `{text}` feeds training, but a restart begins it again"
                    yield Finding("loader_not_saved", "range", problem, f"Compute its start from {position}")
                continue
            variable, value = self._source_of(iterable)
            remedy = f"Skip the batches that were trained, for example with itertools.islice() and {position}"
            if has_get_state(value) or has_state_dict(value):
                remedy = self._framework.object_remedy(value).format(key=subject_of(variable), name=variable)
                self._framework.reported.append(value)
            elif not _has_position(value):
                continue
            problem = f"`{text}` feeds training, but a restart begins its data again"
            yield Finding("loader_not_saved", subject_of(variable), problem, remedy)

    def _source_of(self, iterable: ast.expr) -> tuple[str, object]:
        """Return the name and value of what an expression iterates over: itself, or the function that it calls."""
        call = iterable if isinstance(iterable, ast.Call) else None
        variable = variable_of(iterable if call is None else call.func)
        if variable is None:
            return "", None
        owner, value = resolve(variable, self._variables)
        if call is None or type(value) is FunctionType:
            return str(variable), value
        if value is UNSET and is_library_class(type(owner)):  # such as dataset.as_numpy_iterator()
            return variable.name, owner
        arrays = (name for name in sorted(names_in(call)) if self._framework.is_array(self._variables.get(name)))
        name = next(arrays, "") if self._framework.is_array(owner) or type(owner) is ModuleType else ""
        return name, self._variables.get(name)  # such as data.reshape() or np.split(data)

    def _may_know_position(self, names: set[str]) -> bool:
        """Return True if the values may depend on the checkpointer, or on anything that it has restored."""
        inputs = self._flow.inputs_since_resume(names)
        if inputs is None or inputs & self._framework.names:
            return True
        framework = self._framework
        for node in ObjectGraph(framework.children).walk((None, self._variables.get(name)) for name in inputs):
            is_saved_array = framework.is_array(node.value) and framework.is_saved(node.value)
            if is_saved_array or id(node.value) in self._held or _is_checkpointer(node.value):
                return True
        return False

    def _is_offset(self) -> bool:
        """Return True if the step also reads the job's position, which it may add to the loop's index."""
        values = {name: self._variables.get(name) for name in self._feeding}
        numbers = {name for name, value in values.items() if type(value) is int or _is_checkpointer(value)}
        return self._may_know_position(numbers)


def _is_checkpointer(value: object) -> bool:
    return class_attribute(type(value), "resume") is not None


def _has_position(source: object) -> bool:
    """Return True if it matters how many items `source` has yielded, unlike with an endless random stream."""
    kind = type(source)
    if type(source) is GeneratorType:
        return _yields_in_order(source.gi_code)
    function = source if kind is FunctionType else class_attribute(kind, "__iter__")
    if class_attribute(kind, "__len__") or kind.__name__ in _ITERATORS or (function and is_library_class(kind)):
        return True
    return type(function) is FunctionType and _yields_in_order(function.__code__)


def _yields_in_order(code: CodeType) -> bool:
    """Return True for a generator function with a `for` loop whose variable it uses."""
    instructions = list(dis.get_instructions(code))
    targets = [after.argval for before, after in pairwise(instructions) if before.opname == "FOR_ITER"]
    return bool(code.co_flags & CO_GENERATOR) and any(target != "_" for target in targets)
