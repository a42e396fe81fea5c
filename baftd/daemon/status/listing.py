"""The answer to `baftd list`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeVar

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.parity_sources import resolve_parity
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, Unreachable
from baftd.inspection.locations import CheckpointLocations
from baftd.inspection.rows import checkpoint_row, inexact_reason, pin_names
from baftd.storage.base.interface import Tier
from baftd.text.display import join_limited
from baftd.wire.messages import CheckpointRow, ListReply, ListRequest

__all__ = ["CheckpointLister"]

T = TypeVar("T")


class CheckpointLister:
    """Finds jobs and their checkpoints on all nodes and tiers. Reads the durable tier in worker threads."""

    def __init__(self, context: DaemonContext, jobs: Mapping[str, LocalJob], restorer: Restorer) -> None:
        self._context = context
        self._jobs = jobs
        self._restorer = restorer

    async def known_jobs(self, durable_errors: list[str] | None = None) -> set[str]:
        """Return the jobs that have state in memory, in the coordinator or in the durable tier.

        An error in reading the tier is logged and appended to `durable_errors`.
        """
        names = {*self._jobs, *self._context.root.jobs(), *await self._context.coordinator.jobs()}
        errors = [] if durable_errors is None else durable_errors
        names.update(await self._read_tier(lambda tier: tier.jobs(), errors))
        if errors:
            self._context.log.warning("durable_unreadable", why=errors[0])
        return names

    async def _read_tier(self, read: Callable[[Tier], Iterable[T]], errors: list[str]) -> list[T]:
        """Read from the durable tier, unless it is off or `errors` shows that it has failed. A failure is appended."""
        if (tier := self._context.tier) is not None and not errors:
            try:
                return await self._context.workers.query_storage(lambda: list(read(tier)))
            except (BaftError, OSError) as error:
                errors.append(str(error))
        return []

    async def list_checkpoints(self, message: ListRequest) -> ListReply:
        """List checkpoints. This reads the durable tier and asks the other nodes, so it can take long."""
        durable_errors: list[str] = []
        unreachable: dict[str, None] = {}
        names = sorted(await self.known_jobs(durable_errors)) if message.job is None else [message.job]
        rows = [row for name in names for row in await self._rows(name, durable_errors, unreachable)]
        problem = durable_errors[0][:4000] if durable_errors else ""
        absent = join_limited(list(unreachable))[:4000]
        return ListReply(rows=rows, durable_problem=problem, absent=absent)

    async def locate(
        self, name: str, durable_errors: list[str], unreachable: dict[str, None]
    ) -> tuple[dict[CheckpointId, CheckpointLocations], History, JobView]:
        """Return a job's checkpoint locations, history and current view.

        If the durable tier is unreadable, the error is appended to `durable_errors` and the tier is skipped from then
        on. Nodes that cannot be queried are added to `unreachable`.
        """
        found: dict[CheckpointId, CheckpointLocations] = {}
        inventories = await self._memory_inventories(name, unreachable)
        had_failed = bool(durable_errors)
        durable = await self._read_tier(lambda tier: tier.list(name), durable_errors)
        if durable_errors and not had_failed:  # the job kept training during the timeout
            inventories = await self._memory_inventories(name, unreachable)
        for inventory in resolve_parity(inventories):
            for held in inventory.shards:
                if held.source.tier != "durable":
                    found.setdefault(held.shard.checkpoint, CheckpointLocations()).add(held)
        for checkpoint in durable:
            found.setdefault(checkpoint.checkpoint, CheckpointLocations()).durable = checkpoint
        coordinator = self._context.coordinator
        return found, await coordinator.history(name), await coordinator.view(name)

    async def _memory_inventories(self, name: str, unreachable: dict[str, None]) -> Sequence[ShardInventory]:
        """Return all nodes' in-memory inventories of a job. See `locate`."""
        if self._context.coordinator.is_multi_node:
            try:
                survey = await self._restorer.survey(name, hold=False)
                view = await self._context.coordinator.view(name)
                if survey.unreachable or not _has_all_ranks(survey.inventories, view):
                    unreachable.update(dict.fromkeys(await self._restorer.unreachable_nodes(survey)))
                return survey.inventories
            except Unreachable as error:  # fall back to this node's inventory
                self._context.log.warning("nodes_not_known", why=str(error))
        job = self._jobs.get(name)
        if job is not None and (job.view is None or job.view.committed is None):
            await job.verifier.flush()  # a sealed slot is listed only once it is digested
        return [job.inventory()] if job is not None else []

    async def _rows(self, name: str, durable_errors: list[str], unreachable: dict[str, None]) -> list[CheckpointRow]:
        found, history, view = await self.locate(name, durable_errors, unreachable)
        rows = [checkpoint_row(name, checkpoint, locations, history, view) for checkpoint, locations in found.items()]
        tags = await self._read_tier(lambda tier: tier.tags(name), durable_errors)
        for checkpoint, row in zip(found, rows, strict=True):
            row.pins = pin_names(tags, checkpoint)
            row.inexact = inexact_reason(tags)
        return sorted(rows, key=lambda row: (row.epoch, row.step), reverse=True)


def _has_all_ranks(inventories: Sequence[ShardInventory], view: JobView) -> bool:
    """Return whether the nodes of all ranks of the newest attempt have answered, so that no other has a newer step."""
    shards = (held.shard for one in inventories for held in one.shards if held.source.tier == "memory")
    ranks = {shard.rank for shard in shards if shard.token == view.token}
    return view.finished or (bool(ranks) and len(ranks) == view.lineage[0].world)
