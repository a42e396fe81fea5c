"""Decide which nodes to ask for a step's replicas, and which to fall back on when they fail."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from baftd.checkpoint.redundancy.placement import HolderChoice
from baftd.checkpoint.redundancy.replica_budget import RETRY_SECONDS, Priority
from baftd.errors import BaftError, Degraded, NoRoom, Unreachable

MAX_SUBSTITUTES = 2
"""Further nodes in other domains that are asked before the replicas stay in this node's domain."""
MAX_FULL_NODES = 8
"""Refusals for lack of memory after which no further stand-in is asked. Otherwise every node would ask every other."""
MAX_FAILED_LINKS = 3
"""Unreachable holders after which no further stand-in is asked. Each costs a timeout."""
MAX_SLOW_LINKS = 2
"""The same for slow holders, which take longer to recognize."""


class SlowHolder(Unreachable):
    """A transfer was stopped, because it was far slower than those of other nodes."""


@dataclass
class Exposure:
    """Why the replicas last failed to leave this node's domain, and when to try again. It outlives a search."""

    refusal: BaftError | None = None
    retry_at: float = 0.0
    full_holders: set[str] = field(default_factory=set)
    """The balanced holders that have refused for lack of memory. A node that stands in for them does so for good."""


class HolderRequest(NamedTuple):
    """A node to ask, and whether it should reserve memory at the expense of replicas with a lower priority."""

    node: str
    priority: Priority
    reserves: bool = True


def _describe_failure(holder: str, error: BaftError) -> str:
    """Return a clause about the sender. Either end can have found the other unreachable."""
    reason = error.message.rstrip(".")
    if isinstance(error, SlowHolder):
        return reason
    if isinstance(error, Unreachable):
        return f"its connection with node {holder} has failed ({reason})"
    return f"{holder}: {error.message}"


class HolderSearch:
    """The search for one step. Pass the result of every request to `on_result` before the next `next_requests`."""

    def __init__(
        self,
        choice: HolderChoice,
        exposure: Exposure,
        *,
        copies: int,
        previous: Sequence[str],
        present: Collection[str],
        outside: Collection[str],
        is_resume: bool,
        now: float,
        is_retry: bool = False,
    ) -> None:
        """Order the candidates.

        Args:
            previous: The holders of the last step, which are tried first.
            present: The nodes that can be asked.
            outside: The nodes in other domains. Empty if there is no domain to leave.
            is_resume: Whether an earlier attempt saved the step. Its refusals say little about the next step.
            is_retry: Whether this node is left out of replication. Each timeout then delays the round of all others.
        """
        self.holders: list[str] = []
        self.problems: list[str] = []
        self.shortages: dict[str, NoRoom] = {}
        """The refusals for lack of memory."""
        self._is_retry = is_retry
        self._has_failed_inside = False
        """Whether a link has failed that was not a way out of the domain."""
        self.failed_links = 0
        self.slow_links = 0
        """The holders that were unreachable or slow, and those of them that were slow."""
        self._choice, self._exposure, self._copies = choice, exposure, copies
        self._outside, self._is_resume = set(outside), is_resume
        planned = (*previous, *choice.distant, *choice.balanced)
        self._untried = [node for node in dict.fromkeys((*planned, *choice.stand_ins)) if node in present]
        self._substitutes = [node for node in choice.stand_ins if node in present and node in outside][:MAX_SUBSTITUTES]
        self._exits = [node for node in self._untried if node in outside and node in (*planned, *self._substitutes)]
        """The ways out of the domain. One replica there is enough, so they are tried one at a time."""
        if self._exits and self._outside.isdisjoint(previous):
            if previous and now < exposure.retry_at:
                self._exits = []
            else:
                exposure.refusal = None

    def next_requests(self) -> list[HolderRequest]:
        """Return the nodes to ask concurrently, or none if the search is over."""
        if self._is_retry and self._has_failed_inside and not self.holders:
            return []
        first = self._exits[:1] if self._outside.isdisjoint(self.holders) else []
        nodes = list(dict.fromkeys([*first, *self._untried]))
        max_failed_links = 1 if self._is_retry else MAX_FAILED_LINKS
        suspects_own_link = self.failed_links >= max_failed_links or self.slow_links >= MAX_SLOW_LINKS
        if suspects_own_link or len(self.shortages) >= MAX_FULL_NODES:
            nodes = [node for node in nodes if node in self._choice.balanced]
        return [self._request(node) for node in nodes[: self._copies - len(self.holders)]]

    def _request(self, node: str) -> HolderRequest:
        if node in self._choice.distant:
            return HolderRequest(node, Priority.DISTANT)
        if node in self._exits and node in self._substitutes:
            return HolderRequest(node, Priority.SUBSTITUTE)
        # A transient failure must not displace other nodes' replicas.
        refusal = self._exposure.refusal
        is_transient = refusal is not None and (self._is_resume or not isinstance(refusal, NoRoom))
        is_planned = node in self._choice.balanced and not is_transient
        return HolderRequest(node, Priority.BALANCED, reserves=is_planned or bool(self._exposure.full_holders))

    def on_result(self, node: str, error: BaftError | None, now: float) -> None:
        """Record that `node` has stored the replicas, or why it has not."""
        self._untried.remove(node)
        if is_exit := node in self._exits:
            self._exits.remove(node)
        if error is None:
            self.holders.append(node)
            self._exposure.full_holders.discard(node)
            return
        if isinstance(error, NoRoom):
            self.shortages[node] = error
            if node in self._choice.balanced:
                self._exposure.full_holders.add(node)
        self.failed_links += isinstance(error, Unreachable)
        self.slow_links += isinstance(error, SlowHolder)
        self._has_failed_inside |= isinstance(error, Unreachable) and not is_exit
        self.problems.append(_describe_failure(node, error))
        if is_exit:
            exposure, kind = self._exposure, NoRoom if isinstance(error, NoRoom) else Degraded
            exposure.refusal = exposure.refusal or kind(f"{node} cannot store the replicas: {error.message}")
            exposure.retry_at = 0.0 if self._is_resume else now + RETRY_SECONDS
            if node in self._substitutes and kind is NoRoom:
                self._untried.append(node)  # It may still stand in if no other node can.
