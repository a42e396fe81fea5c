"""What is known of a daemon by the others: who it is and where it can be reached. Plain values."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

__all__ = ["NodeFacts", "NodeLease", "disagreement"]


@dataclass(frozen=True)
class NodeFacts:
    """One node, as its daemon registers it. Empty texts: it has no such thing."""

    name: str
    incarnation: str
    """Which life of the node's memory this is (`next_incarnation`)."""
    control: str = ""
    """Where other daemons reach this one: `tcp://10.0.0.3:7411`."""
    bulk: str = ""
    """Where they fetch the bytes of shards: `10.0.0.3:7412`."""
    key: str = ""
    """Public CURVE key, 64 hexadecimal digits."""
    domain: str = ""
    """What fails together: the label of a rack, a power supply, a switch."""
    store: str = ""
    """Identity of its durable directory: nodes with the same one share it."""
    version: str = ""
    """Of baftd."""
    policy: str = ""
    """Its settings that all nodes must share, in words: "interval every step, durable_every 10 min"."""


@dataclass(frozen=True)
class NodeLease:
    """A registered node, and whether its daemon still says that it lives. `silent`: seconds since it said so.
    `stopped`: its daemon has said that it ends, which may be to start again; `alive` goes on for as long as a lease."""

    facts: NodeFacts
    alive: bool
    silent: float
    stopped: bool = False


def disagreement(node: str, nodes: Iterable[NodeLease]) -> str:
    """How `node` is set otherwise than other live nodes, in a sentence; empty where all agree.

    Each daemon asks the coordinator under its own settings: where they differ, a job's checkpoints follow now one, now
    the other."""
    live = [one.facts for one in nodes if one.alive and one.facts.policy]
    own = next((facts.policy for facts in live if facts.name == node), "")
    others: dict[str, list[str]] = {}
    for facts in live:
        if own and facts.policy != own:
            others.setdefault(facts.policy, []).append(facts.name)
    if not others:
        return ""
    alike = set(own.split(", ")).intersection(*(policy.split(", ") for policy in others))
    said = [
        f"{_without(policy, alike)} on {', '.join(names[:4])}{f' and {len(names) - 4} more' if len(names) > 4 else ''}"
        for policy, names in sorted(others.items(), key=lambda one: -len(one[1]))
    ]
    return f"{node} has {_without(own, alike)}, but there is {'; '.join(said[:4])}."


def _without(policy: str, alike: set[str]) -> str:
    """The settings that are not the same everywhere."""
    return ", ".join(part for part in policy.split(", ") if part not in alike) or policy
