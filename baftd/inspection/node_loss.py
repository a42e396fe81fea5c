"""Describe how much training a job would lose if a node failed now."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from baftd.text.display import format_age, join_limited, pluralize

if TYPE_CHECKING:
    from baftd.wire.messages import NodeLossStatus
    from baftd.wire.messages.job_reports import Survival

__all__ = ["needs_attention", "node_loss_line", "survival_line"]

_LONG_CYCLE = 10.0
"""Seconds of replication and pause from which the cost of the moment says too little about the usual one."""


def needs_attention(loss: NodeLossStatus) -> bool:
    """Return True if ranks are gone, or replication fails, lags or leaves out a node."""
    return bool(loss.late or loss.gone or loss.why or loss.left_out)


def node_loss_line(loss: NodeLossStatus, unreachable: Sequence[str] = (), slow_senders: Sequence[str] = ()) -> str:
    """Format the steps that a node failure would lose, the step to resume from, and what delays replication.

    Args:
        loss: The daemon's estimate.
        unreachable: Nodes whose daemons are lost or stopped. Their ranks may still be training.
        slow_senders: See `JobProgress.slow_senders`.
    """
    if loss.gone:
        event = "ranks have exited" + (f" or are unreachable on {join_limited(unreachable, 4)}" if unreachable else "")
        return _format_after_failure(loss, event)
    if not loss.steps and loss.tier is None:
        return "losing one node now costs nothing: no step has completed yet"
    text = f"losing one node now costs {_format_cost(loss)}{_format_cause(loss)}"
    if slow_senders and (loss.why or loss.late):
        text += f"; replication waits for {join_limited(slow_senders, 4)}"
    if loss.left_out:
        text += f"; a node with replicas costs {pluralize(loss.others_steps, 'step')}, but {loss.left_out}"
    return text


def survival_line(survival: Survival) -> str:
    """Format the losses that the replicated step survives, and why it does not survive that of a domain."""
    fatal, cause = join_limited(survival.fatal_domains, 4), f"; {survival.problem}" if survival.problem else ""
    if not survival.nodes:
        return f"the replicated step does not survive losing domain {fatal}{cause}"
    losses = ["any one node" if survival.nodes == 1 else f"any {survival.nodes} nodes"]
    if survival.neighbors > survival.nodes and (survival.unlabeled or not survival.domains):
        losses.append(f"any {survival.neighbors} neighbors by name")
    if survival.domains:
        losses.append(f"{'one of these domains' if fatal else 'any one domain'} ({join_limited(survival.domains, 4)})")
    text = f"the replicated step survives losing {' or '.join(losses)}"
    if fatal:
        text += f", but not domain {fatal}"
    if survival.unlabeled and (fatal or survival.domains):
        text += f"; `domain` is not set on {join_limited(survival.unlabeled, 4)}"
    elif len(survival.unlabeled) > survival.nodes + 1:
        text += "; set `domain` to cover racks"
    return text + cause


def _format_after_failure(loss: NodeLossStatus, event: str) -> str:
    if not loss.goes_on:
        return f"{event}, and no checkpoint is left to resume from"
    lost_steps = loss.steps + loss.step - loss.goes_on
    text = f"{event}: a restart resumes from step {loss.goes_on} and loses {pluralize(lost_steps, 'step')}"
    if loss.step == loss.goes_on:
        return f"{text}, even if another node fails first"
    return f"{text}; losing another node first costs {_format_cost(loss)}"


def _format_cost(loss: NodeLossStatus) -> str:
    steps = pluralize(loss.steps, "step")
    if loss.seconds >= 1:
        steps += f" ({format_age(loss.seconds)} of training)"
    if loss.tier == "peer":
        return f"{steps}: other nodes {'can rebuild' if loss.parity else 'have replicas of'} step {loss.step}"
    if loss.tier == "durable":
        return f"{steps}: the job would resume from durable step {loss.step}"
    return f"all progress, {steps}: no checkpoint exists outside that node"


def _format_cause(loss: NodeLossStatus) -> str:
    if not loss.copies:  # replicas of the auxiliary state are enough if other nodes hold the same tensors
        return "" if loss.tier == "peer" else '; tensors are not replicated to other nodes (redundancy = "none")'
    if loss.why:
        newer = "newer " if loss.tier == "peer" else ""
        return f"; no {newer}replicas for {format_age(loss.waited)}: {loss.why}"
    if loss.left_out:
        return ""
    if loss.late:
        return f"; replication is still running after {format_age(loss.waited)}"
    if loss.tier != "peer" and not loss.replication_seconds:
        return "; the first replication is in progress"
    seconds, period = loss.replication_seconds, loss.replication_period
    if period < _LONG_CYCLE:
        return ""
    return (
        f"; a replication takes {format_age(max(1.0, seconds))} and starts every {format_age(period)}, "
        f"so the cost rises to {format_age(seconds + period)} or more"
    )
