"""The multi-node coordinator. Job state is stored in Redis, and Lua scripts make the decisions atomically.

Each rank event costs one round trip, regardless of job size. Lineage changes are rare, so they are computed here with
`History` and written by compare-and-set. Events for other nodes go through one stream per job.

The daemons' manifests are the source of truth and Redis is an index of them. Whenever Redis may have lost data, the job
gets a new store ID, and every node joins and reports again.

Until they have, a token that the server has lost raises `Unreachable` and not `Fenced`, and restore plans and history
changes from the old store fail. Commits need no `WAIT`, because a commit is true whichever server recorded it. Opening
a fencing epoch does wait for the replicas, and asks the Sentinels before and after the write.

Restarts and replaced nodes do not increase the number of keys. A job's history grows by about 150 bytes per attempt,
until `baftd rm` removes the job. A node's entries expire a day after it was last seen, but an eviction is remembered.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from baftd.checkpoint.commit.events import (
    CommitPolicy,
    NodeJoined,
    NodeNotJoined,
    PublishView,
    WriteManifest,
    plan_digest,
)
from baftd.checkpoint.model.history import BadSource, EpochConflict, History
from baftd.checkpoint.model.ids import FencingToken, ReplicatedCheckpoint, is_job_name
from baftd.checkpoint.model.membership import NodeInfo, describe_settings_mismatch
from baftd.checkpoint.model.metadata import RunningCopies, ShardInventory
from baftd.checkpoint.model.node_view import NodeView
from baftd.checkpoint.model.participants import Participants
from baftd.checkpoint.model.records import Record, checkpoint_from_record
from baftd.checkpoint.model.reports import CoordinatorReply, RankMessage, RestoreReport, ShardReport, Verdict
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import SendPersistFailed, SendReplicationFailed
from baftd.checkpoint.recovery.planner import RestoreOptions, RestorePlan, plan_restore
from baftd.coordination import redis_wire as wire
from baftd.coordination.calls import (
    Finish,
    ManifestWritten,
    Propose,
    ReplicateNow,
    Submission,
    WantDurable,
    WantOlder,
    not_joined,
)
from baftd.coordination.cancellation import cancel_and_wait
from baftd.coordination.interface import Health, Listener
from baftd.coordination.lease_keeper import LeaseKeeper
from baftd.coordination.owner import Owner
from baftd.coordination.redis_errors import ServerUnusable
from baftd.coordination.redis_events import EventReader
from baftd.coordination.redis_failover import FailoverMonitor
from baftd.coordination.redis_jobs import CommandReply, RedisJobs
from baftd.coordination.redis_link import TIMEOUT, Address, RedisLink, parsing_reply
from baftd.coordination.redis_nodes import HeartbeatReply, NodeRegistry
from baftd.coordination.redis_rosters import RedisRosters
from baftd.errors import BaftError, Fenced, TryAgain, Unreachable, UsageError
from baftd.telemetry import get_logger

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["RedisCoordinator"]

_JOBS = "baft:jobs"
_LEAVE_TIMEOUT = 1.0
"""Seconds that a stopping daemon spends trying to deregister."""
_MAX_CAS_ATTEMPTS = 20
"""Compare-and-set attempts for one history change."""

Change = Callable[[History], tuple[Record, ...]]


class RedisCoordinator:
    """A `Coordinator` for the ranks of many nodes. Use it from a single event loop."""

    def __init__(
        self,
        address: Address,
        *,
        policy: CommitPolicy,
        lease: float,
        random_bits: Callable[[], int],
        clock: Callable[[], float],
        time: Callable[[], float] | None = None,
        owner: Owner | None = None,
    ) -> None:
        """Create the coordinator without connecting.

        Args:
            address: The Redis server or Sentinel service.
            policy: The job-wide snapshot, replication and durability settings.
            lease: Seconds without a heartbeat after which a node is lost.
            random_bits: Returns 64 random bits.
            clock: Monotonic seconds, for backoff and `health`.
            time: The clock for leases and durable intervals. None uses the server's.
            owner: The ownership files in this node's state directory, or None if it has no state directory.
        """
        self._address = address
        self._policy = policy
        self._clock = clock
        self._sentinel = address.sentinel_client()
        self._link = RedisLink(address, clock=clock, sentinel=self._sentinel, writes=True)
        self._failover = FailoverMonitor(self._link, self._sentinel) if self._sentinel is not None else None
        self._jobs = RedisJobs(self._link, policy, random_bits=random_bits, time=time)
        self._nodes = NodeRegistry(self._link, lease=lease, time=time)
        self._heartbeat_link = RedisLink(address, clock=clock, timeout=max(lease, TIMEOUT), sentinel=self._sentinel)
        self._lease_keeper = LeaseKeeper(self._nodes, self._link, self._heartbeat_link, self._on_renewal)
        self.rosters = RedisRosters(self._link, time)
        self._node_info = NodeInfo("", "")
        self._listener: Listener = lambda job, instruction: None
        self._owner = owner
        self._owned: set[str] = set()
        self._waiting = 0
        self._joined: set[str] = set()
        self._disagreement = ""
        self._events: EventReader | None = None
        self._failover_task: asyncio.Task[None] | None = None
        self._synced_servers: set[str] = set()
        """The server's identity on each link when the joined jobs were last checked against it."""
        self._log = get_logger("coordination")

    @property
    def name(self) -> str:
        """Return the server's address without the password."""
        return str(self._address)

    @property
    def is_multi_node(self) -> bool:
        """Return True."""
        return True

    async def start(self, node: NodeInfo, listener: Listener) -> None:
        """See `Coordinator.start`."""
        self._node_info, self._listener = node, listener
        if self._owner is not None:
            await asyncio.to_thread(self._owner.check_all, node.name)
        try:
            await self._nodes.register(node)
        except Unreachable as error:
            if self._link.misconfigured:
                raise UsageError(error.message, hint=error.hint) from None
            # Training and snapshots work without a coordinator. A heartbeat registers once it is reachable.
            self._log.warning("coordinator_away", why=str(error))
        self._synced_servers = self._servers()
        self._events = EventReader(self._address, self._dispatch, clock=self._clock, sentinel=self._sentinel)
        self._lease_keeper.start()
        if self._failover is not None:
            self._failover_task = asyncio.create_task(self._failover.run(self._events.restart), name="Sentinel monitor")
        if self._link.health().reachable:  # Last, since heartbeats must not wait for the first read of all nodes.
            try:
                await self._warn_if_settings_differ()
            except Unreachable as error:
                self._log.warning("coordinator_away", why=str(error))

    async def close(self) -> None:
        """See `Coordinator.close`."""
        if self._failover_task is not None:
            await cancel_and_wait(self._failover_task)
        await self._lease_keeper.stop()
        with contextlib.suppress(BaftError, asyncio.TimeoutError):
            await asyncio.wait_for(self._nodes.leave(), _LEAVE_TIMEOUT)
        if self._events is not None:
            await self._events.close()
        await self._heartbeat_link.close()
        await self._link.close()
        if self._sentinel is not None:
            await self._sentinel.close()

    async def nodes(self, *, sure: bool = False, max_age: float = 0.0) -> NodeView:
        """See `Coordinator.nodes`."""
        return await self._nodes.all(sure=sure, max_age=max_age)

    def health(self) -> Health:
        """See `Coordinator.health`."""
        return replace(self._link.health(), waiting=self._waiting)

    def declare_hung(self, waited: float) -> Unreachable:
        """Record that a caller has given up after `waited` seconds, and return its error. The next reply ends that."""
        why = f"it does not answer (no reply within {waited:.2g} s)"
        return self._link.record_failure(ServerUnusable(why, hint="", kind="hung"))

    def vanished_nodes(self) -> Mapping[str, NodeInfo]:
        """See `Coordinator.vanished_nodes`."""
        return self._nodes.cache.vanished

    async def require(self, job: str) -> None:
        """See `Coordinator.require`."""
        await self._call(job, "view")

    def store(self, job: str) -> str:
        """Return the job's store ID as of the last reply."""
        return self._jobs.cached(job).store

    def supersede(self, job: str, store: str) -> None:
        """Take the job back from the coordinator `store`: its next call makes all nodes join and report again."""
        self._jobs.supersede(job, store)

    async def node_of_rank_zero(self, job: str, token: FencingToken) -> str:
        """Return the node on which rank 0 of the attempt runs, or "" if no commit shows it."""
        node = await self._call(job, "rank_zero", epoch=token.epoch, start=token.incarnation)
        return str(node.decode()) if node else ""

    async def lead(self, job: str, *, unreachable: str = "") -> str:
        """See `Coordinator.lead`."""
        name = self._node_info.name
        leader = (await self._call(job, "lead", node=name)).decode()
        if leader == name:
            return str(leader)
        if leader != unreachable:
            for sure in (False, True):  # Certainty can take seconds, and only a replacement needs it.
                lease = (await self.nodes(sure=sure)).get(leader)
                if lease is not None and lease.alive:
                    return str(leader)
        return str((await self._call(job, "lead", node=name, instead=leader)).decode())

    async def pass_lead(self, job: str, leader: str, successor: str) -> None:
        """See `Coordinator.pass_lead`."""
        await self._call(job, "lead", node=successor, instead=leader)

    async def add_participants(self, job: str, nodes: Sequence[str]) -> None:
        """See `Coordinator.add_participants`."""
        await self._call(job, "add_participants", nodes=list(nodes))

    async def participants(self, job: str) -> Participants:
        """See `Coordinator.participants`."""
        complete_from, fields = await self._call(job, "participants")
        last_epochs = {node.decode(): int(epoch) for node, epoch in zip(fields[::2], fields[1::2], strict=True)}
        return Participants(last_epochs, complete_from or None)

    async def leave_notice(self, job: str, kind: str, text: str) -> None:
        """See `Coordinator.leave_notice`."""
        await self._call(job, "leave_notice", kind=kind, text=text)

    async def read_notice(self, job: str, kind: str) -> str:
        """See `Coordinator.read_notice`."""
        text = await self._call(job, "read_notice", kind=kind)
        return str(text.decode()) if text else ""

    async def jobs(self) -> Sequence[str]:
        """See `Coordinator.jobs`."""
        names = (name.decode(errors="replace") for name in await self._link.request("SMEMBERS", _JOBS))
        return sorted(name for name in names if is_job_name(name))  # Job names become directory names.

    async def history(self, job: str) -> History:
        """See `Coordinator.history`."""
        await self._call(job, "view")
        return self._jobs.cached(job).history or History()

    async def view(self, job: str) -> JobView:
        """See `Coordinator.view`."""
        await self._call(job, "view")
        return self._jobs.view(job)

    async def join(self, job: str, inventory: ShardInventory | None, written_at: float | None = None) -> NodeJoined:
        """See `Coordinator.join`. `written_at` is when, by `clock`, this node last saw a durable write begin."""
        node = self._node_info
        # A server that lost its data no longer knows this node, so peers could not find it.
        await self._nodes.register(node)
        await self._warn_if_settings_differ()
        since_write = None if written_at is None else self._clock() - written_at
        accepted = await self._call(job, "join", node=node.name, incarnation=node.incarnation, since_write=since_write)
        if accepted:
            self._joined.add(job)
            if inventory is not None:
                await self._update_history(job, lambda history: _merge_inventory(history, inventory))
                if inventory.copied is not None:
                    await self._report_replicated(job, inventory.copied)
                if inventory.running is not None:
                    await self._continue_copies(job, inventory.running)
            await self._claim_ownership(job)
        return NodeJoined(node.name, node.incarnation, bool(accepted), self._jobs.view(job))

    # ------------------------------------------------------------------ running attempt

    async def report(self, job: str, messages: Sequence[RankMessage]) -> Sequence[CoordinatorReply]:
        """See `Coordinator.report`."""
        answers: list[CoordinatorReply] = []
        self._waiting += len(messages)
        try:
            for count, group in wire.pack_reports(messages):
                decided = await self._decide(job, "report", **group)
                # Use this reply's view, not the latest: there may be a new store by now that never saw these reports.
                for message, (verdict, detail) in zip(messages[len(answers) :][:count], decided.result, strict=True):
                    answers.append(_answer(message, Verdict(verdict.decode()), decided.view, detail.decode()))
        finally:
            self._waiting -= len(messages)
        return answers

    async def adopt(self, job: str, records: Sequence[Record]) -> None:
        """Import a job's records from another coordinator (`JobCoordinator.to_records`).

        Repeating the import is harmless, even if the job has since advanced here. Raises `UsageError` if the two
        histories have diverged.
        """

        def change(history: History) -> tuple[Record, ...]:
            imported = History.replay(records)
            known = {epoch.token for epoch in imported.epochs()}
            other = next((epoch.token for epoch in history.epochs() if epoch.token not in known), None)
            if other is not None and known <= {epoch.token for epoch in history.epochs()}:
                return ()
            if other is not None:
                raise UsageError(
                    f"job {job}: {self._address} has a different history for it "
                    f"(fencing epoch {other.epoch}, attempt ID "
                    f"{other.incarnation[:8]}), so this one cannot be migrated.",
                    hint="Rename one of the two jobs.",
                )
            before = {repr(record) for record in history.to_records()}
            new = tuple(record for record in imported.to_records() if repr(record) not in before)
            for record in new:
                history.apply(record)
            return new

        by_kind = {str(record["k"]): record for record in records}
        durable = checkpoint_from_record(by_kind["durable"]["checkpoint"]) if "durable" in by_kind else None
        await self._update_history(
            job,
            change,
            durable=wire.format_checkpoint(durable) if durable is not None else None,
            finished=by_kind["finished"]["epoch"] if "finished" in by_kind else None,
        )
        await self._claim_ownership(job)

    async def tick(self) -> float | None:
        """See `Coordinator.tick`."""
        waits = []
        for job in sorted(self._joined):
            try:
                wait = await self._call(job, "tick", node=self._node_info.name)
            except Unreachable:
                return 1.0
            if wait is not False:
                waits.append(float(wait))
        return min(waits, default=None)

    async def submit(self, job: str, call: Submission) -> None:
        """See `Coordinator.submit`."""
        match call:
            case Propose(token, incarnation, proposal):
                proposal.validate()
                node, packed = proposal.node, wire.pack_proposal(incarnation, proposal)
                result = await self._with_token(
                    job, "propose", token, node=node, incarnation=incarnation, proposal=packed
                )
                if result == b"not joined":
                    raise not_joined(job, node)
            case WantDurable(token, step):
                if not self._policy.durable:
                    raise UsageError("no durable tier is configured.", hint="Set durable_dir in baftd.toml.")
                await self._with_token(job, "want_durable", token, step=step, replace=call.replace)
            case WantOlder(token, checkpoint, is_optional):
                name = wire.format_checkpoint(checkpoint)
                await self._with_token(job, "want_older", token, checkpoint=name, optional=is_optional)
            case ReplicateNow(token, instead_of):
                await self._with_token(job, "replicate_now", token, instead_of=instead_of)
            case ManifestWritten(checkpoint):
                await self._call(job, "manifest_written", checkpoint=wire.format_checkpoint(checkpoint))
            case SendPersistFailed(token, step, rank, reason):
                await self._with_token(job, "durable_failed", token, step=step, rank=rank, reason=reason)
            case SendReplicationFailed(token, step, rank, reason, pause):
                await self._with_token(job, "copy_failed", token, step=step, rank=rank, reason=reason, pause=pause)
            case Finish(token, rank, step):
                await self._with_token(job, "finish", token, rank=rank, step=step)

    # ------------------------------------------------------------------ restore

    async def plan(
        self, job: str, inventories: Sequence[ShardInventory], **options: Unpack[RestoreOptions]
    ) -> RestorePlan:
        """See `Coordinator.plan`."""
        history = await self.history(job)
        return await asyncio.to_thread(plan_restore, history, inventories, **options)

    async def open_epoch(self, job: str, incarnation: str, plan: RestorePlan, *, world: int, expected: int) -> JobView:
        """See `Coordinator.open_epoch`."""

        def change(history: History) -> tuple[Record, ...]:
            head = history.head
            if head is not None and head.token.incarnation == incarnation and head.world == world:
                return ()
            self._jobs.check_not_lost(job, expected, history)
            token = FencingToken(expected + 1, incarnation)
            seen = history.observe_step(plan.highest_step)
            opened = history.open_epoch(
                token, world=world, parent=plan.checkpoint, expected=expected, rollback=plan.rollback
            )
            return (*seen, *opened)

        durable = wire.format_checkpoint(plan.checkpoint) if plan.is_durable and plan.checkpoint else None
        async with self._on_confirmed_primary():
            await self._update_history(job, change, durable=durable)
        await self._claim_ownership(job)
        return self._jobs.view(job)

    async def source_failed(self, job: str, token: FencingToken, bad: BadSource) -> None:
        """See `Coordinator.source_failed`."""

        def change(history: History) -> tuple[Record, ...]:
            self._check_token(job, history, token)
            return history.quarantine_source(bad)

        event = ["quarantined", wire.format_checkpoint(bad.checkpoint), bad.reason, [[bad.rank, bad.node]]]
        await self._update_history(job, change, events=[event])

    async def source_verified(self, job: str, bad: BadSource) -> None:
        """See `Coordinator.source_verified`. Its record replaces that of the failure."""
        await self._update_history(job, lambda history: history.lift_source(bad))

    async def reparent(self, job: str, token: FencingToken, plan: RestorePlan) -> JobView:
        """See `Coordinator.reparent`."""

        def change(history: History) -> tuple[Record, ...]:
            self._check_token(job, history, token)
            return history.reparent(token, plan.checkpoint)

        async with self._on_confirmed_primary():
            changed = await self._update_history(job, change, unbegun=True)
        if not changed:
            raise UsageError(
                f"cannot change the restore plan: fencing epoch {token.epoch} of job {job} has "
                "already started training."
            )
        return self._jobs.view(job)

    async def lease(self, job: str, holder: str, seconds: float) -> None:
        """See `Coordinator.lease`."""
        held = await self._call(job, "lease", holder=holder, seconds=seconds)
        if held:
            other, left = held
            raise TryAgain(f"job {job}: {other.decode()} is changing the restore plan (for {left:.0f} s at most).")

    async def release(self, job: str, holder: str) -> None:
        """See `Coordinator.release`."""
        await self._call(job, "release", holder=holder)

    async def forget(self, job: str) -> None:
        """See `Coordinator.forget`."""
        if self._events is not None:
            self._events.unsubscribe(job)
        self._joined.discard(job)
        self._owned.discard(job)
        await self._jobs.execute(job, "forget", {})
        await self._link.request("SREM", _JOBS, job)
        await self.rosters.forget(job)
        self._jobs.forget(job)
        if self._owner is not None:
            await asyncio.to_thread(self._owner.remove, job)
        if self._failover is not None:
            await self._failover.wait_for_replicas()

    # ------------------------------------------------------------------ script calls

    async def _call(self, job: str, command: str, **arguments: Any) -> Any:
        """Run a command with `_decide` and return only its result."""
        return (await self._decide(job, command, **arguments)).result

    async def _decide(self, job: str, command: str, **arguments: Any) -> CommandReply:
        """Run a command, and return once the listener has received the events that it produced."""
        store = self._jobs.cached(job).store
        decided = await self._jobs.execute(job, command, arguments)
        if self._events is not None:
            if self._events.is_subscribed(job) and self._jobs.cached(job).store != store:
                self._events.subscribe(job, "0-0")  # A new store has a new stream, and its clock may be behind.
            if command == "join" and decided.result and not self._events.is_subscribed(job):
                self._events.subscribe(job, decided.since)
            if decided.added and self._events.is_subscribed(job):
                await self._events.wait_for_entry(job, decided.added)
        return decided

    @contextlib.asynccontextmanager
    async def _on_confirmed_primary(self) -> AsyncIterator[None]:
        """Guard a lineage change: with Sentinel, raise `Unreachable` if it would go, or went, to a former primary."""
        server = self._link.server  # Read it first: a heartbeat can move the link to a new primary after the write.
        if self._failover is not None:
            await self._failover.confirm_primary(server)
        yield
        if self._failover is not None:
            await self._failover.wait_for_replicas()
            await self._failover.confirm_primary(server)

    async def _with_token(self, job: str, command: str, token: FencingToken, **arguments: Any) -> Any:
        result = await self._call(job, command, epoch=token.epoch, start=token.incarnation, **arguments)
        if result == b"fenced":
            self._check_token(job, self._jobs.cached(job).history or History(), token)
            raise Unreachable(
                f"job {job}: {self._address} has only just recovered fencing epoch {token.epoch}; try again."
            )
        return result

    def _check_token(self, job: str, history: History, token: FencingToken) -> None:
        """Raise `Fenced` unless `token` is current, or `Unreachable` if the server has lost its epoch."""
        if token != history.token:
            self._jobs.check_not_lost(job, token.epoch, history)
            raise Fenced(
                f"fencing epoch {token.epoch} of job {job} is fenced and cannot write: the current one is "
                f"{history.epoch}."
            )

    async def _claim_ownership(self, job: str) -> None:
        """Record this coordinator as the job's owner in the state directory, once the job has an epoch."""
        known = self._jobs.cached(job)
        if self._owner is not None and job not in self._owned and known.history is not None and known.history.epoch:
            await asyncio.to_thread(self._owner.claim, job, self._node_info.name, known.store)
            self._owned.add(job)

    async def _report_replicated(self, job: str, copied: ReplicatedCheckpoint) -> None:
        """Report the last checkpoint that was replicated to peers, in case the store has lost it."""
        for _ in range(_MAX_CAS_ATTEMPTS):
            known = self._jobs.cached(job)
            valid = (known.history or History()).valid_replicated(copied) is not None
            arguments = {
                "checkpoint": wire.format_checkpoint(copied.checkpoint),
                "copied_in": copied.attempt_epoch,
                "valid": valid,
            }
            if await self._call(job, "teach", **arguments, lineage=max(known.lineage, 0)) != b"conflict":
                return

    async def _continue_copies(self, job: str, running: RunningCopies) -> None:
        """Name the durable write and the replication in which this node takes part, in case the store is new."""
        await self._call(
            job,
            "continue_copies",
            epoch=running.token.epoch,
            start=running.token.incarnation,
            store=running.store,
            persisting=running.persisting and wire.format_checkpoint(running.persisting),
            replicating=running.replicating and wire.format_checkpoint(running.replicating),
        )

    async def _update_history(
        self, job: str, change: Change, *, unbegun: bool = False, events: Sequence[Sequence[Any]] = (), **more: Any
    ) -> bool:
        """Apply `change` to a copy of the history, and write its records by compare-and-set, retrying on conflict.

        Return False if `unbegun` is set and the current epoch has started training. Exceptions from `change` propagate.
        """
        for _ in range(_MAX_CAS_ATTEMPTS):
            await self._call(job, "view")
            known = self._jobs.cached(job)
            history = wire.copy_history(known.history or History())
            records = change(history)
            if not (records or unbegun):
                return True
            await self._link.request("SADD", _JOBS, job)
            result = await self._call(
                job,
                "write",
                store=known.store,
                lineage=max(known.lineage, 0),
                records=wire.pack_records(records),
                highest=history.highest_step,
                head=wire.pack_head(history),
                limits=wire.pack_limits(history),
                unbegun=unbegun,
                news=events,
                **more,
            )
            if result != b"conflict":
                return bool(result != b"begun")
        raise EpochConflict(f"job {job}: its history keeps changing concurrently; try again.")

    # ------------------------------------------------------------------ events from the job's stream

    async def _dispatch(self, job: str, entry: bytes) -> None:
        """Pass an entry of the job's stream to the listener."""
        with parsing_reply(f"job {job}", self._address):
            store, events, packed_view = wire.unpack(entry)
            known, old = self._jobs.cached(job), store.decode() < self._jobs.cached(job).store
        if old:
            return
        if packed_view is not False and store.decode() == known.store and int(packed_view[1]) == known.lineage:
            view = self._jobs.update_cache(job, known, known.store, packed_view, known.lineage, False, 0)
        elif packed_view is not False:  # Its lineage is not cached.
            await self._jobs.execute(job, "view", {})
            view = self._jobs.view(job)
        else:
            view = self._jobs.view(job)
        for packed in events:
            if packed[0] != b"manifest":
                self._listener(job, wire.unpack_event(packed, view))
            elif packed[1].decode() == self._node_info.name:
                command = await self._manifest(job, packed[2])
                if command is not None:
                    self._listener(job, command)
        if packed_view is not False:
            self._listener(job, PublishView(view))
            with contextlib.suppress(BaftError, OSError):  # Retried with the next view.
                await self._claim_ownership(job)

    async def _manifest(self, job: str, name: bytes) -> WriteManifest | None:
        """Build the manifest command for this node, or return None if the manifest is no longer needed."""
        reply = (await self._jobs.execute(job, "written", {"checkpoint": name.decode()})).result
        checkpoint, history = wire.parse_checkpoint(name), self._jobs.cached(job).history or History()
        head, origin = history.head, history.find(checkpoint.epoch) if checkpoint is not None else None
        if not reply or checkpoint is None or head is None or origin is None:
            return None
        by_rank = sorted(zip(map(int, reply[::2]), reply[1::2], strict=True))
        parts = tuple(wire.unpack_part(packed) for _, packed in by_rank)
        return WriteManifest(
            node=self._node_info.name,
            checkpoint=checkpoint,
            token=head.token,
            origin=origin,
            updates=parts[0].shard.updates,
            plan_digest=plan_digest([part.shard.tree_digest for part in parts]),
            parts=parts,
        )

    # ------------------------------------------------------------------ leases

    async def _warn_if_settings_differ(self) -> None:
        """Log a warning, once, if other nodes have different settings."""
        difference = (await self.nodes()).derive(_settings_mismatch, self._node_info.name)
        if difference and difference != self._disagreement:
            self._log.warning("settings_differ", why=difference, hint="Use the same values on all nodes.")
        self._disagreement = difference

    async def _on_renewal(self, beat: HeartbeatReply) -> None:
        """Act on the reply to a heartbeat: update the view, and report the nodes whose leases have expired."""
        servers = self._servers()
        if beat.forgotten or servers != self._synced_servers:
            # The server may have lost data. A view with a new store ID makes the node rejoin, even for an idle job.
            for job in sorted(self._joined):
                await self._call(job, "view")
                self._listener(job, PublishView(self._jobs.view(job)))
        self._synced_servers = servers
        if beat.late:
            for job in sorted(self._joined):
                self._listener(job, NodeNotJoined(self._node_info.name, self._node_info.incarnation))
        await self.nodes(max_age=self._nodes.lease)
        if lost := self._nodes.cache.recent_losses():
            nodes = [[node.info.name, node.info.incarnation, f"no heartbeat for {node.silent:.0f} s"] for node in lost]
            for job in sorted(self._joined):
                await self._call(job, "lost", nodes=nodes)
            self._nodes.cache.forget_old_losses(lost)

    def _servers(self) -> set[str]:
        return {link.server for link in (self._link, self._heartbeat_link) if link.server}


def _settings_mismatch(nodes: NodeView, name: str) -> str:
    return describe_settings_mismatch(name, nodes)


def _answer(message: RankMessage, verdict: Verdict, view: JobView, detail: str) -> CoordinatorReply:
    if isinstance(message, ShardReport):
        shard = message.shard
        rank, token, step, tier = shard.rank, shard.token, shard.step, message.tier
    else:
        rank, token, tier = message.rank, message.token, None
        step = message.checkpoint.step if isinstance(message, RestoreReport) else message.step
    return CoordinatorReply(message.node, message.incarnation, rank, token, step, tier, verdict, view, detail)


def _merge_inventory(history: History, inventory: ShardInventory) -> tuple[Record, ...]:
    records = list(history.merge(inventory.epochs))
    for checkpoint, reason in inventory.quarantined:
        records += history.quarantine(checkpoint, reason)
    return (*records, *history.observe_step(inventory.highest_step))
