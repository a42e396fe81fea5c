"""Save a job's newest finished step, for `baftd save` and for `save_signal`. Any node can coordinate a save."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from msgspec import structs

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.daemon.job.durable.write import required_view
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.management.catalog import METADATA_TIMEOUT, Catalog, read_catalog
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import ALL_WORK, WRITES
from baftd.daemon.runtime.fanout import LONG_DELEGATE_TIMEOUT, ask_delegates, ask_node, find_delegates, idle_seconds
from baftd.daemon.runtime.stores import keep_requested
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.errors import BaftError, Degraded, NothingRestorable, TryAgain
from baftd.wire.messages import Ack, SaveReply, SaveRequest
from baftd.wire.messages.nodes.delegates import DelegatedSave
from baftd.wire.messages.nodes.durable import PersistAfterLoss, PersistNewest
from baftd.wire.messages.nodes.snapshots import RankSnapshotState, RankStatesReply

__all__ = ["JobSaver"]

POLL_INTERVAL = 0.05
"""Seconds between checks whether the requested step is committed."""
REPEAT_INTERVAL = 1.0
"""Seconds between repetitions of the request, which also detect that the job has stopped."""
SIGNAL_TIMEOUT = 600.0
"""Seconds that a save after `save_signal` waits for a snapshot."""
MAX_SNAPSHOTS = 5
"""Snapshots without a commit after which further ones no longer count as progress."""

_Replies = Mapping[str, RankStatesReply]


class JobSaver:
    """Coordinates saves: requests a snapshot from all ranks, waits for its commit and makes it durable."""

    def __init__(self, context: DaemonContext, requester: SnapshotRequester) -> None:
        self._context = context
        self._requester = requester
        self._signaled: dict[tuple[str, FencingToken], int] = {}
        """(job, token) -> the highest step at which a local rank was signaled, while that save is running."""

    async def save(self, request: SaveRequest) -> SaveReply:
        """Save the newest step that any rank has finished, or a later one.

        If that is impossible, the newest committed step is still persisted, and the error says so.

        Raises:
            UsageError: The job is unknown.
            NothingRestorable: The job is not running and has no checkpoint.
            TryAgain: The job is starting, or its ranks took no common snapshot in time.
            Degraded: The durable write failed.
        """
        return await self._delegate(
            DelegatedSave(
                request.job, request.timeout, request.memory, request.follows_progress, node=self._context.node
            )
        )

    async def _delegate(self, request: DelegatedSave) -> SaveReply:
        """Save through the job's delegate, because every node saves at the end of a run or on a signal."""
        context, name = self._context, request.job
        delegates = await find_delegates(context, name)
        timeout = request.timeout + LONG_DELEGATE_TIMEOUT
        reply = await ask_delegates(context, delegates, request, SaveReply, timeout, follow=ALL_WORK)
        if reply.tier != "durable" and not request.memory and context.tier is not None:
            return await self.save_here(request)  # The delegate has no durable tier.
        if reply.tier == "durable" and not reply.path.startswith(context.settings.durable_place):
            located = await self._durable_reply(name, CheckpointId(reply.epoch, reply.step))
            return structs.replace(reply, path=located.path)
        return reply

    async def save_here(self, delegated: DelegatedSave) -> SaveReply:
        """Coordinate a save. Raises as `save`."""
        context, name = self._context, delegated.job
        request = SaveRequest(name, delegated.timeout, delegated.memory, follows_progress=delegated.follows_progress)
        if delegated.signaled is not None:
            signaled, step = read_token(delegated.signaled[0]), delegated.signaled[1]
            states = await self._requester.collect_states(name, signaled)
            reply = await self._save_running(request, signaled, step, states)
            if reply.tier == "durable":
                await keep_requested(context, name, CheckpointId(reply.epoch, reply.step))
            return reply
        view = await required_view(context, name)
        token = view.token
        replies = await self._requester.collect_states(name, token) if token is not None else {}
        ranks = _ranks(replies)
        if token is not None and ranks:
            return await self._save_running(request, token, max(rank.finished_step for rank in ranks), replies)
        catalog = await self._read_recent(name, view)
        catalog.check_exists()
        # A fenced rank of an earlier attempt can outlive the one that has finished the job.
        if not view.finished and any(node.running for node in catalog.nodes.values()):
            raise TryAgain(
                f"job {name} is starting, or its trainers have not reconnected to their daemons yet.",
                hint=f"Repeat the command when `baftd status --job {name}` shows that it is training.",
            )
        return await self._save_stopped(request, catalog)

    def on_signal(self, name: str, token: FencingToken, step: int) -> None:
        """Save `step` or a later one in the background. The notices of all local ranks share one save."""
        key = (name, token)
        running = key in self._signaled
        self._signaled[key] = max(step, self._signaled.get(key, 0))
        if not running:
            self._context.tasks.start(self._save_signaled(name, token), f"save of {name}")

    async def _save_signaled(self, name: str, token: FencingToken) -> None:
        log, saved = self._context.log, -1
        request = DelegatedSave(name, SIGNAL_TIMEOUT, follows_progress=True, node=self._context.node)
        try:
            while (step := self._signaled[name, token]) > saved:
                reply = await self._delegate(structs.replace(request, signaled=(wire_token(token), step)))
                log.info("saved_on_signal", job=name, step=reply.step, tier=reply.tier, path=reply.path or None)
                saved = reply.step
        except BaftError as error:
            log.warning("save_on_signal_failed", job=name, why=str(error))
        finally:
            del self._signaled[name, token]

    # ------------------------------------------------------------------ running jobs

    async def _save_running(self, request: SaveRequest, token: FencingToken, step: int, replies: _Replies) -> SaveReply:
        context, name = self._context, request.job
        view = await required_view(context, name)
        step = max(step, view.restored.step if view.restored is not None else 1)
        view, replies = await self._wait_for_commit(request, token, step, replies)
        if view.token != token:
            raise TryAgain(f"job {name} was restarted while it was being saved.", hint="Repeat the command.")
        holder = next((node for node, reply in replies.items() if reply.ranks), None)
        if holder is None:
            return await self._save_stopped(request, await self._read_recent(name, view))
        if view.committed is not None and view.committed.step >= step:
            return await self._persist(request, view, view.committed, holder)
        error = _timeout_error(request, step, view.lineage[0].world, replies)
        error.message += " " + await self._persist_fallback(request, view, holder)
        raise error

    async def _wait_for_commit(
        self, request: SaveRequest, token: FencingToken, step: int, replies: _Replies
    ) -> tuple[JobView, _Replies]:
        """Repeat the snapshot request until `step` or a later one is committed, the attempt ends or time runs out."""
        context, name = self._context, request.job
        repeat_at = context.clock()
        deadline = repeat_at + request.timeout
        sealed: set[int] = set()
        while True:
            view = await required_view(context, name)
            committed = view.committed is not None and view.committed.step >= step
            if committed or view.token != token or not _ranks(replies):
                return view, replies
            sealed.add(max(rank.sealed_step for rank in _ranks(replies)))
            if context.clock() >= deadline and request.follows_progress and len(sealed) <= MAX_SNAPSHOTS:
                idle = await idle_seconds(context, name, ALL_WORK, request.timeout / 2)
                deadline = context.clock() + request.timeout - idle
            if context.clock() >= deadline:
                return view, await self._requester.broadcast(name, token, step, active=False)
            if context.clock() >= repeat_at:
                replies = await self._requester.broadcast(name, token, step)
                repeat_at = context.clock() + REPEAT_INTERVAL
            await asyncio.sleep(POLL_INTERVAL)

    async def _persist_fallback(self, request: SaveRequest, view: JobView, holder: str) -> str:
        """Persist the newest committed step in place of the requested one, and describe the result."""
        if view.committed is None:
            return "No step is committed yet."
        try:
            saved = await self._persist(request, view, view.committed, holder)
        except Degraded as error:
            return f"The newest checkpoint, step {view.committed.step}, is only in memory: {error.message}"
        where = "durable" if saved.tier == "durable" else "in memory"
        return f"The newest checkpoint, step {saved.step}, is {where}."

    # ------------------------------------------------------------------ stopped jobs

    async def _save_stopped(self, request: SaveRequest, catalog: Catalog) -> SaveReply:
        """Persist the newest checkpoint of a job without trainers, unless it is durable already."""
        context, name = self._context, request.job
        if not request.memory and context.coordinator.is_multi_node:
            await self._persist_after_loss(catalog)
        # This waits for snapshots that are being verified or salvaged.
        catalog = await self._read_recent(name, await context.coordinator.view(name))
        view, history = await context.coordinator.view(name), await context.coordinator.history(name)
        valid = [one for one in catalog.checkpoints if not history.is_abandoned(one) and one not in view.quarantined]
        durable = max(filter(catalog.is_durable, valid), default=None)
        newest = view.committed or view.restored
        holders = sorted(catalog.entries(newest, "memory")) if newest in valid and newest is not None else []
        if newest is not None and holders and (durable is None or newest > durable):
            reply = await self._persist(request, view, newest, holders[0])
        elif durable is not None:
            reply = await self._durable_reply(name, durable)
            reply.note = "this checkpoint was already durable"
        else:
            raise NothingRestorable(
                f"job {name} is not running and has no complete checkpoint.",
                hint=f"`baftd list --job {name}` shows what it has left.",
            )
        reply.running = False
        if (epoch := history.find(reply.epoch)) is not None:
            reply.divergence = str(epoch.failure(reply.step) or "")[:4000]
        return reply

    async def _read_recent(self, name: str, view: JobView) -> Catalog:
        """Return a catalog that has at least the job's newest usable durable checkpoint, and all later ones."""
        if view.durable is not None and view.durable not in view.quarantined:
            catalog = await read_catalog(self._context, name, from_step=view.durable.step)
            if catalog.is_durable(view.durable):
                return catalog
        return await read_catalog(self._context, name)

    async def _persist_after_loss(self, catalog: Catalog) -> None:
        """Have a node of the job write its newest restorable step, if shards were lost. This node may be a new one."""
        context = self._context
        in_memory = (catalog.entries(checkpoint, "memory") for checkpoint in sorted(catalog.checkpoints, reverse=True))
        holders = [node for entries in in_memory for node in sorted(entries)]
        if holders:
            await self._ask_holder(
                context.node if context.node in holders else holders[0],
                PersistAfterLoss(node=context.node, job=catalog.job),
            )

    # ------------------------------------------------------------------ durable tier

    async def _ask_holder(self, holder: str, request: PersistNewest | PersistAfterLoss) -> None:
        timeout = self._context.settings.durable_timeout + METADATA_TIMEOUT
        await ask_node(self._context, holder, request, Ack, timeout, follow=WRITES)

    async def _persist(self, request: SaveRequest, view: JobView, checkpoint: CheckpointId, holder: str) -> SaveReply:
        """Make `checkpoint` or a later one durable through `holder`, a node that has the job in memory."""
        context, name = self._context, request.job
        if request.memory or context.tier is None:
            note = "" if request.memory else "no durable tier is configured (set durable_dir or durable_url)"
            return SaveReply(name, checkpoint.step, checkpoint.epoch, "memory", note=note)
        if view.durable is None or view.durable < checkpoint:
            await self._ask_holder(holder, PersistNewest(node=context.node, job=name))
            view = await required_view(context, name)
        if view.durable is None or view.durable < checkpoint:
            raise Degraded(
                f"step {checkpoint.step} of job {name} could not be made durable from the shards in memory.",
                hint=f"Run `baftd status --job {name}` for details.",
            )
        return await self._durable_reply(name, view.durable)

    async def _durable_reply(self, name: str, checkpoint: CheckpointId) -> SaveReply:
        context, path = self._context, ""
        if context.tier is not None:  # with node-local directories, this node may hold no part of the checkpoint
            stored = await context.workers.require_storage(name, context.tier.describe, name, checkpoint)
            path = stored.path if stored is not None else ""
        return SaveReply(name, checkpoint.step, checkpoint.epoch, "durable", path)

    async def describe_fallback(self, saved: SaveReply) -> str:
        """Return `SaveReply.fallback`."""
        context, name = self._context, saved.job
        view = await required_view(context, name)
        if not any(one.token.epoch == saved.epoch and one.failure(saved.step) for one in view.lineage):
            return ""
        catalog, history = await read_catalog(context, name), await context.coordinator.history(name)
        good = [one for one in catalog.checkpoints if history.valid(one) and not history.divergence(one)]
        newest = max(
            (one for one in good if catalog.is_durable(one) or one in (view.last_finite, view.peer)), default=None
        )
        if newest is None:
            return "The job has no good step, so start it again under a new name."
        subject = f"The last good step, {newest.step}, is"
        if not catalog.is_durable(newest):
            advice = f" To keep it, run `baftd restore --job {name}` and then `baftd save --job {name}`."
            return f"{subject} only in memory." + advice * (context.tier is not None)
        path = (await self._durable_reply(name, newest)).path
        return f"{subject} durable{f' in {path}' if path else ''}."[:4000]


def _ranks(replies: _Replies) -> list[RankSnapshotState]:
    return [rank for reply in replies.values() for rank in reply.ranks]


def _timeout_error(request: SaveRequest, step: int, world: int, replies: _Replies) -> TryAgain:
    """Explain which ranks have no snapshot of `step`."""
    ranks = _ranks(replies)
    absent = set(range(world)) - {rank.rank for rank in ranks}
    behind = [rank.rank for rank in ranks if rank.sealed_step < step and rank.finished_step < step]
    unsealed = [rank.rank for rank in ranks if rank.sealed_step < step <= rank.finished_step]
    causes = [
        f"{format_ranks(sorted(group))}: {cause}"
        for group, cause in (
            (absent, "not running or not reachable"),
            (behind, "step not finished"),
            (unsealed, "no snapshot (stuck in an update, paused, without a slot, or `on_demand` is false)"),
        )
        if group
    ]
    cause = "; ".join(causes) or "the ranks hold different steps"
    if unsealed and (skip := next((reply.last_skip for reply in replies.values() if reply.last_skip), "")):
        cause += f"; last skipped snapshot: {skip.rstrip('.')}"
    return TryAgain(
        f"job {request.job} committed no snapshot of step {step} or later within {request.timeout:g} s: {cause}.",
        hint=f"If steps take longer than that, raise --timeout. Otherwise run `baftd status --job {request.job}`.",
    )
