"""Distribute amounts among their holders so that the holders' utilization is as even as possible.

An *amount* (bytes, in `assignment`) can be split arbitrarily among its holders. Each holder has a capacity and a base
load. The goal is the distribution whose utilizations (load over capacity), in descending order, are lexicographically
smallest: the highest is minimal (the optimum of the maximum-flow problem), then the second highest, and so on. The
optimal loads are unique (a flow into a weighted polymatroid), and the decomposition algorithm finds them exactly
(S. Fujishige, Lexicographically optimal base of a polymatroid with respect to a weight vector, Math. of Operations
Research 5, 1980; H. Groenevelt, European J. of Operational Research 54, 1991):

1. Compute a maximum flow that fills every holder to at most the average utilization. If all amounts fit, stop.
2. Otherwise the minimum cut gives the holders that must stay above the average, with the amounts confined to them.
   Solve these and the rest as independent problems.

A single amount has a closed-form solution (water-filling). All arithmetic is integer, so the result is the same on
every machine.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from math import gcd

__all__ = ["balance_loads", "water_fill"]


def balance_loads(
    amounts: Sequence[tuple[Sequence[int], int]], load: Mapping[int, int], capacity: Mapping[int, int]
) -> list[dict[int, int]]:
    """Return, for each amount, the part that each holder takes.

    The parts sum exactly to the amount, and each differs from its fractional optimum by less than 1.

    Args:
        amounts: (holders, amount) pairs. Amounts are non-negative, and each has at least one holder and no duplicates.
        load: The base load of each holder, 0 if absent.
        capacity: The non-negative capacity of every holder. A holder with 0 takes nothing if another holder of the
            amount has capacity. If none has, they count as equal.
    """
    usable: list[tuple[int, ...]] = []
    for holders, _ in amounts:
        with_capacity = tuple(sorted(holder for holder in holders if capacity[holder] > 0))
        usable.append(with_capacity or tuple(sorted(holders)))
    weight = {holder: capacity[holder] or 1 for holders in usable for holder in holders}
    base_load = {holder: load.get(holder, 0) for holder in weight}
    result: list[dict[int, int]] = [{} for _ in amounts]
    todo = [({index: holders for index, holders in enumerate(usable) if amounts[index][1] > 0}, frozenset(weight))]
    while todo:
        members, within = todo.pop()
        for part in _components(members, within):
            if len(part) == 1:
                ((index, holders),) = part.items()
                result[index] = water_fill(amounts[index][1], holders, base_load, weight)
                continue
            problem = _FlowProblem(part, {index: amounts[index][1] for index in part}, base_load, weight)
            overloaded = problem.solve()
            if overloaded is None:
                for index, parts in problem.solution().items():
                    result[index] = parts
                continue
            high_amounts, high_holders = overloaded
            rest = within - high_holders
            todo.append(({index: part[index] for index in part if index in high_amounts}, high_holders))
            todo.append(({index: part[index] for index in part if index not in high_amounts}, rest))
    return result


def water_fill(
    amount: int, holders: Sequence[int], load: Mapping[int, int], capacity: Mapping[int, int]
) -> dict[int, int]:
    """Distribute one amount so that all recipients reach the same utilization, and all other holders are above it.

    Capacities must be positive. The parts sum to `amount`, and holders that take nothing are omitted.
    """
    by_level = sorted(holders, key=lambda holder: (_Ratio(load.get(holder, 0), capacity[holder]), holder))
    total_load = total_capacity = count = 0
    for count, holder in enumerate(by_level):
        base, limit = load.get(holder, 0), capacity[holder]
        # Raising all earlier holders to this one's level takes base / limit * total_capacity - total_load.
        if count and base * total_capacity - total_load * limit >= amount * limit:
            break
        total_load += base
        total_capacity += limit
    else:
        count = len(by_level)
    recipients = by_level[:count]
    numerator, denominator = amount + total_load, total_capacity  # The common level, as a fraction.
    exact = {
        holder: (numerator * capacity[holder] - load.get(holder, 0) * denominator, denominator)
        for holder in sorted(recipients)
    }
    return _round_to_integers(amount, exact)


class _Ratio:
    """A fraction that only supports comparison. It is faster than `fractions.Fraction`, which always reduces."""

    __slots__ = ("denominator", "numerator")

    def __init__(self, numerator: int, denominator: int) -> None:
        self.numerator, self.denominator = numerator, denominator

    def __lt__(self, other: _Ratio) -> bool:
        return self.numerator * other.denominator < other.numerator * self.denominator

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Ratio) and self.numerator * other.denominator == other.numerator * self.denominator

    __hash__ = None  # type: ignore[assignment]


def _round_to_integers(amount: int, exact: Mapping[int, tuple[int, int]]) -> dict[int, int]:
    """Round fractions to integers that sum to `amount`, by the largest-remainder method."""
    parts = {holder: numerator // denominator for holder, (numerator, denominator) in exact.items()}
    shortfall = amount - sum(parts.values())
    if shortfall:
        ranked = sorted(
            exact, key=lambda holder: (_Ratio(-(exact[holder][0] % exact[holder][1]), exact[holder][1]), holder)
        )
        for holder in ranked[:shortfall]:
            parts[holder] += 1
    return {holder: part for holder, part in parts.items() if part}


def _components(members: Mapping[int, tuple[int, ...]], within: frozenset[int]) -> list[dict[int, tuple[int, ...]]]:
    """Group the amounts into components that share no holder, ignoring holders outside `within`."""
    root: dict[int, int] = {}

    def find(one: int) -> int:
        while root[one] != one:
            root[one] = root[root[one]]
            one = root[one]
        return one

    restricted = {index: tuple(h for h in holders if h in within) for index, holders in members.items()}
    for holders in restricted.values():
        for holder in holders:
            root.setdefault(holder, holder)
        first = find(holders[0])
        for holder in holders[1:]:
            root[find(holder)] = first
    groups: dict[int, dict[int, tuple[int, ...]]] = defaultdict(dict)
    for index, holders in restricted.items():
        groups[find(holders[0])][index] = holders
    return list(groups.values())


class _FlowProblem:
    """Amounts connected by shared holders. Holders with equal amounts, capacity and load are merged into one node."""

    def __init__(
        self,
        members: Mapping[int, tuple[int, ...]],
        sizes: Mapping[int, int],
        load: Mapping[int, int],
        capacity: Mapping[int, int],
    ) -> None:
        self._numbers = sorted(members)
        self._sizes = [sizes[number] for number in self._numbers]
        held: dict[int, list[int]] = defaultdict(list)
        for index, number in enumerate(self._numbers):
            for holder in members[number]:
                held[holder].append(index)
        equivalent: dict[tuple[tuple[int, ...], int, int], list[int]] = defaultdict(list)
        for holder in sorted(held):
            equivalent[tuple(held[holder]), capacity[holder], load.get(holder, 0)].append(holder)
        self._groups = list(equivalent.values())
        self._capacity = [len(group) * key[1] for key, group in equivalent.items()]
        self._load = [len(group) * key[2] for key, group in equivalent.items()]
        self._holds = [key[0] for key in equivalent]
        self._holders: list[list[int]] = [[] for _ in self._numbers]
        for node, indices in enumerate(self._holds):
            for index in indices:
                self._holders[index].append(node)
        self._flow: list[dict[int, int]] = [{} for _ in self._numbers]
        self._scale = 1

    def solve(self) -> tuple[set[int], frozenset[int]] | None:
        """Try to fill every holder to the average utilization.

        Return None on success, when `solution` has the result. Otherwise return the amounts and holders that stay above
        it.
        """
        numerator = sum(self._sizes) + sum(self._load)
        denominator = sum(self._capacity)
        common = gcd(numerator, denominator)
        numerator, denominator = numerator // common, denominator // common
        self._scale = denominator
        spare = [c * numerator - base * denominator for c, base in zip(self._capacity, self._load, strict=True)]
        remaining = [size * denominator for size in self._sizes]
        _max_flow(self._holders, self._holds, remaining, spare, self._flow)
        amounts, nodes = _min_cut(self._holders, self._holds, remaining, spare, self._flow)
        if not nodes:
            return None
        holders = frozenset(holder for node in nodes for holder in self._groups[node])
        return {self._numbers[index] for index in amounts}, holders

    def solution(self) -> dict[int, dict[int, int]]:
        """Return the part of each amount that each holder takes."""
        result = {}
        for index, number in enumerate(self._numbers):
            exact = {
                holder: (flow, self._scale * len(self._groups[node]))
                for node, flow in sorted(self._flow[index].items())
                if flow
                for holder in self._groups[node]
            }
            result[number] = _round_to_integers(self._sizes[index], exact)
        return result


def _max_flow(
    holders: Sequence[Sequence[int]],
    holds: Sequence[Sequence[int]],
    remaining: list[int],
    spare: list[int],
    flow: list[dict[int, int]],
) -> None:
    """Compute a maximum flow from amounts (`remaining`) to nodes (`spare`, negative means none) with Dinic's algorithm.

    `remaining`, `spare` and `flow` are updated in place. Edges have unlimited capacity.
    """
    for index, nodes in enumerate(holders):  # Start with a greedy flow, so that few augmenting paths are needed.
        for node in nodes:
            part = min(remaining[index], spare[node])
            if part > 0:
                flow[index][node] = part
                remaining[index] -= part
                spare[node] -= part
            if not remaining[index]:
                break
    while True:
        depth, node_depth = _levels(holders, holds, remaining, spare, flow)
        if node_depth is None:
            return
        _blocking_flow(holders, holds, remaining, spare, flow, depth, node_depth)


def _levels(
    holders: Sequence[Sequence[int]],
    holds: Sequence[Sequence[int]],
    remaining: Sequence[int],
    spare: Sequence[int],
    flow: Sequence[Mapping[int, int]],
) -> tuple[list[int], list[int] | None]:
    """Return the BFS depths of amounts and nodes. The latter is None if no spare capacity is reachable."""
    depth = [0 if rest else -1 for rest in remaining]
    node_depth = [-1] * len(spare)
    layer = [index for index, rest in enumerate(remaining) if rest]
    while layer:
        reached = []
        found = False
        for index in layer:
            for node in holders[index]:
                if node_depth[node] < 0:
                    node_depth[node] = depth[index] + 1
                    reached.append(node)
                    found = found or spare[node] > 0
        if found:
            return depth, node_depth
        layer = []
        for node in reached:
            for index in holds[node]:
                if depth[index] < 0 and flow[index].get(node, 0):
                    depth[index] = node_depth[node] + 1
                    layer.append(index)
    return depth, None


def _blocking_flow(
    holders: Sequence[Sequence[int]],
    holds: Sequence[Sequence[int]],
    remaining: list[int],
    spare: list[int],
    flow: list[dict[int, int]],
    depth: Sequence[int],
    node_depth: Sequence[int],
) -> None:
    """Augment along shortest paths until all are blocked. A path alternates between amounts and nodes."""
    next_node = [0] * len(holders)
    next_amount = [0] * len(spare)
    for start in range(len(remaining)):
        while remaining[start]:
            path = [start]  # Amounts are at even positions, nodes at odd ones.
            while path:
                if len(path) % 2:
                    index = path[-1]
                    arcs = holders[index]
                    while next_node[index] < len(arcs) and node_depth[arcs[next_node[index]]] != depth[index] + 1:
                        next_node[index] += 1
                    if next_node[index] < len(arcs):
                        path.append(arcs[next_node[index]])
                    else:
                        path.pop()
                        if path:
                            next_amount[path[-1]] += 1
                    continue
                node = path[-1]
                if spare[node] > 0:
                    break
                reverse_arcs = holds[node]
                while next_amount[node] < len(reverse_arcs) and not (
                    depth[reverse_arcs[next_amount[node]]] == node_depth[node] + 1
                    and flow[reverse_arcs[next_amount[node]]].get(node, 0)
                ):
                    next_amount[node] += 1
                if next_amount[node] < len(reverse_arcs):
                    path.append(reverse_arcs[next_amount[node]])
                else:
                    path.pop()
                    next_node[path[-1]] += 1
            if not path:
                break
            reverse_flows = [flow[path[position + 1]][path[position]] for position in range(1, len(path) - 1, 2)]
            part = min(remaining[start], spare[path[-1]], *reverse_flows)
            remaining[start] -= part
            spare[path[-1]] -= part
            for position in range(0, len(path), 2):
                flow[path[position]][path[position + 1]] = flow[path[position]].get(path[position + 1], 0) + part
                if position:
                    flow[path[position]][path[position - 1]] -= part


def _min_cut(
    holders: Sequence[Sequence[int]],
    holds: Sequence[Sequence[int]],
    remaining: Sequence[int],
    spare: Sequence[int],
    flow: Sequence[Mapping[int, int]],
) -> tuple[set[int], set[int]]:
    """Return the amounts and nodes on the overloaded side of the minimum cut.

    These are reachable from an amount that did not fit, or from a node whose base load already exceeds the average.
    """
    amounts = {index for index, rest in enumerate(remaining) if rest}
    nodes = {node for node, rest in enumerate(spare) if rest < 0}
    todo = [(True, index) for index in amounts] + [(False, node) for node in nodes]
    while todo:
        is_amount, vertex = todo.pop()
        if is_amount:
            for node in holders[vertex]:
                if node not in nodes:
                    nodes.add(node)
                    todo.append((False, node))
        else:
            for index in holds[vertex]:
                if index not in amounts and flow[index].get(vertex, 0):
                    amounts.add(index)
                    todo.append((True, index))
    return amounts, nodes
