"""Decide which node is at fault when two running daemons do not reach each other. This module has no I/O.

One failed connection does not tell which of its ends is broken. The node that has observed it therefore asks a few
other nodes, the *witnesses*, to try both ends. The cost does not depend on the size of the job.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from baftd.supervision.model.incident import ISOLATED, STALLING
from baftd.supervision.node_names import name_nodes

MIN_STALL = 3.0
"""Seconds for which a daemon must have been stopped during a rendezvous to explain a failed connection."""


@dataclass(frozen=True)
class Testimony:
    """What one witness has found.

    Attributes:
        stalls: The nodes that it has reached, with the seconds of each one's longest stall during the rendezvous.
        has_ranks: Whether it takes part in the attempt, and so can lead it.
    """

    stalls: Mapping[str, float]
    has_ranks: bool = False


@dataclass(frozen=True)
class Fault:
    """The nodes without which the others would reach each other.

    Attributes:
        symptom: See `Cutoff.symptom`.
        successor: A member that reaches both ends. If it leads, the attempt may succeed with all its nodes.
    """

    nodes: tuple[str, ...]
    reason: str
    symptom: str = ""
    successor: str = ""


def locate_fault(
    observer: str, targets: Collection[str], witnesses: Mapping[str, Testimony | None], *, are_members: bool
) -> Fault:
    """Explain why `observer` has no contact with `targets`.

    Args:
        witnesses: The answer of each witness, or None if `observer` has not reached it either.
        are_members: Whether the targets have ranks, so that replacing `observer` would help as well.
    """
    targets = sorted(targets)
    no_contact = f"node {observer} cannot reach {name_nodes(targets)}"
    answers = {node: testimony for node, testimony in witnesses.items() if testimony is not None}
    if not answers and (witnesses or len(targets) > 1):
        return Fault((observer,), f"node {observer} cannot reach any other node", ISOLATED)

    stalls = {node: seconds for testimony in answers.values() for node, seconds in testimony.stalls.items()}
    if answers and (unreached := tuple(node for node in targets if node not in stalls)):
        return Fault(unreached, f"the other nodes cannot reach {name_nodes(unreached)}")
    if answers and observer not in stalls:
        return Fault((observer,), f"the other nodes cannot reach node {observer}")
    if stalls and max(stalls.values()) >= MIN_STALL:
        return stalling_fault(max(stalls, key=stalls.__getitem__))

    # Only these links are broken. Whichever end observes that must name the same node, so that the finding recurs.
    if len(targets) > 1:
        nodes = (observer,) if are_members else tuple(targets)
    else:
        nodes = (max(observer, *targets),) if are_members else tuple(targets)
    ends = {observer, *targets}
    leaders = (node for node, testimony in answers.items() if testimony.has_ranks and ends <= testimony.stalls.keys())
    return Fault(nodes, no_contact, successor=next(leaders, ""))


def locate_fetch_fault(fetcher: str, source: str, by_fetcher: Testimony | None, by_leader: Testimony | None) -> Fault:
    """Explain why `fetcher` has got no shard from `source`, given what it and the leader now find about that node.

    If only their link is broken, `fetcher` is named. Replacing `source` would lose its shards.
    """
    reason = f"node {fetcher} cannot fetch shards from node {source}"
    if by_leader is None or source not in by_leader.stalls:
        return Fault((source,), reason)
    if by_leader.stalls[source] >= MIN_STALL:
        return stalling_fault(source)
    if by_fetcher is None or source not in by_fetcher.stalls:
        return Fault((fetcher,), reason)
    if by_leader.stalls.get(fetcher, 0.0) >= MIN_STALL:
        return stalling_fault(fetcher)
    return Fault((source,), reason)  # Only the port for shards is blocked.


def stalling_fault(node: str) -> Fault:
    """Return the fault of a daemon that is stopped again and again."""
    return Fault((node,), f"the daemon of node {node} keeps stalling", STALLING)
