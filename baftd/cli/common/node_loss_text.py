"""What the loss of any one node costs a job now, in sentences: for `baftd status`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from baftd.cli.common.render import age
from baftd.display import format_bytes, join_limited

if TYPE_CHECKING:
    from baftd.wire.messages import JobStatus, NodeLossStatus

__all__ = ["copies_line", "node_loss_line"]


def node_loss_line(loss: NodeLossStatus, away: Sequence[str] = ()) -> str:
    """One sentence: what it costs, from where the job would go on, and what keeps it from being less. `away`: nodes
    whose daemons are lost or stopped; their ranks may train all the same."""
    if loss.gone:
        who = f"ranks are gone, or out of reach with {join_limited(away, 4)}" if away else "ranks are gone"
        return _after_a_loss(loss, who)
    if not loss.steps and loss.tier is None:
        return "losing one node now costs nothing: no step is done yet"
    return f"{'degraded: ' if loss.late else ''}losing one node now costs {_cost(loss)}{_reason(loss)}"


def _after_a_loss(loss: NodeLossStatus, who: str) -> str:
    if not loss.goes_on:
        return f"{who}, and no step is left from which the job could go on"
    back = loss.steps + loss.step - loss.goes_on
    said = f"{who}: the next start goes on from step {loss.goes_on}, {back} step{'s' * (back != 1)} back"
    if loss.step == loss.goes_on:
        return f"{said}, whichever other node is lost first"
    return f"{said}; losing another node first costs {_cost(loss)}"


def _cost(loss: NodeLossStatus) -> str:
    steps = f"{loss.steps} step{'s' * (loss.steps != 1)}"
    if loss.seconds >= 1:
        steps += f" ({age(loss.seconds)} of training)"
    if loss.tier == "peer":
        return f"{steps}: other nodes {'can rebuild' if loss.parity else 'have copies of'} step {loss.step}"
    if loss.tier == "durable":
        return f"{steps}, all since step {loss.step} (durable)"
    return f"everything, {steps}: no step is safe outside of that node"


def _reason(loss: NodeLossStatus) -> str:
    if not loss.copies:  # those of small state are enough where other nodes hold the tensors
        return "" if loss.tier == "peer" else '; no copies of tensors are made on other nodes (redundancy = "none")'
    if loss.why:
        newer = "newer " if loss.tier == "peer" else ""
        return f"; no {newer}copies for {age(loss.waited)}: {loss.why}"
    if loss.late:
        return f"; copying has taken {age(loss.waited)} and goes on"
    return "" if loss.tier == "peer" else "; the first copies for other nodes are on their way"


def copies_line(job: JobStatus) -> str:
    """Where the copies of this node's ranks lie, and what it keeps for others; empty: neither."""
    from baftd.checkpoint.recovery.planner import name_ranks

    said = []
    if job.copies_on:
        fewer = f" ({job.copies_problem})" if job.copies_problem else ""
        what = "parity of this node's ranks is" if job.parity else "copies of this node's ranks are"
        said.append(f"{what} on {', '.join(job.copies_on)}{fewer}")
    if job.copies_kept:
        said.append(f"copies of {name_ranks(job.copies_kept)} are here ({format_bytes(job.copies_bytes)})")
    return "; ".join(said)
