"""Run one job's retention passes on this node's store. `baftd.storage.base.retention` makes every decision."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from math import inf
from typing import Literal

from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.daemon.job.salvage import SalvagingJob
from baftd.daemon.runtime.delegation import SharedRounds
from baftd.daemon.runtime.stores import keep_requested, shed_everywhere
from baftd.errors import BaftError, NoRoom, TryAgain
from baftd.storage.base.interface import Tier
from baftd.storage.base.retention import Decision, Limits, Policy, shed_tag
from baftd.storage.base.tags import Tag

__all__ = ["Retention", "Shortage"]

Shortage = Literal["none", "full", "quota"]
"""Why a pass runs ahead of a write. It is "full" if the write did not fit, and "quota" if it did not fit after such a
pass either, so that the free space which the store reports cannot be trusted."""


class Retention:
    """Deletes a job's expired checkpoints, and optional ones if space is short. Use only on the event loop.

    Args:
        writes: Returns the checkpoints that this node is writing.
    """

    def __init__(self, job: SalvagingJob, writes: Callable[[], Iterable[CheckpointId]]) -> None:
        self._job = job
        self._context = job.context
        self._writes = writes
        settings = job.context.settings
        self._policy = Policy(settings.durable_keep, settings.durable_keep_every, settings.abandoned_retention)
        self.pauses: set[str] = set()
        """The operations during which nothing is deleted."""
        self._lock = asyncio.Lock()
        self._requests = SharedRounds(job.context.tasks)

    @property
    def _tier(self) -> Tier:
        assert self._context.tier is not None
        return self._context.tier

    @property
    def framework_limit(self) -> FrameworkLimit | None:
        """Return the limit that the job's trainers on this node have sent, if any."""
        clients = self._job.clients.of_job(self._job.name)
        return next((client.framework_limit for client in clients if client.token == self._job.machine.token), None)

    @property
    def keep_last(self) -> int:
        """Return the number of recent checkpoints that are certain to stay."""
        return Limits.of(self._policy.keep, self.framework_limit).required

    async def keep_requested(self, checkpoint: CheckpointId) -> None:
        """Record that the script has asked for a checkpoint. The local ranks share one request."""
        await self._requests.join(checkpoint, 0.0, partial(keep_requested, self._context, self._job.name, checkpoint))

    async def run(
        self, pinned: Collection[CheckpointId], writing: CheckpointId | None = None, shortage: Shortage = "none"
    ) -> bool:
        """Run a pass, after any that is in progress. Return True if optional checkpoints take or have just taken space.

        See `to_delete` for the arguments.
        """
        job, tier, run = self._job, self._tier, self._context.workers.durable_metadata
        token = job.machine.token
        if token is None:
            return False
        async with self._lock:
            if self._context.coordinator.is_multi_node or writing:  # A dead writer's files block deletion.
                await run(partial(tier.sweep, job.name, writing=writing))
            decision = await self._decide(pinned, writing, full=shortage != "none")
            free = await run(tier.free_bytes)
            await self._put_tags(decision.new_tags)
            deleted = await self._delete(decision.expired, token)
            left = inf if free is None else free + sum(deleted.values())
            await self._shed(decision.to_shed(left, is_over_quota=shortage == "quota"), decision, token, writing)
            for tag in decision.stale_tags:
                await run(tier.delete_tag, job.name, tag.kind, tag.name)
            return bool(decision.optional) or decision.has_shed_for_write

    async def _decide(self, pinned: Collection[CheckpointId], writing: CheckpointId | None, *, full: bool) -> Decision:
        """Classify the store's checkpoints. Of the optional ones, which can be a hundred, only headers are read.

        All others are examined. If a required one proves to be damaged, the one that replaces it is examined too.
        """
        job, tier, run = self._job, self._tier, self._context.workers.durable_metadata
        unexamined = set(await run(tier.checkpoint_ids, job.name))
        found = {header.checkpoint: header for header in await run(tier.read_headers, job.name, unexamined)}
        tags = await run(tier.tags, job.name)
        while True:
            stored, history, now = list(found.values()), job.machine.history, time.time()
            in_use = [*pinned, *self._writes(), *job.divergence.checkpoints_to_keep(stored)]
            decision = self._policy.decide(stored, tags, history, now, in_use=in_use, writing=writing, full=full)
            wanted = unexamined.difference(decision.optional)
            if not wanted:
                return decision
            unexamined -= wanted
            found = {checkpoint: one for checkpoint, one in found.items() if checkpoint not in wanted}
            found.update((one.checkpoint, one) for one in await run(partial(tier.list, job.name, only=wanted)))

    def _may_delete(self, token: FencingToken) -> bool:
        """Return False while a restore may select any checkpoint. The next pass decides again."""
        machine = self._job.machine
        return not self.pauses and not machine.is_planning_restore and machine.token == token

    async def _delete(self, checkpoints: Iterable[CheckpointId], token: FencingToken) -> dict[CheckpointId, int]:
        """Delete checkpoints, and return the bytes freed by each that is gone."""
        job, deleted = self._job, {}
        for checkpoint in checkpoints:
            if not self._may_delete(token):
                break
            try:
                delete = partial(self._tier.delete, job.name, checkpoint, token=token)
                deleted[checkpoint] = await self._context.workers.durable_metadata(delete)
            except (BaftError, OSError) as error:
                # `TryAgain` means that it is being read. The next pass retries.
                log = job.log.info if isinstance(error, TryAgain) else job.log.warning
                log("not_removed", step=checkpoint.step, epoch=checkpoint.epoch, why=str(error))
            else:
                job.counters.add("durable_removed")
                job.log.info("removed", step=checkpoint.step, epoch=checkpoint.epoch, bytes=deleted[checkpoint])
        return deleted

    async def _shed(
        self, checkpoints: Sequence[CheckpointId], decision: Decision, token: FencingToken, writing: CheckpointId | None
    ) -> None:
        """Delete optional checkpoints, and have the job's other stores delete their parts of them."""
        job, context = self._job, self._context
        if not self._may_delete(token):
            return
        # Other writers to this store have run out of space too. The tags tell them that room is being made.
        tags = [shed_tag(checkpoint, writing, time.time()) for checkpoint in checkpoints] if writing else []
        unwritten = await self._put_tags(tags)
        for checkpoint in await self._delete(checkpoints, token):
            if checkpoint in decision.requested:
                job.log.warning(
                    "removed_for_space", step=checkpoint.step, epoch=checkpoint.epoch,
                    hint="Free space in the durable tier, and use `baftd pin` for the steps that must stay.",
                )  # fmt: skip
            if decision.spans_stores:
                context.tasks.start(shed_everywhere(context, job.name, checkpoint, token), f"retention of {job.name}")
        await self._put_tags(unwritten)

    async def _put_tags(self, tags: Iterable[Tag]) -> list[Tag]:
        """Write tags, and return those that did not fit. That must not stop a pass, which may free space."""
        unwritten = []
        for tag in tags:
            try:
                await self._context.workers.durable_metadata(self._tier.put_tag, self._job.name, tag)
            except NoRoom as error:
                self._job.log.warning("tag_not_written", tag=f"{tag.kind}-{tag.name}", why=str(error))
                unwritten.append(tag)
        return unwritten
