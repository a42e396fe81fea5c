"""Compare the objects that are not saved across a run's first steps, and report those that change."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from math import inf
from types import CodeType, FunctionType, MethodType
from typing import NamedTuple

from baft_client._check import CheckedRunner
from baft_client.adapter import rng
from baft_client.adapter._unsaved.fingerprint import Fingerprint, Fingerprinter, changed_values, is_mirrored
from baft_client.adapter._unsaved.framework import (
    ADD_TO_EXTRA,
    Candidate,
    Framework,
    SavedObjects,
    default_candidate,
    has_state_dict,
)
from baft_client.adapter._unsaved.graph import ATOMS, MAX_ITEMS, Callers, CallStack, Edge, Node, ObjectGraph
from baft_client.adapter._unsaved.live import LiveObjects
from baft_client.introspect import class_attribute, is_library_class, is_user_class, static_attribute
from baft_client.policy import FIRST_STEPS, Finding, ResumePolicy, subject_of
from baftd.bootstrap._baftd_hooks import JOB_VARIABLE
from baftd.errors import UsageError
from baftd.telemetry import Logger

__all__ = ["SEARCH_STEPS", "SavedObjects", "UnsavedStateSearch", "has_state_dict"]

_MAX_NAMED_DEPTH = 3
SEARCH_STEPS = (1, 2, 3, 4, 8, 16, FIRST_STEPS)
"""The step boundaries of a run at which the search looks. What the first step initializes is not a change.

A new job that has unsaved objects also looks at the steps between, so that no snapshot follows an unnoticed change.
"""
REGULAR_GAP = 2
"""The most steps between two changes of a generator that training uses. Normal deviates are drawn in pairs."""


@dataclass
class _Watch:
    """What the last look saw of one candidate."""

    anchor: Callable[[], object]
    fingerprint: Fingerprint
    independent: bool
    generator_state: object = None
    changes: int = 0
    changed_at: float = -inf
    """The boundary of the latest look that has seen a change."""
    has_grown: bool = False
    """Whether any look has seen other parts than the one before."""
    done: bool = False


class _Result(NamedTuple):
    """A candidate that is reported. See `Candidate.is_certain` and `Finding.is_evidence`."""

    candidate: Candidate
    is_certain: bool
    is_evidence: bool


class UnsavedStateSearch:
    """Reports each object that training changes and the checkpoint lacks, once."""

    def __init__(self, framework: Framework, log: Logger, check: CheckedRunner | None, policy: ResumePolicy) -> None:
        self._policy = policy
        self._live = LiveObjects(framework, log, check, self._read_stack)
        self._framework = framework
        self._log = log
        self._graph = ObjectGraph(framework.children)
        self._watches: dict[tuple[int, str], _Watch] = {}
        self._callers: Callers | None = None

    def on_resume(self, step: int) -> None:
        """Record the objects of a new job as they are before its first step."""
        if self._policy.is_new:
            self._look_safely(0, step)

    def on_deferred_step(self, steps_in_run: int) -> None:
        """Remember the callers of a `step()` whose boundary comes later, when a trainer's method may have returned."""
        if steps_in_run <= FIRST_STEPS or self._live.is_checked:
            self._callers = CallStack.read().callers

    def on_step(self, steps_in_run: int, step: int) -> UsageError | None:
        """Look for changes if this is one of `SEARCH_STEPS`. Call it on the training thread, at the end of a step.

        Under `baftd check`, it looks at every step.

        Args:
            steps_in_run: Number of step boundaries since `resume()`, including this one. Each may add many steps.
            step: The job's step, for the log.

        Returns:
            The error for strict mode, if a resume would certainly be wrong.
        """
        is_watching = self._policy.is_new and not all(watch.done for watch in self._watches.values())
        if self._live.is_checked:
            self._live.report(step)
        elif steps_in_run not in SEARCH_STEPS and not is_watching:
            self._callers = None
            return None
        results = self._look_safely(steps_in_run, step)
        self._callers = None
        if steps_in_run == SEARCH_STEPS[-1] and not self._live.is_checked:
            self._watches.clear()
        problem = None
        for candidate, is_certain, is_evidence in results:
            what, remedy = _describe(candidate)
            if not self._policy.judge(Finding(candidate.event, _subject(candidate.node), what, remedy, is_evidence)):
                continue
            note, node = f"{what}. {remedy}", candidate.node
            fields = {self._framework.message_fields.get(candidate.event, "note"): note}
            self._log.warning(candidate.event, step=step, type=type(node.value).__name__, name=node.name, **fields)
            if is_certain and problem is None:
                problem = UsageError(f"{what}.", hint=f"{remedy}.")
        return problem

    def find(self, matches: Callable[[object], bool]) -> Node | None:
        """Return the nearest object among the script's variables that `matches`."""
        return next((node for node in self._graph.walk(self._read_stack().variables) if matches(node.value)), None)

    def find_saved(self) -> set[int]:
        """Return the `id()` of the objects that are saved, and of what those that save themselves hold."""
        saved = self._framework.saved()
        held, _ = self._find_held(self._read_stack(), saved)
        return held.union(map(id, saved.direct))

    def _find_held(self, stack: CallStack, saved: SavedObjects) -> tuple[set[int], set[int]]:
        """Return the `id()` of what is saved with a holder, and of the objects at which a holder ends.

        A trainer refers to everything, so a reference back to it does not make everything saved. The exception is an
        object of the script whose `state_dict()` calls the trainer's.
        """
        delegates = list(_delegates(saved))
        running = set(stack.running).difference(map(id, delegates))
        boundary = running.union(map(id, saved.direct))
        return self._reachable([*saved.holders, *delegates], boundary), boundary

    def _read_stack(self) -> CallStack:
        stack = CallStack.read()
        if self._callers is not None:
            stack.add(self._callers)
        return stack

    def _look_safely(self, steps_in_run: int, step: int) -> list[_Result]:
        try:
            return self._look(steps_in_run)
        except Exception as error:  # noqa: BLE001  arbitrary objects, which other threads may be changing
            self._log.warning("state_not_checked", step=step, reason=f"the search for unsaved state raised {error!r}")
            return []

    def _look(self, steps_in_run: int) -> list[_Result]:
        stack, saved = self._read_stack(), self._framework.saved()
        held, boundary = self._find_held(stack, saved)
        saved_globals = set(map(id, rng.global_generators())) - {id(each) for _, each in saved.unsaved_globals}
        left_out = boundary | held | saved_globals
        reader = Fingerprinter(self._graph, self._framework.contents, left_out)
        previous = self._watches
        self._watches = {key: watch for key, watch in previous.items() if watch.done and watch.anchor() is not None}
        read_mirror = cache(partial(Fingerprinter(self._graph, self._framework.contents).read, saved.data))
        results = []
        roots = [*saved.unsaved_globals, *stack.variables, *((None, each) for each in saved.direct)]
        for candidate in self._candidates(roots, held, boundary, left_out):
            anchor = candidate.node.value if candidate.anchor is None else candidate.anchor
            key = (id(anchor), "" if candidate.anchor is None else str(candidate.node.key))
            if key in self._watches or (reference := _reference(anchor, is_small=bool(candidate.reseeded))) is None:
                continue
            watch = self._watches[key] = _Watch(reference, reader.read(candidate.node.value), candidate.independent)
            if candidate.reseeded is not None:
                watch.generator_state = self._framework.generator_state(candidate.node.value)
            before = previous.get(key)
            if before is not None and before.anchor() is not anchor:
                before = None
            if steps_in_run and (result := self._compare(candidate, before, watch, steps_in_run, read_mirror)):
                results.append(result)
        return self._outermost(results, boundary)

    def _compare(
        self,
        candidate: Candidate,
        before: _Watch | None,
        watch: _Watch,
        steps_in_run: int,
        read_mirror: Callable[[], Fingerprint],
    ) -> _Result | None:
        """Update `watch`, and return the result if the candidate is now to be reported."""
        changed: Fingerprint = {}
        is_certain = False
        is_first_step = steps_in_run == 1
        if before is not None:
            changed = changed_values(before.fingerprint, watch.fingerprint)
            is_certain = bool(candidate.is_certain and candidate.is_certain(before.fingerprint, watch.fingerprint))
        if before is not None and (is_certain or not is_first_step):
            watch.changes = before.changes + bool(changed)
            watch.changed_at = steps_in_run if changed else before.changed_at
            watch.done = _is_explained(candidate, before, watch, changed, read_mirror() if changed else {})
        if watch.done:
            return None
        if watch.changes >= candidate.changes_needed and (is_certain or not candidate.only_if_certain):
            watch.done = True
            # A generator that few steps draw from may belong to an evaluation.
            is_regular = before is not None and steps_in_run - before.changed_at <= REGULAR_GAP
            is_evidence = candidate.is_evidence and (is_regular or candidate.changes_needed < 2)
            return _Result(candidate, is_certain, is_evidence=is_evidence)
        if before is None:
            has_just_grown = is_first_step
        else:  # An optimizer creates its state at its first update, and changes it at the second.
            watch.has_grown = before.has_grown or before.fingerprint.keys() != watch.fingerprint.keys()
            has_just_grown = watch.has_grown and not before.has_grown
        may_be_regular = bool(changed) or steps_in_run - watch.changed_at < REGULAR_GAP
        if candidate.is_evidence and (has_just_grown or (may_be_regular and not candidate.only_if_certain)):
            self._policy.doubt(candidate.event)
        return None

    def _reachable(self, holders: Iterable[object], boundary: set[int]) -> set[int]:
        roots = [(None, holder) for holder in holders]
        return {id(node.value) for node in self._graph.walk(roots, enter=partial(self._is_part, boundary), own=True)}

    def _is_part(self, boundary: set[int], node: Node) -> bool:
        """Return whether an object is taken to be saved with the one that refers to it."""
        return id(node.value) not in boundary and not _is_hook(node) and self._framework.is_saved_with_holder(node)

    def _candidates(
        self, roots: Iterable[Edge], held: set[int], boundary: set[int], left_out: set[int]
    ) -> Iterator[Candidate]:
        """Yield the candidates that are not `left_out`, and add to `held` what lay too deep for `_reachable`."""
        for node in self._graph.walk(roots):
            if node.parent is not None and id(node.parent.value) in held and self._is_part(boundary, node):
                held.add(id(node.value))
            elif id(node.value) not in left_out and (found := self._framework.candidate(node, default_candidate(node))):
                yield found

    def _outermost(self, findings: list[_Result], boundary: set[int]) -> list[_Result]:
        """Drop the objects that saving another finding would save too, such as the parts of a SequentialLR."""
        reach = [self._reachable([each.node.value], boundary) for each, _, _ in findings]
        ids = [{id(one) for one in (each.node.value, each.anchor) if one is not None} for each, _, _ in findings]

        def covers(outer: int, inner: int) -> bool:
            if outer == inner or findings[outer][0].independent or findings[inner][0].independent:
                return False
            return bool(ids[inner] & reach[outer]) and (not ids[outer] & reach[inner] or outer < inner)

        indices = range(len(findings))
        parts = set().union(*(reach[i] for i in indices if not findings[i][0].independent))
        for (anchor, _), watch in self._watches.items():  # nor is a part reported by a later look
            watch.done |= anchor in parts and not watch.independent
        outermost = []
        for outer in indices:
            if not any(covers(other, outer) for other in indices):
                covered = [findings[inner] for inner in indices if inner == outer or covers(outer, inner)]
                is_certain = any(result.is_certain for result in covered)
                is_evidence = any(result.is_evidence for result in covered)
                outermost.append(_Result(findings[outer].candidate, is_certain, is_evidence))
        return outermost


def _delegates(saved: SavedObjects) -> Iterator[object]:
    """Yield the stateful objects that the script's own `state_dict()` methods name, as in `self.runner.schedulers`."""
    for holder in saved.holders:
        if "state_dict" not in (names := set(_names_in_state_dict(type(holder)))):
            continue
        level = [holder]
        for _ in range(_MAX_NAMED_DEPTH):
            named = [static_attribute(owner, name) for owner in level for name in names]
            level = [item for value in named for item in (value[:MAX_ITEMS] if type(value) is list else [value])]
            level = [value for value in level if type(value) not in ATOMS]
            yield from filter(has_state_dict, level)


def _names_in_state_dict(kind: type) -> Iterator[str]:
    """Yield the names that the script's code for a class's `state_dict()` uses."""
    for base in kind.__mro__:
        if type(save := vars(base).get("state_dict")) is FunctionType and is_user_class(base):
            comprehensions = [each for each in save.__code__.co_consts if type(each) is CodeType]
            yield from (name for code in (save.__code__, *comprehensions) for name in code.co_names)
            if "super" not in save.__code__.co_names:
                return


def _is_hook(node: Node) -> bool:
    """Return True for a function that was handed to a library's object, which does not save what the function uses.

    The functions of a data pipeline are an exception, because a restart may run them again to restore its position.
    """
    if type(node.value) not in (FunctionType, MethodType, partial):
        return False
    owners = [kind for each in node.ancestors() if not issubclass(kind := type(each.value), dict | list | tuple)]
    return bool(owners) and is_library_class(owners[0]) and not any(class_attribute(k, "__iter__") for k in owners)


def _is_explained(
    candidate: Candidate, before: _Watch, after: _Watch, changed: Fingerprint, mirror: Fingerprint
) -> bool:
    """Return True if the comparison shows that the candidate is not unsaved training state."""
    if not changed:
        return candidate.changes_every_step
    if candidate.reseeded is not None and candidate.reseeded(before.generator_state, after.generator_state):
        return True
    return is_mirrored(changed, mirror)


def _reference(value: object, *, is_small: bool) -> Callable[[], object] | None:
    """Return a reference that keeps no significant memory alive, or None if there is none."""
    try:
        return weakref.ref(value)
    except TypeError:
        return (lambda: value) if is_small else None


def _subject(node: Node) -> str:
    path = node.name or (node.key if type(node.key) is str else "")
    return subject_of(path) or type(node.value).__name__.lower()


def _describe(candidate: Candidate) -> tuple[str, str]:
    """Return the problem and the remedy."""
    node = candidate.node
    remedy = candidate.remedy.format(key=_subject(node), name=node.name or "...")
    if JOB_VARIABLE in os.environ and candidate.remedy.startswith(ADD_TO_EXTRA):
        remedy += ". With --auto-attach, save it in a callback that has state_dict() and load_state_dict() instead"
    return f"{node.description} {candidate.problem}", remedy
