"""Follow a job whose replicas may not fit: report when it trains without them, and balance them against its slots.

The fallback needs no agreement between nodes. Holders refuse what does not fit before any data moves (`capacity.py`),
so a round fails at once, and the coordinator tells every node why. Rounds keep being tried, and the first that
completes ends the fallback. Replicas come before a rank's third slot, so a node that could store them with fewer slots
has its ranks register again, which is the only way to free a pinned slot.
"""

from __future__ import annotations

from baftd.checkpoint.health.node_loss import is_memory_failure
from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.capacity import third_slot_shortfall
from baftd.wire.messages import ErrorReply

MAX_UNASKED_ROUNDS = 3
"""Failed rounds after which a node that was asked for no replicas stops saving memory for them."""
REVIEW_INTERVAL = 30.0
"""The least seconds between checks whether a third slot fits."""


def on_round_failed(job: LocalJob, checkpoint: CheckpointId, reason: str) -> None:
    """Record that a step was not replicated, and warn if that begins the fallback."""
    if checkpoint.epoch != job.machine.history.epoch:
        return
    placement = job.replicas.placement
    placement.failed_rounds += 1
    if is_memory_failure(reason) and not placement.has_warned:
        placement.has_warned = True
        _warn(job, reason)
    if job.copy_watch.lacks_memory and placement.refused_bytes:
        _give_up_slots(job)
    elif job.machine.leftovers.budget.has_claims or placement.failed_rounds >= MAX_UNASKED_ROUNDS:
        _review_slots(job)


def on_round_completed(job: LocalJob, checkpoint: CheckpointId) -> None:
    """Record that a step was replicated, which ends the fallback."""
    if checkpoint.epoch != job.machine.history.epoch:
        return
    placement = job.replicas.placement
    is_second_in_a_row = not placement.failed_rounds  # The first one shows only that one of two buffers fits.
    if placement.has_warned and is_second_in_a_row:
        placement.has_warned = False
        job.log.info("replication_resumed", step=checkpoint.step)
    placement.failed_rounds = 0
    placement.refused_bytes = 0
    placement.warnings.pop("host_replicas", None)
    _review_slots(job)


def _warn(job: LocalJob, reason: str) -> None:
    text = (
        f"{reason} Snapshots continue on each node, but losing a node costs {_describe_loss(job)}. Replication resumes "
        "once the size of `shm_dir`, the free memory and `memory_limit` allow that much."
    )
    job.log.warning("replication_suspended", why=text)
    if job.is_registered(0):  # one line in the job's output, however many nodes it has
        job.replicas.placement.warnings["host_replicas"] = text


def _describe_loss(job: LocalJob) -> str:
    if job.context.tier is None:
        return "all training, because there is no durable tier"
    schedule = job.context.settings.shown("durable_every")
    return f"all training since the last durable checkpoint (durable_every = {schedule})"


def _give_up_slots(job: LocalJob) -> None:
    """Ask the ranks to register again, with `SlotRule.CAPPED`."""
    placement = job.replicas.placement
    placement.promised_bytes = placement.refused_bytes
    placement.refused_bytes = 0
    capped = job.machine.allocator.capped_ranks()
    request = ErrorReply(code="try_again", message="replicas need the memory of a slot.", must_register=True)
    for client in job.clients.of_job(job.name):
        if client.alive and client.token == job.token and client.rank not in capped:
            job.context.server.send(client.peer, request)


def _review_slots(job: LocalJob) -> None:
    placement, now = job.replicas.placement, job.context.clock()
    if job.machine.allocator.capped_ranks() and now >= placement.review_at:
        placement.review_at = now + REVIEW_INTERVAL
        job.context.tasks.start(_uncap_slots(job), f"slots of {job.name}")


async def _uncap_slots(job: LocalJob) -> None:
    """Let the ranks have more than two slots if a third fits beside the replicas that this node has accepted."""
    layouts = dict(job.layouts)
    missing = await third_slot_shortfall(job)
    if not missing and not job.closed and job.layouts == layouts:
        job.apply(job.machine.allocator.uncap())
