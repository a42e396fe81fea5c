"""What `baftd doctor` says of copies on other nodes: could they be made, and are they?"""

from __future__ import annotations

from typing import Literal

from baftd.checkpoint.redundancy.replica_buffers import PLACES
from baftd.cli.common.node_loss_text import node_loss_line
from baftd.cli.doctor.host import Finding
from baftd.display import format_bytes
from baftd.wire.messages import JobStatus, StatusReply

__all__ = ["check_copies"]

_NAME = "copies on other nodes"


def check_copies(status: StatusReply, *, wanted: bool) -> list[Finding]:
    """Findings of a daemon that was asked to look around; none where it is alone by its settings. `wanted`: the
    settings want copies."""
    if not status.nodes:
        return []
    if not wanted:
        advice = (
            "Leave redundancy at auto, unless other nodes hold the same tensors, or each node's loss may cost all "
            "since the newest durable step."
        )
        return [Finding(_NAME, "warn", 'none are made of tensors: redundancy = "none"', advice)]
    alive = [node for node in status.nodes if node.alive]
    others = [node for node in alive if node.name != status.node]
    if not others:
        advice = "`baftd start` on other nodes, with the same `redis`."
        return [Finding(_NAME, "warn", "no other node is there", advice)]
    advice = (
        "See whether its daemon runs (`baftd status` there). If it does, TCP ports 7411 and 7412 must be open between "
        "all nodes; see `listen` and `bulk_listen`."
    )
    found = [Finding(_NAME, "fail", f"{node.name}: {node.problem}", advice) for node in others if node.problem]
    domains = {node.domain for node in alive}
    if len(domains) == 1 and domains != {""}:
        text = f"all nodes are in failure domain {domains.pop()}: its loss takes the copies too"
        found.append(Finding(_NAME, "warn", text, "Add nodes of another domain, or keep a durable tier."))
    away = [node.name for node in status.nodes if not node.alive]
    room = {node.name: node.free for node in others if node.free is not None}
    for job in status.jobs:
        if job.node_loss is not None and job.node_loss.gone:
            text = f"job {job.job}: {node_loss_line(job.node_loss, away)}"
            again = "Start the job again: then copies are made anew."
            if away:
                again = f"`baftd start` on {', '.join(away[:4])}: a job whose ranks live goes on. Else start it again."
            found.append(Finding(_NAME, "warn", text, again))
        elif job.node_loss is not None and (job.node_loss.late or job.node_loss.why):
            state: Literal["warn", "fail"] = "fail" if job.node_loss.late else "warn"
            text = f"job {job.job}: {node_loss_line(job.node_loss)}"
            found.append(Finding(_NAME, state, text, f"Mend that; `baftd status --job {job.job} --watch` shows it."))
        elif job.node_loss is not None and not job.copies_on and room and max(room.values()) < (need := _need(job)):
            most = max(room, key=lambda node: room[node])
            text = f"job {job.job} may need {format_bytes(need)} on another node; {most} has most free, {format_bytes(room[most])}"
            found.append(Finding(_NAME, "warn", text, "`baftd plan` says what is needed; free memory there."))
    if not found:
        least = f", {format_bytes(min(room.values()))} or more free on each" if room else ""
        found.append(Finding(_NAME, "ok", f"can lie on {len(others)} other node{'s' * (len(others) > 1)}{least}"))
    return found


def _need(job: JobStatus) -> int:
    """Bytes of copies of all shards of this node, if their keeper holds nothing of them itself."""
    slots = max((len(client.slots) for client in job.clients), default=0)
    return PLACES * job.slot_bytes // max(1, slots)
