"""Compare the objects that are not saved across a run's first steps, and report those that change."""

from __future__ import annotations

import os
import re
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from types import FunctionType, MethodType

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
from baft_client.adapter._unsaved.graph import CallStack, Edge, Node, ObjectGraph, class_attribute, is_library_class
from baft_client.adapter._unsaved.live import LiveObjects
from baftd.bootstrap._baftd_hooks import JOB_VARIABLE
from baftd.errors import UsageError
from baftd.telemetry import Logger

__all__ = ["SEARCH_STEPS", "SavedObjects", "UnsavedStateSearch", "has_state_dict"]

SEARCH_STEPS = (1, 2, 3, 4, 8, 16, 32)
"""The step boundaries of a run at which the search looks. What the first step initializes is not a change."""


@dataclass
class _Watch:
    """What the last look saw of one candidate."""

    anchor: Callable[[], object]
    fingerprint: Fingerprint
    independent: bool
    generator_state: object = None
    changes: int = 0
    done: bool = False


class UnsavedStateSearch:
    """Reports each object that training changes and the checkpoint lacks, once."""

    def __init__(self, framework: Framework, log: Logger, check: CheckedRunner | None) -> None:
        self._live = LiveObjects(framework, log, check)
        self._framework = framework
        self._log = log
        self._graph = ObjectGraph(framework.children)
        self._watches: dict[tuple[int, str], _Watch] = {}

    def on_step(self, steps_in_run: int, step: int) -> UsageError | None:
        """Look for changes if this is one of `SEARCH_STEPS`. Call it on the training thread, at the end of a step.

        Under `baftd check`, it looks at every step.

        Args:
            steps_in_run: Number of step boundaries since `resume()`, including this one. Each may add many steps.
            step: The job's step, for the log.

        Returns:
            The error for strict mode, if a resume would certainly be wrong.
        """
        if self._live.is_checked:
            self._live.report(step)
        elif steps_in_run not in SEARCH_STEPS:
            return None
        try:
            findings = self._look()
        except Exception as error:  # noqa: BLE001  arbitrary objects, which other threads may be changing
            self._log.warning("state_not_checked", step=step, reason=f"the search for unsaved state raised {error!r}")
            return None
        finally:
            if steps_in_run == SEARCH_STEPS[-1] and not self._live.is_checked:
                self._watches.clear()
        problem = None
        for candidate, is_certain in findings:
            what, remedy = _describe(candidate)
            note, node = f"{what}. {remedy}", candidate.node
            fields = {self._framework.message_fields.get(candidate.event, "note"): note}
            self._log.warning(candidate.event, step=step, type=type(node.value).__name__, name=node.name, **fields)
            if is_certain and problem is None:
                problem = UsageError(f"{what}.", hint=f"{remedy}.")
        return problem

    def _look(self) -> list[tuple[Candidate, bool]]:
        stack, saved = CallStack.read(), self._framework.saved()
        # A trainer refers to everything, so a reference back to it does not make everything saved.
        boundary = stack.running | set(map(id, saved.direct))
        held = self._reachable(saved.holders, boundary)
        left_out = boundary | held | set(map(id, rng.global_generators()))
        reader = Fingerprinter(self._graph, self._framework.contents, left_out)
        previous = self._watches
        self._watches = {key: watch for key, watch in previous.items() if watch.done and watch.anchor() is not None}
        mirror: Fingerprint | None = None
        findings: list[tuple[Candidate, bool]] = []
        for candidate in self._candidates([*stack.variables, *((None, each) for each in saved.direct)], left_out):
            anchor = candidate.node.value if candidate.anchor is None else candidate.anchor
            key = (id(anchor), "" if candidate.anchor is None else str(candidate.node.key))
            if key in self._watches or (reference := _reference(anchor, is_small=bool(candidate.reseeded))) is None:
                continue
            watch = self._watches[key] = _Watch(reference, reader.read(candidate.node.value), candidate.independent)
            if candidate.reseeded is not None:
                watch.generator_state = self._framework.generator_state(candidate.node.value)
            before = previous.get(key)
            is_certain = False
            if before is not None and before.anchor() is anchor:
                changed = changed_values(before.fingerprint, watch.fingerprint)
                if changed and mirror is None:
                    mirror = Fingerprinter(self._graph, self._framework.contents).read(saved.data)
                watch.changes = before.changes + bool(changed)
                watch.done = _is_explained(candidate, before, watch, changed, mirror or {})
                is_certain = bool(candidate.is_certain and candidate.is_certain(before.fingerprint, watch.fingerprint))
            is_shown = watch.changes >= candidate.changes_needed and (is_certain or not candidate.only_if_certain)
            if is_shown and not watch.done:
                watch.done = True
                findings.append((candidate, is_certain))
        return self._outermost(findings, boundary)

    def _reachable(self, holders: Iterable[object], boundary: set[int]) -> set[int]:
        def enter(node: Node) -> bool:
            return id(node.value) not in boundary and not _is_hook(node) and self._framework.is_saved_with_holder(node)

        return {id(node.value) for node in self._graph.walk([(None, each) for each in holders], enter=enter, own=True)}

    def _candidates(self, roots: Iterable[Edge], left_out: set[int]) -> Iterator[Candidate]:
        for node in self._graph.walk(roots):
            if id(node.value) not in left_out and (found := self._framework.candidate(node, default_candidate(node))):
                yield found

    def _outermost(self, findings: list[tuple[Candidate, bool]], boundary: set[int]) -> list[tuple[Candidate, bool]]:
        """Drop the objects that saving another finding would save too, such as the parts of a SequentialLR."""
        reach = [self._reachable([each.node.value], boundary) for each, _ in findings]
        ids = [{id(one) for one in (each.node.value, each.anchor) if one is not None} for each, _ in findings]

        def covers(outer: int, inner: int) -> bool:
            if outer == inner or findings[outer][0].independent or findings[inner][0].independent:
                return False
            return bool(ids[inner] & reach[outer]) and (not ids[outer] & reach[inner] or outer < inner)

        indices = range(len(findings))
        parts = set().union(*(reach[i] for i in indices if not findings[i][0].independent))
        for (anchor, _), watch in self._watches.items():  # nor is a part reported by a later look
            watch.done |= anchor in parts and not watch.independent
        return [
            (findings[i][0], any(findings[j][1] for j in indices if j == i or covers(i, j)))
            for i in indices
            if not any(covers(j, i) for j in indices)
        ]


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


def _describe(candidate: Candidate) -> tuple[str, str]:
    """Return the problem and the remedy."""
    node = candidate.node
    kind, name = type(node.value).__name__, node.name
    path = name or (node.key if type(node.key) is str else "")
    last = re.search(r"([^\W\d]\w*)(?:'])?$", path)
    key = last[1].strip("_") if last else kind.lower()
    remedy = candidate.remedy.format(key=key, name=name or "...")
    if JOB_VARIABLE in os.environ and candidate.remedy.startswith(ADD_TO_EXTRA):
        remedy += ". With --auto-attach, save it in a callback that has state_dict() and load_state_dict() instead"
    return f"{node.description} {candidate.problem}", remedy
