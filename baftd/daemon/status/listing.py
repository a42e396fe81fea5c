"""The answer to `baftd list`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.parity_sources import resolve_parity
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery._planning import Restorer
from baftd.daemon.runtime.context import DaemonContext
from baftd.display import join_limited
from baftd.errors import BaftError, Unreachable
from baftd.inspection.locations import CheckpointLocations
from baftd.inspection.rows import checkpoint_row, pin_names
from baftd.storage.base.interface import DurableCheckpoint
from baftd.wire.messages import CheckpointRow, ListReply, ListRequest

__all__ = ["CheckpointLister"]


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
        tier = self._context.tier
        if tier is not None:
            try:
                names.update(await self._context.workers.query_storage(lambda: list(tier.jobs())))
            except (BaftError, OSError) as error:
                self._context.log.warning("durable_unreadable", why=str(error))
                if durable_errors is not None:
                    durable_errors.append(str(error))
        return names

    async def _job_names(self, only: str | None, durable_errors: list[str]) -> list[str]:
        if only is not None:
            return [only]
        return sorted(await self.known_jobs(durable_errors))

    async def list_checkpoints(self, message: ListRequest) -> ListReply:
        """List checkpoints. This reads the durable tier and asks the other nodes, so it can take long."""
        durable_errors: list[str] = []
        unreachable: dict[str, None] = {}
        names = await self._job_names(message.job, durable_errors)
        rows = [row for name in names for row in await self._rows(name, durable_errors, unreachable)]
        problem = durable_errors[0][:4000] if durable_errors else ""
        absent = join_limited(list(unreachable))[:4000]
        return ListReply(id=message.id, rows=rows, durable_problem=problem, absent=absent)

    async def locate(
        self, name: str, durable_errors: list[str], unreachable: dict[str, None]
    ) -> tuple[dict[CheckpointId, CheckpointLocations], History, JobView]:
        """Return a job's checkpoint locations, history and current view.

        If the durable tier is unreadable, the error is appended to `durable_errors` and the tier is skipped from then
        on. Nodes that cannot be queried are added to `unreachable`.
        """
        found: dict[CheckpointId, CheckpointLocations] = {}
        inventories = await self._memory_inventories(name, unreachable)
        tier = self._context.tier
        durable: Sequence[DurableCheckpoint] = ()
        if tier is not None and not durable_errors:
            try:
                durable = await self._context.workers.query_storage(lambda: list(tier.list(name)))
            except (BaftError, OSError) as error:
                durable_errors.append(str(error))
                inventories = await self._memory_inventories(
                    name, unreachable
                )  # refresh: the job kept training during the timeout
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
                unreachable.update(dict.fromkeys(await self._restorer.unreachable_nodes(survey)))
                return survey.inventories
            except Unreachable as error:  # fall back to this node's inventory
                self._context.log.warning("nodes_not_known", why=str(error))
        job = self._jobs.get(name)
        return [job.inventory()] if job is not None else []

    async def _rows(self, name: str, durable_errors: list[str], unreachable: dict[str, None]) -> list[CheckpointRow]:
        found, history, view = await self.locate(name, durable_errors, unreachable)
        rows = [checkpoint_row(name, checkpoint, locations, history, view) for checkpoint, locations in found.items()]
        tier = self._context.tier
        if tier is not None and not durable_errors:
            try:
                tags = await self._context.workers.query_storage(tier.tags, name)
            except (BaftError, OSError) as error:
                durable_errors.append(str(error))
            else:
                for checkpoint, row in zip(found, rows, strict=True):
                    row.pins = pin_names(tags, checkpoint)
        return sorted(rows, key=lambda row: (row.epoch, row.step), reverse=True)
