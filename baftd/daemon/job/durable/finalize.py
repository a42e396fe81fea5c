"""Finalizing a checkpoint: writing its manifest to every durable directory that holds a part of it.

Nodes that share a directory need one manifest, written by the node that the coordinator selects. If nodes have separate
directories, that node also asks one node per other directory to write it there. All shards are durable by then, so each
manifest is valid by itself. The coordinator is notified after the last one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import msgpack

from baftd.checkpoint.commit.events import WriteManifest
from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import WRITES
from baftd.daemon.runtime.fanout import ask_node
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.errors import BaftError, Unreachable
from baftd.storage.base.interface import CommitRequest, ShardRecord, Tier
from baftd.storage.base.recovery import divergence_tag
from baftd.storage.base.throttling import Waiter, run_waiting
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.durable import FinalizeRequest
from baftd.wire.records import read_parts

__all__ = ["FINALIZE_TIMEOUT", "CheckpointFinalizer", "spans_directories"]

FINALIZE_TIMEOUT = 120.0
"""Seconds without progress for another node to write a manifest. It may wait for shards to become visible."""
_MAX_CONCURRENT_REQUESTS = 16
"""Limited because each request lists all shards."""


def spans_directories(command: WriteManifest) -> bool:
    """Return True if the shards are stored in more than one durable directory."""
    return len({(part.place or {}).get("store", "") for part in command.parts}) > 1


class CheckpointFinalizer:
    """Writes manifests, locally and through other nodes' daemons."""

    def __init__(self, context: DaemonContext, tier: Tier, on_throttled: Waiter = lambda waited: None) -> None:
        self._on_throttled = on_throttled
        self._context = context
        self._tier = tier

    async def finalize(self, job: str, command: WriteManifest, history: History, limit: FrameworkLimit | None) -> None:
        """Write the manifest to all directories that hold a shard. Raises `BaftError`, `OSError`."""
        message, groups = self._prepare(job, command)
        message.framework_limit = limit
        await self.write(message, history)
        await self._write_through([group for group in groups if self._context.node not in group], message)

    async def finalize_on_writers(self, job: str, command: WriteManifest) -> None:
        """Do the same for shards that were written in place, none of which need be in this node's directory."""
        message, groups = self._prepare(job, command)
        message.is_in_place = True
        await self._write_through(groups, message)

    def _prepare(self, job: str, command: WriteManifest) -> tuple[FinalizeRequest, list[list[str]]]:
        """Return the request for the manifest, and for each directory the nodes that have written to it."""
        records = [ShardRecord.from_fields(part.place or {}) for part in command.parts]
        nodes: dict[str, list[str]] = {}
        for part, record in zip(command.parts, records, strict=True):
            nodes.setdefault(record.store, []).append(part.node)
        message = FinalizeRequest(
            node=self._context.node,
            job=job,
            token=wire_token(command.token),
            origin=wire_token(command.origin.token),
            step=command.checkpoint.step,
            parent=(parent.epoch, parent.step) if (parent := command.origin.parent) else None,
            world=command.origin.world,
            updates=command.updates,
            digest=command.plan_digest,
            parts=msgpack.packb([record.to_fields() for record in records]),
            written_at=time.time(),
        )
        return message, [sorted(set(group)) for group in nodes.values()]

    async def _write_through(self, groups: list[list[str]], message: FinalizeRequest) -> None:
        limit = asyncio.Semaphore(_MAX_CONCURRENT_REQUESTS)
        await asyncio.gather(*(self._write_remote(group, message, limit) for group in groups))

    async def write(self, message: FinalizeRequest, history: History) -> None:
        """Write the manifest to this node's directory, after a tag if `history` marks the checkpoint as diverged."""
        origin, token = map(read_token, (message.origin, message.token))
        records = [ShardRecord.from_fields(fields) for fields in read_parts(message.parts)]
        checkpoint = CheckpointId(origin.epoch, message.step)
        if mark := history.divergence(checkpoint):
            tag = divergence_tag(checkpoint, mark, time.time())
            await self._store(message.job, self._tier.put_tag, message.job, tag)
        request = CommitRequest(
            message.job,
            checkpoint,
            records,
            plan_digest=message.digest,
            token=origin,
            updates=message.updates,
            world=message.world,
            parent=CheckpointId(*message.parent) if message.parent else None,
            by=token,
            written_at=message.written_at,
            framework_limit=message.framework_limit,
        )
        await self._store(message.job, self._tier.commit, request)

    async def _store(self, job: str, work: Callable[..., object], *args: object) -> None:
        workers = self._context.workers
        with workers.store_waiter(job, "write") as keep_alive:

            def waiter(waited: float) -> None:
                keep_alive(waited)
                self._on_throttled(waited)

            await workers.durable_metadata(run_waiting, waiter, work, *args)

    async def _write_remote(self, nodes: list[str], message: FinalizeRequest, limit: asyncio.Semaphore) -> None:
        """Have one of `nodes`, which share a directory, write the manifest there."""
        async with limit:
            for node in nodes:
                try:
                    await ask_node(self._context, node, message, Ack, FINALIZE_TIMEOUT, follow=WRITES)
                    return
                except Unreachable:
                    if node == nodes[-1]:
                        raise
                except BaftError as error:
                    error.message = f"node {node}: {error.message}"
                    raise
