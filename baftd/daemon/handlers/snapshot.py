"""Handling of a running trainer's messages: declare, begin, seal, skip, timings, save, finish and leave.

Reported steps are validated, so that one wrong number cannot move a job ahead of its ranks. The rule is the same as for
timings (`MAX_STEP_JUMP`): a step far ahead of the latest known one is rejected until a later message confirms it. A job
that starts at a step unknown to this daemon therefore loses one message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from types import MappingProxyType
from weakref import WeakKeyDictionary

import msgspec

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.records import Record, token_from_record, token_record
from baftd.checkpoint.serialization.header import ShardLayout, plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry, aux_capacity_for
from baftd.checkpoint.sharding.slicing import slice_entry
from baftd.daemon.durable.persist import persist_parent
from baftd.daemon.handlers.dedup import DedupHandler
from baftd.daemon.handlers.provision import RankSlots, SlotProvisioner
from baftd.daemon.job.durable.requests import Reason, Request
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client, ClientState
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.wire_convert import read_token, wire_cadence, wire_token
from baftd.daemon.scheduling.planner import MAX_STEPS_AHEAD, max_step_jump
from baftd.daemon.scheduling.schedules import schedule_from_record, schedule_to_record
from baftd.daemon.status.health import final_problem
from baftd.errors import Degraded, Fenced, FormatError, RankError, UsageError, VerificationFailed
from baftd.memory.slot_file import IMAGE_OFFSET, file_size
from baftd.wire.messages import (
    Ack,
    Begin,
    Cadence,
    Declare,
    Declared,
    DeviceInfo,
    Entry,
    Fence,
    Finish,
    Grant,
    Leave,
    Save,
    Saved,
    ScheduleInfo,
    Seal,
    Share,
    Skip,
    SlotInfo,
    Timings,
    WireToken,
)
from baftd.wire.messages.equality import DeclaredFingerprints

__all__ = ["SnapshotHandler", "layout_record", "to_entry"]

SCHEDULE_RESEND_DELAY = 1.0
"""Seconds that a rank may follow an outdated snapshot schedule before it is resent. An update may be in flight."""
_ROUTINE_SKIPS = frozenset({"no_slot", "no_daemon", "not_divided", "late", "cadence", "pinning", "paused", "asked"})
"""Kinds of skipped snapshots that a healthy job has too. The trainer reports it if they last."""


def to_entry(entry: Entry) -> TensorEntry:
    """Convert a tensor entry from its wire form."""
    return TensorEntry(
        name=entry.name,
        dtype=entry.dtype,
        shape=tuple(entry.shape),
        nbytes=entry.nbytes,
        kind=entry.kind,
        global_shape=None if entry.global_shape is None else tuple(entry.global_shape),
        ranges=None if entry.ranges is None else tuple((start, stop) for start, stop in entry.ranges),
        aliases=tuple(entry.aliases),
        strides=None if entry.strides is None else tuple(entry.strides),
    )


def layout_record(
    client: Client,
    token: FencingToken,
    layout: ShardLayout,
    slots: RankSlots,
    stages: Iterable[int] = (),
    coordinates: Mapping[str, int] = MappingProxyType({}),
    *,
    held: int = 0,
    schedule: ScheduleInfo | None = None,
    device: DeviceInfo | None = None,
    numa_node: int = -1,
) -> Record:
    """Build the journal record of a registered layout.

    It has what a restarted daemon needs to keep granting slots and to report the layout. The tensor entries themselves
    are in the shard headers in the slots.
    """
    record: Record = {
        "k": "layout",
        "rank": client.rank,
        "token": token_record(token),
        "world": client.world,
        "tree": layout.tree_digest,
        "room": layout.aux_capacity,
        "capacity": layout.capacity,
        "slots": list(slots.indices),
        "minimum": slots.minimum,
        "stages": list(stages),
        "axes": dict(coordinates),
        "stable": sum(one.nbytes for one in layout.placements if one.entry.kind == "stable"),
    }
    if held:
        record["held"] = held
    if schedule is not None:
        record["schedule"] = schedule_to_record(schedule)
    if layout.plan:
        record["plan"] = layout.plan
    if device is not None:
        record["device"] = msgspec.to_builtins(device)
    if device is not None or numa_node >= 0:
        record["numa"] = numa_node
    if slots.capped:
        record["capped"] = True
    if slots.pinned:
        record["pinned_by"] = [client.pid, client.pid_start]
    return record


@dataclass
class _Registration:
    """A trainer's latest `Declare` without its ID, the digest of the resulting layout, and the slots that it got."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    request: tuple[Declare, bytes] | None = None
    slots: RankSlots | None = None


class SnapshotHandler:
    """Handles the messages of trainers that have a fencing token."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._dedup = DedupHandler(context)
        self._registrations: WeakKeyDictionary[Client, _Registration] = WeakKeyDictionary()

    # ------------------------------------------------------------------ authorization

    def authorize(self, job: LocalJob, client: Client, token: WireToken | None, rank: int) -> FencingToken:
        """Return the sender's token if it may write. Raises `RankError`, or `Fenced` after notifying the client."""
        if rank != client.rank:
            raise RankError(
                f"{client} of job {job.name} sent a message for rank {rank}.", hint="This is a bug in the client."
            )
        if token is None:
            raise UsageError(f"{client} of job {job.name} has no token: it has not resumed.")
        claimed = read_token(token)
        current = job.token
        if current is None or claimed.epoch > current.epoch:
            raise UsageError(
                f"fencing epoch {claimed.epoch} of job {job.name} is not known on node {self._context.node}."
            )
        if claimed != current:
            reason = f"fencing epoch {current.epoch} of job {job.name} has taken over"
            self._context.server.send(client.peer, Fence(token=wire_token(current), reason=reason))
            raise Fenced(f"{client} of fencing epoch {claimed.epoch} can no longer write: {reason}.")
        client.token = claimed
        return claimed

    # ------------------------------------------------------------------ layout

    async def register(self, job: LocalJob, client: Client, message: Declare) -> None:
        """Plan a rank's shard layout, create its slots and grant the first one if it has memory already.

        Raises `TryAgain` if tensors are deduplicated and not all ranks have registered yet.
        """
        # A trainer that has timed out asks again while its first request is still being handled.
        async with self._registrations.setdefault(client, _Registration()).lock:
            await self._register(job, client, message)

    async def _register(self, job: LocalJob, client: Client, message: Declare) -> None:
        token = self.authorize(job, client, message.token, message.rank)
        workers = self._context.workers
        aux_capacity = aux_capacity_for(message.small_bytes)
        held = [to_entry(entry) for entry in message.entries]
        division = None
        if message.dedup:
            division = await self._dedup.register(
                job,
                client,
                token,
                held,
                message.uncut,
                aux_bytes=message.small_bytes,
                fingerprints=message.fingerprints,
            )
        plan = b"" if division is None else division.plan
        shares = () if division is None else division.slices[client.rank]

        def plan_layout() -> ShardLayout:
            entries = held if not plan else [slice_entry(held[share.entry], share.ranges)[0] for share in shares]
            return plan_shard(
                entries, aux_capacity, job=job.name, rank=client.rank, world=client.world, plan=plan, held=held
            )

        layout = await workers.urgent(plan_layout)
        job.files.layouts[layout.tree_digest] = layout
        slots = await self._provision(job, client, message, layout)
        record = layout_record(
            client, token, layout, slots, message.stages, message.coordinates,
            held=sum(entry.nbytes for entry in held if entry.kind == "stable") if plan else 0,
            schedule=message.schedule, device=message.device, numa_node=message.numa_node,
        )  # fmt: skip
        record |= self._dedup.layout_fields(job, token) | job.equality.layout_fields(message.fingerprints, division)
        job.record_layout(client.rank, record)
        self._dedup.announce_plan(job, token, plan)
        grants: list[Grant] = []
        writer = client.writer
        job.apply(
            job.machine.register(
                client.rank,
                writer,
                token,
                world=client.world,
                tree_digest=layout.tree_digest,
                slots=slots.indices,
                unbacked=slots.unbacked,
                minimum=slots.minimum,
                pinned=slots.pinned,
                capped=slots.capped,
                device=message.device is not None,
            ),
            keep_grants=grants,
        )
        client.state = ClientState.TRAINING
        self._register_with_planner(job, client.rank, record)
        size = file_size(layout.capacity)
        capacity = size - IMAGE_OFFSET
        reply = Declared(
            id=message.id,
            token=message.token,
            plan_generation=job.layout_generation(),
            control_path=job.arena.control_path(client.rank),
            slots=[SlotInfo(slot, job.arena.slot_path(client.rank, slot), capacity) for slot in slots.indices],
            small_room=aux_capacity,
            grants=grants,
            cadence=self.cadence(job, message.token),
            plan=plan,
            shares=[Share(share.entry, None if share.ranges is None else list(share.ranges)) for share in shares],
            compared=[] if division is None else division.compared.get(client.rank, []),
        )
        self._context.server.send(client.peer, reply)
        job.log.info(
            "declared", rank=client.rank, tensors=len(held), bytes=layout.capacity, slots=slots.minimum,
            plan=plan.hex()[:8] or None,
        )  # fmt: skip

    async def _provision(self, job: LocalJob, client: Client, message: Declare, layout: ShardLayout) -> RankSlots:
        """Provide the layout's slots. An unchanged request keeps its slots, including those still being backed."""
        check_active = partial(self._check_active, job, client, message)
        last = self._registrations[client]
        request = msgspec.structs.replace(message, id=0, fingerprints=DeclaredFingerprints()), layout.tree_digest
        is_capped = client.rank in job.machine.allocator.capped_ranks()
        must_shrink = job.replicas.placement.promised_bytes > 0 and not is_capped
        if last.slots is not None and last.request == request and not must_shrink:
            check_active()
            active = {slot.index for slot in job.machine.tables.get(client.rank) or () if not slot.retired}
            sizes = job.files.find(client.rank)
            if all(slot in active and sizes.get(slot, 0) >= layout.capacity for slot in last.slots.indices):
                return replace(last.slots, unbacked=[], capped=is_capped)
        last.request, last.slots = request, None
        can_wait = message.sparse_slots and not client.strict
        token, slot_bytes = read_token(message.token), file_size(layout.capacity)
        rule = await self._dedup.slot_rule(job, client, token, slot_bytes, can_wait=can_wait)
        provisioner = SlotProvisioner(self._context, job, client, message, layout.capacity, check_active, rule=rule)
        last.slots = await provisioner.provision()
        return last.slots

    def _check_active(self, job: LocalJob, client: Client, message: Declare) -> None:
        """Raise if the process has exited or was fenced: a slot granted after its exit would never be released."""
        if not client.alive or client.has_ended:
            raise Degraded(f"{client} of job {job.name} exited while its slots were being allocated.")
        self.authorize(job, client, message.token, message.rank)

    def restore_registration(self, job: LocalJob, client: Client) -> bool:
        """Reinstate a rank's registration after a reconnect or daemon restart.

        Return False if it is no longer valid.
        """
        record = job.layouts.get(client.rank)
        if record is None or client.token is None or token_from_record(record["token"]) != client.token:
            return False
        present = job.files.find(client.rank)
        slots = [int(slot) for slot in record["slots"] if int(slot) in present]
        if len(slots) < len(record["slots"]) or int(record["world"]) != client.world:
            return False
        if self._dedup.is_outdated(job, client):
            return False
        writer = client.writer
        job.apply(
            job.machine.register(
                client.rank,
                writer,
                client.token,
                world=client.world,
                tree_digest=record["tree"],
                slots=slots,
                device=job.has_device(client.rank),
                minimum=int(record.get("minimum", len(slots))),
                pinned="pinned_by" in record,
                capped="capped" in record,
            )
        )
        self._register_with_planner(job, client.rank, record)
        return True

    def _register_with_planner(self, job: LocalJob, rank: int, record: Record) -> None:
        """Pass a rank's registered layout to the snapshot planner."""
        try:
            schedule = schedule_from_record(record.get("schedule"))
        except FormatError as error:  # the journal record is corrupt
            job.log.warning("schedule_not_known", rank=rank, why=str(error))
            schedule = None
        capacity = int(record["capacity"])
        job.planner.register_rank(
            rank,
            token_from_record(record["token"]),
            nbytes=int(record.get("stable", capacity)),
            max_bytes=capacity,
            held_bytes=int(record.get("held", 0)),
            reported=schedule,
            device=msgspec.convert(record.get("device"), DeviceInfo | None),
        )

    def cadence(self, job: LocalJob, token: WireToken) -> Cadence:
        """Return the snapshot schedule that the job's coordinator has set."""
        view = job.view
        if view is None:
            return Cadence(token=token, from_step=0, every=self._context.settings.first_interval)
        return wire_cadence(view.cadence, token)

    # ------------------------------------------------------------------ every step

    def begin(self, job: LocalJob, client: Client, message: Begin) -> None:
        """Record that the trainer has started filling a slot."""
        token = self.authorize(job, client, message.token, message.rank)
        _check_step(job, client, message, "begin")
        self._record_step(job, client, message.step)
        writer = client.writer
        lasting = self._context.replicates and job.has_device(client.rank)
        job.planner.turnaround.on_begin(client.rank, message.step, job.planner.stride, lasting=lasting)
        job.apply(job.machine.begin(client.rank, writer, token, message.step, message.slot, message.generation))

    def seal(self, job: LocalJob, client: Client, message: Seal) -> None:
        """Accept a slot that holds the complete snapshot of a step."""
        token = read_token(message.token)
        plausible = _is_plausible_step(job, client, message.step)
        if plausible:
            self._record_step(job, client, message.step)
        rank, slot, generation = client.rank, message.slot, message.generation
        writer = client.writer
        if not job.is_granted(writer, rank, slot, generation):
            # Either a duplicate after a reconnect or never granted. The slot may hold another step by now.
            self.authorize(job, client, message.token, message.rank)
            return
        try:
            shard, digested = job.files.read_sealed_shard(rank, slot, generation, message.digests)
            if (shard.token, shard.step, shard.updates) != (token, message.step, message.updates):
                raise FormatError(f"slot {slot} of rank {rank} holds step {shard.step}, not {message.step}.")
            if token == job.token:
                job.divergence.overflows.on_seal(rank, message.overflows)
            # A shard that fails either check is left to the digest task, which drops or screens it.
            digested = not job.equality.refusal(slot, shard) and digested and job.divergence.passes(slot, shard)
            shard = job.equality.keyed(shard) if digested else shard
        except (FormatError, VerificationFailed, OSError) as error:
            job.counters.add("torn")
            job.log.warning("seal_refused", rank=rank, step=message.step, why=str(error))
            if plausible:
                job.refuse_step(CheckpointId(token.epoch, message.step), str(error))
                job.apply(
                    job.machine.skip(rank, writer, token, message.step, str(error), slot, generation, damaged=True)
                )
            else:
                job.apply(job.machine.discard_slot(rank, writer, slot, generation))
            raise VerificationFailed(str(error)) from error
        if not plausible:
            self._record_step(job, client, message.step)  # accept any jump, since the slot header confirms it
        client.mutation_check_passed = True
        job.counters.add("sealed")
        job.stats.stall_ms.append(message.held_ms)
        job.stats.record_seal(CheckpointId(message.token.epoch, message.step))
        job.log.debug("sealed", rank=rank, step=message.step, bytes=shard.image_length, held_ms=message.held_ms)
        job.apply(job.machine.seal(rank, writer, shard, slot, generation, digested=digested, busy=message.busy))
        job.verifier.mark_verified(rank, slot, generation)
        self.authorize(job, client, message.token, message.rank)

    def skip(self, job: LocalJob, client: Client, message: Skip) -> None:
        """Record that the rank has no snapshot of a step."""
        token = read_token(message.token)
        writer = client.writer
        try:
            _check_step(job, client, message, "skip")
        except FormatError:
            if message.slot is not None:
                job.apply(job.machine.discard_slot(client.rank, writer, message.slot, message.generation))
            self.authorize(job, client, message.token, message.rank)
            raise
        self._record_step(job, client, message.step)
        client.mutation_check_passed &= not message.torn
        job.counters.add("torn" if message.torn else "skipped")
        job.recorder.on_skip(message.kind)
        no_slot = message.kind == "no_slot"
        if no_slot:
            job.counters.add("no_slot")
        repeated = job.stats.record_skip(client.rank, message.step, message.reason)
        log = job.log.debug if repeated else job.log.info  # a fast job that skips every step must not fill the log
        log("skipped", rank=client.rank, step=message.step, torn=message.torn, why=message.reason)
        job.apply(
            job.machine.skip(
                client.rank, writer, token, message.step, message.reason, message.slot, message.generation,
                no_slot=no_slot,
            )
        )  # fmt: skip
        self.authorize(job, client, message.token, message.rank)
        if message.kind not in _ROUTINE_SKIPS:  # the coordinator aborts nothing if all ranks skip
            checkpoint, reason = CheckpointId(token.epoch, message.step), f"rank {client.rank}: {message.reason}"
            job.incomplete.on_aborted(checkpoint, reason, self._context.clock(), is_fault=True)
        if no_slot:
            job.planner.turnaround.on_miss(client.rank, growing=job.machine.allocator.is_growing(client.rank))

    def timings(self, job: LocalJob, client: Client, message: Timings) -> None:
        """Record a rank's timings between two step boundaries."""
        token = self.authorize(job, client, message.token, message.rank)
        self._check_cadence(job, client, token, message.cadence)
        try:
            job.planner.record_timings(client, token, message)
        except FormatError:
            job.counters.add("timings_refused")
            raise
        if _is_possible_step(job, client, message.step + message.stride):  # The planner checks only registered ranks.
            job.recorder.on_timings(client, message)
        self._dedup.review(job)

    def _check_cadence(self, job: LocalJob, client: Client, token: FencingToken, known: tuple[int, int, int]) -> None:
        """Resend the snapshot schedule to a rank that keeps following an old one.

        Nothing else detects a lost update.
        """
        view, now = job.view, self._context.clock()
        if view is None or view.token != token or not known[1]:
            return
        cadence = view.cadence
        if known == (cadence.from_step, cadence.every, cadence.probe):
            client.stale_schedule = None
        elif client.stale_schedule is None or client.stale_schedule[0] != cadence:
            client.stale_schedule = (cadence, now)
        elif now - client.stale_schedule[1] >= SCHEDULE_RESEND_DELAY:
            client.stale_schedule = (cadence, now)
            job.counters.add("cadences_told_again")
            job.log.debug("cadence_told_again", rank=client.rank, went_by=known, every=cadence.every)
            self._context.server.send(client.peer, self.cadence(job, wire_token(token)))

    def _record_step(self, job: LocalJob, client: Client, step: int) -> None:
        client.step = max(client.step, step)
        client.state = ClientState.TRAINING
        job.recorder.on_step(client, step)
        if client.token is not None and client.token == job.token:
            job.progress.record_boundary(step, self._context.clock())

    # ------------------------------------------------------------------ save and exit

    async def save(self, job: LocalJob, client: Client, message: Save) -> None:
        """Persist the newest committed step now. It must be at least `message.step`."""
        await job.flush()
        token = self.authorize(job, client, message.token, message.rank)
        view, table = job.view, job.machine.tables.get(client.rank)
        if view is not None and view.restored is not None and view.restored.step == message.step:
            path = await persist_parent(self._context, job, view.restored)
            if message.keep:
                await job.durable.retention.keep_requested(view.restored)
            self._context.server.send(client.peer, Saved(id=message.id, step=message.step, tier="durable", path=path))
            return
        committed = view.committed if view is not None else None
        reached = committed is not None and committed.epoch == token.epoch and committed.step >= message.step
        if not reached and (table is None or message.step not in table.live_steps(token)):
            raise Degraded(
                f"step {message.step} of rank {client.rank} has no snapshot, so it cannot be made durable "
                f"({job.stats.last_skip or 'it was not taken'})."
            )
        outcome = await job.durable.wait(Request(Reason.SAVE, token, message.step))
        if message.keep and outcome.status == "durable" and outcome.checkpoint is not None:
            await job.durable.retention.keep_requested(outcome.checkpoint)
        self._context.server.send(client.peer, job.durable.reply(outcome, message.id))

    async def finish(self, job: LocalJob, client: Client, message: Finish) -> None:
        """Record that the rank has finished training."""
        await job.flush()
        token = self.authorize(job, client, message.token, message.rank)
        client.state = ClientState.FINISHED
        job.divergence.overflows.on_finish(client.rank)
        job.apply(job.machine.finish(client.rank, client.writer))
        outcome = await job.durable.wait(Request(Reason.FINISH, token, message.step, client.rank))
        if isinstance(reply := job.durable.reply(outcome, message.id), Saved):
            if reply.step < message.step:
                reply.aborted, reply.refused = job.incomplete.newest(token.epoch)
            job.recorder.record.unsaved = final_problem(job, message, reply) or job.recorder.record.unsaved
        self._context.server.send(client.peer, reply)

    def leave(self, job: LocalJob, client: Client, message: Leave) -> None:
        """Record that the rank exits without finishing. Its slots are kept."""
        if not client.has_ended:
            job.record_exit(client, orderly=message.orderly, error=message.reason[:1000])
        client.state = ClientState.LEFT
        job.on_client_death(client)  # release the slots that it was filling, as for a dead trainer
        job.log.info("left", rank=client.rank, pid=client.pid, why=message.reason)
        self._context.server.send(client.peer, Ack(id=message.id))


def _latest_known_step(job: LocalJob, client: Client) -> int:
    """Return the latest step known on this node for the rank or its job."""
    return max(client.step, job.planner.latest_step, job.machine.history.highest_step)


def _is_plausible_step(job: LocalJob, client: Client, step: int) -> bool:
    """Return True if `step` is at most `MAX_STEP_JUMP` boundaries ahead of the latest known step."""
    return step <= _latest_known_step(job, client) + max_step_jump(client.max_stride)


def _is_possible_step(job: LocalJob, client: Client, step: int) -> bool:
    """Return True unless `step` is too far ahead for a later message to confirm it."""
    return step <= _latest_known_step(job, client) + MAX_STEPS_AHEAD


def _check_step(job: LocalJob, client: Client, message: Begin | Skip, message_type: str) -> None:
    """Raise `FormatError` for a step far ahead of the job, unless it confirms the rank's previous message.

    Rejections are counted, and the first one per trainer is logged as a warning.
    """
    client.max_stride = max(client.max_stride, message.max_stride)
    step, jump = message.step, max_step_jump(client.max_stride)
    known, before, client.unconfirmed_step = _latest_known_step(job, client), client.unconfirmed_step, -1
    if step <= known + jump:
        return
    confirmable = _is_possible_step(job, client, step)
    if confirmable and 0 <= before < step <= before + jump:
        return
    client.unconfirmed_step = step
    job.counters.add("steps_refused")
    outcome = "it is accepted once a later step confirms it" if confirmable else "it is ignored"
    problem = (
        f"rank {client.rank} reported step {step} ({message_type}), but the "
        f"latest known step of job {job.name} is {known}: "
        f"{outcome}."
    )
    log = job.log.debug if client.sent_implausible_step else job.log.warning
    log("step_refused", rank=client.rank, why=problem)
    client.sent_implausible_step = True
    raise FormatError(problem)
