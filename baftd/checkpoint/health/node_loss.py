"""What the loss of any one node costs a running job at this moment. Pure.

A job that loses a node goes on from the newest step that is whole without it: one of which other nodes hold copies, or
a durable one. Everything trained since is trained again.
"""

from __future__ import annotations

from dataclasses import dataclass

from baftd.checkpoint.model.ids import Copied, Token
from baftd.checkpoint.model.metadata import JobView, Tier

__all__ = ["CopyWatch", "NodeLoss", "cost_of_a_node"]

FAILING = 300.0
"""Seconds for which copies may fail before somebody must know."""
FAILING_STEPS, SOON = 1000, 60.0
"""So many steps without copies are too many as well, after so many seconds: a start fails for some."""
SLOW = 1800.0
"""Seconds that copies may take while nothing fails."""


class CopyWatch:
    """Since when the newest copies of a job are not of its newest step, and why. Learns from each view."""

    def __init__(self) -> None:
        self._of: tuple[Token | None, Copied | None] = (None, None)
        self._since: float | None = None
        self.problem = ""
        """Why a step was not copied since the last one that was."""

    def look(self, view: JobView, now: float) -> None:
        """Take the coordinator's newest word. `now`: monotonic seconds."""
        of = (view.token, view.copied)
        if self._of != of:
            self._of, self._since, self.problem = of, None, ""
        own = view.committed is not None and view.token is not None and view.committed.epoch == view.token.epoch
        if self._since is None and own and view.committed != view.peer:
            self._since = now

    def given_up(self, reason: str) -> None:
        """A step will not be copied."""
        self.problem = reason

    def waited(self, now: float) -> float:
        """Seconds for which there was something to copy and no newer step became safe."""
        return now - self._since if self._since is not None else 0.0


@dataclass(frozen=True)
class NodeLoss:
    """`steps` are trained again, from `step` on, which other nodes hold copies of (tier "peer") or which is durable;
    None: from the beginning.

    waited: seconds for which no newer copies were made. why: what is in their way; empty: nothing. late: so long that
    somebody must look.
    """

    steps: int
    step: int
    tier: Tier | None
    waited: float = 0.0
    why: str = ""
    late: bool = False


def cost_of_a_node(
    view: JobView, watch: CopyWatch, *, reached: int, now: float, copies: bool, durable: bool
) -> NodeLoss:
    """What the job would lose with any one of its nodes.

    reached: the newest step that this start has trained, or began from. copies: whether the settings want any. durable:
    whether durable checkpoints are there without the node. Copies that an earlier start had made do not count: they may
    have lain on nodes that are gone.
    """
    whole: list[tuple[int, Tier]] = []
    if view.peer is not None and view.copied_now:
        whole.append((view.peer.step, "peer"))
    if view.durable is not None and durable:
        whole.append((view.durable.step, "durable"))
    step, tier = max(whole, default=(0, None))
    steps = max(0, reached - step)
    waited = watch.waited(now) if copies else 0.0
    failing = waited > FAILING or (waited > SOON and steps > FAILING_STEPS)
    late = failing if watch.problem else waited > SLOW
    return NodeLoss(steps, step, tier, waited, watch.problem if copies else "", copies and late)
