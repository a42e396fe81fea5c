"""Compare a killed and restarted run with an uninterrupted one.

An *item* is one tensor, or one value of the auxiliary state, of one rank. If two runs without a restart disagree on an
item, it is not deterministic, and proves nothing about the resume from that step on.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from baftd.tools.check.trace import Trace

__all__ = ["Comparison", "Difference", "Item", "Value", "compare", "find_lost_objects"]


class Item(NamedTuple):
    """A tensor or a value of the auxiliary state."""

    rank: int
    is_tensor: bool
    name: str


@dataclass(frozen=True)
class Value:
    """A value of the auxiliary state that differs. None means that it is absent."""

    name: str
    expected: str | None
    actual: str | None


@dataclass(frozen=True)
class Difference:
    """What differs at one step. `tensors` and `values` are those of `rank`, which is one of `ranks`."""

    step: int
    rank: int
    ranks: list[int]
    tensors: list[str]
    values: list[Value]


@dataclass(frozen=True)
class Comparison:
    """The result of `compare`."""

    steps: list[int]
    """The steps after the restart that were compared."""
    first: Difference | None
    """The first step at which the restarted run differs in an item that is deterministic."""
    first_in_tensors: Difference | None
    """The first at which it differs in such a tensor."""
    nondeterminism: Difference | None
    """The first step at which runs without a restart differ in a tensor."""
    compared: frozenset[Item]
    not_compared: frozenset[Item]
    """Items that were left out at one step or more."""


_Mismatches = dict[Item, tuple[str | None, str | None]]


def compare(reference: Trace, killed: Trace, restarts: Sequence[Trace], controls: Sequence[Trace] = ()) -> Comparison:
    """Compare the steps of `restarts`, which continue `killed`, with those of `reference`.

    Args:
        reference: An uninterrupted run. It must include the last step of `killed`.
        killed: A second run from the beginning.
        restarts: The runs that followed. Each resumed from the last step of the one before it.
        controls: Further uninterrupted runs, which reveal nondeterminism after the first kill.
    """
    unstable_from: dict[Item, int] = {}
    noise: dict[int, _Mismatches] = {}
    for other in (killed, *controls):
        for step in _common_steps(reference, other):
            mismatches = _mismatches(_items(reference, step), _items(other, step))
            noise.setdefault(step, {}).update(mismatches)
            for item in mismatches:
                unstable_from[item] = min(step, unstable_from.get(item, step))

    kill_step = killed.steps[-1]
    reference_at_kill, saved = _items(reference, kill_step), _items(killed, kill_step)
    restart_at = {step: run for run in restarts for step in _common_steps(reference, run) if step > run.resumed_step}
    steps = sorted(restart_at)
    found: dict[int, _Mismatches] = {}
    seen: set[Item] = set()
    not_compared: set[Item] = set()
    for step in steps:
        expected, actual = _items(reference, step), _items(restart_at[step], step)
        seen |= expected.keys() | actual.keys()
        for item, since in unstable_from.items():
            if since > step:
                continue
            # A constant that differs between runs is either restored, like an unused generator without a seed, or
            # belongs to the process, like a log directory. A tensor must be restored.
            is_kept = item in saved and (item.is_tensor or actual.get(item) == saved[item])
            if since <= kill_step and is_kept and _is_constant(item, reference, reference_at_kill, steps):
                expected[item] = saved[item]
            elif item in expected or item in actual:
                not_compared.add(item)
                expected.pop(item, None)
                actual.pop(item, None)
        found[step] = _mismatches(expected, actual)

    return Comparison(
        steps=steps,
        first=next(_differences(found, tensors_only=False), None),
        first_in_tensors=next(_differences(found, tensors_only=True), None),
        nondeterminism=next(_differences(noise, tensors_only=True), None),
        compared=frozenset(seen - not_compared),
        not_compared=frozenset(not_compared),
    )


def find_lost_objects(
    reference: Trace, killed: Trace, restarts: Sequence[Trace], controls: Sequence[Trace] = ()
) -> list[str]:
    """Describe the live objects whose contents a restart has lost. Call it only if the saved state matches.

    Such an object has a tensor that training changes and that is wrong throughout a restart, which scratch memory is
    not, or the same is true of all the scalars that training changes.
    """
    lost = []
    for rank in range(reference.world):
        expected = _object_history(reference, rank)
        repeated, resumed = ([_object_history(run, rank) for run in runs] for runs in ((killed, *controls), restarts))
        wrong: dict[tuple[str, bool], list[bool]] = {}
        for key, digests in expected.items():
            if len({*digests.values()}) > 1 and not any(True in _differs(digests, run.get(key)) for run in repeated):
                wrong.setdefault(key[:2], []).append(any(_differs(digests, run.get(key)) == {True} for run in resumed))
        lost += [name for (name, is_tensor), each in wrong.items() if (any(each) if is_tensor else all(each))]
    return list(dict.fromkeys(lost))


def _object_history(trace: Trace, rank: int) -> dict[tuple[str, bool, str], dict[int, str]]:
    """Return the digests by step for each value, whose key is its object, whether it is a tensor, and its path."""
    history: dict[tuple[str, bool, str], dict[int, str]] = {}
    for step in trace.steps:
        for name, live in trace.objects(step, rank).items():
            for is_tensor, digests in ((True, live.tensors), (False, live.scalars)):
                for path, digest in digests.items():
                    history.setdefault((name, is_tensor, path), {})[step] = digest
    return history


def _differs(expected: dict[int, str], actual: dict[int, str] | None) -> set[bool]:
    """Return the outcomes of comparing the steps that both have."""
    return {digest != expected[step] for step, digest in (actual or {}).items() if step in expected}


def _common_steps(one: Trace, other: Trace) -> list[int]:
    return sorted({*one.steps} & {*other.steps})


def _items(trace: Trace, step: int) -> dict[Item, str]:
    items = {}
    for rank, state in trace.states[step].items():
        items.update({Item(rank, True, name): digest for name, digest in state.tensors.items()})
        items.update({Item(rank, False, name): value for name, value in state.values.items()})
    return items


def _is_constant(item: Item, trace: Trace, initial: dict[Item, str], steps: Sequence[int]) -> bool:
    states = (trace.states[step].get(item.rank) for step in steps)
    value = initial.get(item)
    return all(each and (each.tensors if item.is_tensor else each.values).get(item.name) == value for each in states)


def _mismatches(expected: dict[Item, str], actual: dict[Item, str]) -> _Mismatches:
    pairs = {item: (expected.get(item), actual.get(item)) for item in (*expected, *actual)}
    return {item: pair for item, pair in pairs.items() if pair[0] != pair[1]}


def _differences(by_step: dict[int, _Mismatches], *, tensors_only: bool) -> Iterator[Difference]:
    for step, mismatches in sorted(by_step.items()):
        ranks = sorted({item.rank for item in mismatches if item.is_tensor or not tensors_only})
        if not ranks:
            continue
        # Collectives spread wrong tensors to all ranks. One whose auxiliary state differs is closer to the cause.
        rank = min((item.rank for item in mismatches if not item.is_tensor and item.rank in ranks), default=ranks[0])
        own = {item: pair for item, pair in mismatches.items() if item.rank == rank}
        tensors = [item.name for item in own if item.is_tensor]
        values = [Value(item.name, *pair) for item, pair in own.items() if not item.is_tensor]
        yield Difference(step, rank, ranks, tensors, values)
