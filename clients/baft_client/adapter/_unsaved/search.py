"""Compare the objects that are not saved across a run's first steps, and report those that change."""

from __future__ import annotations

import os
import re
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any, ClassVar

from baft_client.adapter import rng
from baft_client.adapter._unsaved.fingerprint import Fingerprint, Fingerprinter, changed_values, is_mirrored
from baft_client.adapter._unsaved.graph import CallStack, Edge, Node, ObjectGraph, class_attribute
from baftd.bootstrap._baftd_hooks import JOB_VARIABLE
from baftd.errors import UsageError
from baftd.telemetry import Logger

__all__ = [
    "ADD_TO_EXTRA", "NEW_JOB_NAME", "SEARCH_STEPS", "Candidate", "Framework", "SavedObjects", "UnsavedStateSearch",
    "generator_candidate", "has_state_dict",
]  # fmt: skip

SEARCH_STEPS = (1, 2, 3, 4, 8, 16, 32)
"""The step boundaries of a run at which the search looks. What the first step initializes is not a change."""

ADD_TO_EXTRA = "Add it to extra: extra={{{key!r}: {name}}}"
NEW_JOB_NAME = ", under a new job name if this job already has checkpoints"


@dataclass
class Candidate:
    """An object that may hold training state."""

    node: Node
    remedy: str = ADD_TO_EXTRA + NEW_JOB_NAME
    """How to save it, as a format string with the fields `key` and `name`."""
    event: str = "unsaved_state"
    problem: str = "changes during training but is not saved, so a restart resets it"
    changes_needed: int = 1
    """Number of looks that must see a change before it is reported. With 0, its existence is enough."""
    changes_every_step: bool = False
    """True if it is training state only if every look sees a change."""
    is_certain: Callable[[Fingerprint, Fingerprint], bool] | None = None
    """Tells from two fingerprints whether no script could recompute the state after a restart."""
    only_if_certain: bool = False
    """True if a change is reported only when `is_certain` holds."""
    reseeded: Callable[[Any, Any], bool] | None = None
    """For a generator, tells from two results of `Framework.generator_state` whether it was seeded in between."""
    anchor: object = None
    """The object whose identity makes it the same candidate in the next step, if that is not the value itself."""
    independent: bool = False
    """True if saving an object that holds it does not save it."""


@dataclass
class SavedObjects:
    """What the checkpoint has, as live objects."""

    direct: list[object] = field(default_factory=list)
    """Objects that are saved without their other attributes, such as modules and optimizers."""
    holders: list[object] = field(default_factory=list)
    """Objects that save themselves. What they hold is assumed to be part of their state."""
    data: list[object] = field(default_factory=list)
    """Plain data that is saved. An object counts as saved if the script copies its state here."""


class Framework(ABC):
    """What the search needs from an adapter. No method may run the inspected objects' code or modify them."""

    message_fields: ClassVar[Mapping[str, str]] = {}
    """The log field for the message, by event, where that is not "note"."""

    @abstractmethod
    def saved(self) -> SavedObjects:
        """Return what is saved now. It is called first in every look."""

    @abstractmethod
    def children(self, value: Any) -> Iterable[Edge] | None:
        """Return the edges of one of the framework's objects, or None to use its attributes and items."""

    @abstractmethod
    def contents(self, value: Any) -> object:
        """Return the state of one of the framework's objects, and any other object as it is.

        The state of a tensor is a `Sample` or a scalar, or None if it is saved or cannot be read.
        """

    @abstractmethod
    def candidate(self, node: Node, default: Candidate | None) -> Candidate | None:
        """Return how to watch an object that is not saved, or None. `default` is the generic answer."""

    def generator_state(self, generator: Any) -> object:
        """Return the argument for `Candidate.reseeded`."""
        return rng.state_of(generator)

    def is_saved_with_holder(self, node: Node) -> bool:
        """Return False for an object that is known not to be part of the state of the object that holds it."""
        return True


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

    def __init__(self, framework: Framework, log: Logger) -> None:
        self._framework = framework
        self._log = log
        self._graph = ObjectGraph(framework.children)
        self._watches: dict[tuple[int, str], _Watch] = {}

    def on_step(self, steps_in_run: int, step: int) -> UsageError | None:
        """Look for changes if this is one of `SEARCH_STEPS`. Call it on the training thread, at the end of a step.

        Args:
            steps_in_run: Number of step boundaries since `resume()`, including this one. Each may add many steps.
            step: The job's step, for the log.

        Returns:
            The error for strict mode, if a resume would certainly be wrong.
        """
        if steps_in_run not in SEARCH_STEPS:
            return None
        try:
            findings = self._look()
        except Exception as error:  # noqa: BLE001  arbitrary objects, which other threads may be changing
            self._log.warning("state_not_checked", step=step, reason=f"the search for unsaved state raised {error!r}")
            return None
        finally:
            if steps_in_run == SEARCH_STEPS[-1]:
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
            return id(node.value) not in boundary and self._framework.is_saved_with_holder(node)

        return {id(node.value) for node in self._graph.walk([(None, each) for each in holders], enter=enter, own=True)}

    def _candidates(self, roots: Iterable[Edge], left_out: set[int]) -> Iterator[Candidate]:
        for node in self._graph.walk(roots):
            if id(node.value) not in left_out and (found := self._framework.candidate(node, _default_candidate(node))):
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


def has_state_dict(value: object) -> bool:
    """Return True if the object's class defines `state_dict()` and `load_state_dict()`, other than as empty hooks."""
    save, load = (class_attribute(type(value), name) for name in ("state_dict", "load_state_dict"))
    if type(save) is FunctionType and not (save.__code__.co_names or save.__closure__):  # it reads nothing
        return False
    return save is not None and load is not None


def generator_candidate(node: Node, reseeded: Callable[[Any, Any], bool]) -> Candidate:
    """Return the candidate for a random number generator."""
    # One change is not enough: an evaluation that seeds it every time always leaves it in the same state.
    return Candidate(node, ADD_TO_EXTRA, changes_needed=2, reseeded=reseeded)


def _default_candidate(node: Node) -> Candidate | None:
    if rng.is_generator(node.value):
        return generator_candidate(node, rng.was_reseeded)
    if not has_state_dict(node.value):
        return None
    # An evaluation's data also has a position, but starts over every time.
    is_data = class_attribute(type(node.value), "__iter__") is not None
    return Candidate(node, changes_needed=2 if is_data else 1, changes_every_step=is_data)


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
    where = f" in {node.scope}" if node.scope else ""
    subject, path = f"the {kind} `{name}`{where}" if name else f"an object of type {kind}", name
    if not name and node.parent is not None and type(node.key) is str:
        subject, path = f"the {kind} in the attribute `{node.key}` of {type(node.parent.value).__name__}", node.key
    last = re.search(r"([^\W\d]\w*)(?:'])?$", path)
    key = last[1].strip("_") if last else kind.lower()
    remedy = candidate.remedy.format(key=key, name=name or "...")
    if JOB_VARIABLE in os.environ and candidate.remedy.startswith(ADD_TO_EXTRA):
        remedy += ". With --auto-attach, save it in a callback that has state_dict() and load_state_dict() instead"
    return f"{subject} {candidate.problem}", remedy
