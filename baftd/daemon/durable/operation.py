"""Have all nodes verify a checkpoint's shards, or write them to the durable tier, without moving them into slots.

This is the side of the daemon that leads. `baftd.daemon.recovery.shard_worker` is that of each node.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Literal

import msgpack
from msgspec import structs

from baftd.checkpoint.commit.events import ReportedShard, WriteManifest, plan_digest
from baftd.checkpoint.model.history import BadSource
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.membership import NodeLease
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.recovery.distribution import assign_readers, split_plan
from baftd.checkpoint.recovery.planner import RestorePlan, plan_from_memory
from baftd.coordination.calls import ManifestWritten
from baftd.coordination.cancellation import cancel_and_wait
from baftd.daemon.job.durable.finalize import CheckpointFinalizer
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import start_optional_task
from baftd.daemon.runtime.data_movement import LOADS, WRITES
from baftd.daemon.runtime.fanout import MAX_REQUEST_SECONDS, ask_node, ask_nodes, gather_from_live_nodes, until_stalled
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import BaftError, Degraded
from baftd.wire.messages.nodes.restore import (
    BadShard,
    OperationReply,
    OperationRequest,
    ShardWorkReply,
    ShardWorkRequest,
)
from baftd.wire.records import plan_record, read_parts

RENEW_INTERVAL = 1.0
"""Seconds between renewals, which also collect the progress."""
RENEWALS_PER_SECOND = 256
"""In a cluster of more nodes than this, the interval grows."""
VERIFY_TIMEOUT = 600.0
"""Seconds without progress for a node to verify its shards. A lost node or a hung read is detected sooner."""
MAX_READERS = 3
"""The number of nodes that try to read a durable shard before it counts as unavailable."""


class ShardOperation:
    """Work on one job's shards that spans its nodes. Call the methods inside `running`.

    Attributes:
        slots: See `OperationRequest.slots`. A change takes effect with the next `renew`.
        total: The bytes that the current `verify` or `write` processes, or 0 if neither is running.
    """

    def __init__(
        self, job: LocalJob, *, slots: Literal["", "hold", "release"] = "", pauses_retention: bool = False
    ) -> None:
        self.slots = slots
        self.total = 0
        self._job = job
        self._context = job.context
        self._request = OperationRequest(job.name, secrets.token_hex(8), pauses_retention, node=job.context.node)
        self._stores: dict[str, str] = {job.context.node: ""}
        """Each node that takes part -> the ID of its durable tier."""
        self._unresponsive: set[str] = set()
        self._finished_bytes = 0
        self._running_bytes: dict[str, int] = {}

    @property
    def done(self) -> int:
        """The part of `total` that is finished."""
        return min(self.total, self._finished_bytes + sum(self._running_bytes.values()))

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Keep the operation alive on all live nodes. Afterwards, stop their work and release what they hold."""
        self.include(await self._context.coordinator.nodes(sure=True))
        renewing = start_optional_task(self._keep_renewing())
        try:
            await self.renew()
            yield
        finally:
            await cancel_and_wait(renewing)
            request = structs.replace(self._request, has_ended=True, slots="release" if self.slots else "")
            answers = await ask_nodes(self._context, sorted(self._stores), request, OperationReply)
            answers.log_errors(self._context, self._job.name)

    def include(self, leases: Iterable[NodeLease]) -> None:
        """Add the live nodes among `leases` to the operation."""
        self._stores.update({lease.info.name: lease.info.store for lease in leases if lease.alive})

    async def _keep_renewing(self) -> None:
        while True:
            await asyncio.sleep(max(RENEW_INTERVAL, len(self._stores) / RENEWALS_PER_SECOND))
            await self.renew()

    async def renew(self) -> None:
        """Renew the operation on all nodes. One that misses this fails later, if its work is needed."""
        request = structs.replace(self._request, slots=self.slots)
        answers = await ask_nodes(self._context, sorted(self._stores), request, OperationReply)
        self._unresponsive = set(answers.errors)
        for node in self._running_bytes.keys() & answers.replies.keys():
            self._running_bytes[node] = answers.replies[node].done

    # ------------------------------------------------------------------ verifying

    async def verify(self, plan: RestorePlan) -> list[tuple[str, BadShard]]:
        """Read every source of the plan once. Return (node, shard) for each shard that failed."""
        failed: dict[int, tuple[str, BadShard]] = {}
        avoided = set(self._unresponsive)
        sources = dict(plan.sources)
        with self._counting(plan):
            for _ in range(MAX_READERS):
                readers = self._assign(replace(plan, sources=sources), avoided)
                readers = {rank: node for rank, node in readers.items() if rank not in failed or node not in avoided}
                if not readers:
                    break
                failed = {rank: failure for rank, failure in failed.items() if rank not in readers}
                for node, reply in (await self.distribute(plan, readers)).items():
                    failed.update({shard.rank: (node, shard) for shard in reply.bad})
                # The fault may be that of the reader's mount.
                unread = {rank for rank, (_, shard) in failed.items() if shard.absent and shard.tier == "durable"}
                avoided.update(failed[rank][0] for rank in unread)
                sources = {rank: plan.sources[rank] for rank in unread}
        return list(failed.values())

    # ------------------------------------------------------------------ writing

    async def write(self, checkpoint: CheckpointId, inventories: Sequence[ShardInventory], timeout: float) -> None:
        """Make a checkpoint durable from the slots, replicas and parity in `inventories`.

        Raises:
            Degraded: A shard is missing or was not written, or no node wrote anything for `timeout` seconds.
            BaftError: The manifest was not written, or the coordinator does not respond.
        """
        writing = start_optional_task(self._write(checkpoint, inventories))
        stalled = start_optional_task(until_stalled(self._context, self._job.name, timeout, WRITES))
        try:
            await asyncio.wait([writing, stalled], return_when=asyncio.FIRST_COMPLETED)
            if not writing.done():
                raise self._write_error(checkpoint, f"the write made no progress for {timeout:g} s.")
            writing.result()
        finally:
            stalled.cancel()
            writing.cancel()

    async def _write(self, checkpoint: CheckpointId, inventories: Sequence[ShardInventory]) -> None:
        context, name = self._context, self._job.name
        token = self._job.token
        assert token is not None
        assert context.tier is not None
        parts = await self._write_shards(checkpoint, inventories, token)
        origin = (await context.coordinator.history(name)).find(checkpoint.epoch)
        assert origin is not None
        command = WriteManifest(
            node=context.node,
            checkpoint=checkpoint,
            token=token,
            origin=origin,
            updates=parts[0].shard.updates,
            plan_digest=plan_digest([part.shard.tree_digest for part in parts]),
            parts=parts,
        )
        await CheckpointFinalizer(context, context.tier).finalize_on_writers(name, command)
        await context.coordinator.submit(name, ManifestWritten(checkpoint))
        await self._job.durable.refresh_view()

    async def _write_shards(
        self, checkpoint: CheckpointId, inventories: Sequence[ShardInventory], token: FencingToken
    ) -> tuple[ReportedShard, ...]:
        """Write every rank's shard. A damaged source is quarantined, and the next one is tried."""
        coordinator, name = self._context.coordinator, self._job.name
        written: dict[int, ReportedShard] = {}
        cause = "a node that held part of it is gone."
        while (plan := plan_from_memory(await coordinator.history(name), inventories, checkpoint)) is not None:
            plan = replace(plan, sources={rank: held for rank, held in plan.sources.items() if rank not in written})
            with self._counting(plan):
                replies = await self.distribute(plan, self._assign(plan, self._unresponsive), write_as=token)
            for node, reply in replies.items():
                for fields in read_parts(reply.parts):
                    written[fields["rank"]] = ReportedShard(plan.sources[fields["rank"]].shard, node, "", dict(fields))
                for shard in reply.bad:
                    cause = f"node {node}: {shard.reason}"
                    if shard.absent:
                        raise self._write_error(checkpoint, cause)
                    source = BadSource(checkpoint, shard.rank, shard.tier, shard.node, shard.reason)
                    await coordinator.source_failed(name, token, source)
            if len(written) == plan.world:
                return tuple(written[rank] for rank in sorted(written))
        raise self._write_error(checkpoint, cause)

    def _write_error(self, checkpoint: CheckpointId, cause: str) -> Degraded:
        return Degraded(
            f"step {checkpoint.step} of job {self._job.name} could not be made durable: {cause}",
            hint=f"Run `baftd status --job {self._job.name}` for details.",
        )

    # ------------------------------------------------------------------ distributing

    @contextlib.contextmanager
    def _counting(self, plan: RestorePlan) -> Iterator[None]:
        self.total = plan.nbytes
        self._finished_bytes = 0
        try:
            yield
        finally:
            self.total = 0

    def _assign(self, plan: RestorePlan, avoided: Collection[str]) -> dict[int, str]:
        return assign_readers(plan, self._stores, self._context.node, avoided=avoided)

    async def distribute(
        self, plan: RestorePlan, readers: Mapping[int, str], write_as: FencingToken | None = None
    ) -> dict[str, ShardWorkReply]:
        """Send each node its part of the plan. If a node fails or is lost, all of its shards are unavailable."""
        parts = split_plan(plan, readers)
        requests = {node: self._work_on_node(node, part, write_as) for node, part in parts.items()}
        replies = {}
        for node, result in (await gather_from_live_nodes(self._context, requests)).items():
            if isinstance(result, ShardWorkReply):
                replies[node] = result
            elif isinstance(result, BaftError):
                bad = [
                    BadShard(
                        rank=rank, tier=held.source.tier, node=held.source.node, reason=result.message, absent=True
                    )
                    for rank, held in parts[node].sources.items()
                ]
                replies[node] = ShardWorkReply(bad=bad, parts=msgpack.packb([]))
            else:
                raise result
        return replies

    async def _work_on_node(self, node: str, part: RestorePlan, write_as: FencingToken | None) -> ShardWorkReply:
        context = self._context
        request = ShardWorkRequest(
            node=context.node,
            job=self._job.name,
            operation=self._request.operation,
            plan=msgpack.packb(plan_record(part)),
            write_as=None if write_as is None else wire_token(write_as),
        )
        self._running_bytes[node] = 0
        try:
            if write_as is None:
                reply = await ask_node(context, node, request, ShardWorkReply, VERIFY_TIMEOUT, follow=LOADS)
            else:  # `write` watches the progress of all nodes together.
                reply = await ask_node(context, node, request, ShardWorkReply, MAX_REQUEST_SECONDS)
        finally:
            del self._running_bytes[node]
        self._finished_bytes += part.nbytes - sum(part.sources[shard.rank].shard.image_length for shard in reply.bad)
        return reply
