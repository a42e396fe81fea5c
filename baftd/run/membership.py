"""How one `baftd run` agrees with the other nodes on its attempts.

For each attempt, the supervisor calls `next_attempt`, then `share` and `interruption` while the command runs,
`on_outcome` before it terminates the remaining processes, and `conclude` afterward. `on_exit` comes last. `Member`
implements this with a roster, and `LauncherMembership` without one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from baftd.run.launchers import Assignment
from baftd.run.restart_policy import AttemptResult
from baftd.supervision.model.account import Account, Entry, Exit
from baftd.supervision.model.incident import CANCELED_STATUS, Evidence, History, Incident, Progress
from baftd.supervision.model.roster import CachePlan

Save = Callable[[], tuple[str, bool]]
"""Makes the last step durable, and returns what has become of it and whether it is safe."""
CheckCache = Callable[[], str]
"""Returns why this node cannot use the compile cache in the next attempt, or ""."""
Notify = Callable[[str | None, str, Entry], None]
"""Gets the job, this node and an entry of the account. It must not block."""

CANCELED = Exit(status=CANCELED_STATUS, reason="the job was canceled", outcome="canceled")


@dataclass(frozen=True)
class Start:
    """An attempt in which this node takes part, with the number of earlier ones and of those that have failed."""

    restarts: int
    failures: int
    cache: CachePlan
    assignment: Assignment | None = None
    launcher: str = ""
    """The value of `LAUNCHER_VARIABLE`."""


class Membership(Protocol):
    """This node's part in a run. The defaults apply if it has no roster."""

    ending: str = ""
    """A sentence on why the attempt is over, if `conclude` has left it for the supervisor to print."""

    @property
    def history(self) -> History:
        """What the run has learned."""

    @property
    def incident(self) -> Incident | None:
        """What is wrong with the newest attempt."""

    @property
    def worked_at(self) -> float:
        """The latest `Evidence.worked_at` that the nodes share, or 0."""

    @property
    def was_replaced(self) -> bool:
        """Whether the job has had an attempt since this node's last."""
        return False

    @property
    def own_account(self) -> Account | None:
        """The run's account, unless a roster has it."""
        return None

    def is_replaceable(self) -> bool:
        """Return whether the job can continue without this node, which is leaving."""
        return False

    def hand_over(self, check: Callable[[], None]) -> None:
        """If this node was replaced, stay while the job may load its shards. `check` raises to end the wait."""
        return

    @property
    def has_handed_over(self) -> bool:
        """Whether the job has resumed without this node, which is leaving."""
        return False

    def next_attempt(
        self, environment: Mapping[str, str], delay: float, on_idle: Callable[[], None], check_cache: CheckCache
    ) -> Start | None:
        """Wait for at least `delay` seconds, and until this node is needed. Return None if it is to exit."""

    def shared_time(self, monotonic: float) -> float:
        """Convert a local time to a clock that all nodes share."""

    def share(self, evidence: Evidence | None) -> None:
        """Offer the evidence about a running attempt, or None if all is well."""

    def interruption(self, job: str, epoch: int, progress: Progress | None) -> tuple[str, bool] | None:
        """Report where the ranks are. If the attempt must end, return why, and whether that is planned."""

    def lost_members(self) -> Mapping[str, float]:
        """Return the attempt's lost nodes, with their seconds of silence."""
        return {}

    def job_training_elsewhere(self) -> str:
        """Return a job that has advanced since the previous call, although this node's command only waits, or ""."""
        return ""

    def on_outcome(self, status: int, evidence: Evidence) -> None:
        """Tell the other nodes how the attempt has ended here."""

    def conclude(self, status: int, evidence: Evidence, save: Save) -> AttemptResult | None:
        """Diagnose the attempt. Return its result, or None if this node has no say in what follows."""

    def quit(self, reason: str) -> None:
        """End the run."""
        return

    def exit_status(self) -> Exit:
        """Once `next_attempt` has returned None, return how the run ends. Only a cancellation has a reason."""

    def on_exit(self, end: Exit) -> None:
        """Record how this `baftd run` ends, and wait until it may."""
