"""Provide the slot files for a rank's layout and reserve the memory that the rank cannot do without.

Slots that have memory are reused if they fit. The other files are created sparse, and the node state machine backs them
in the background when they are needed (`baftd.checkpoint.node.pool`).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.leftovers import Purpose
from baftd.checkpoint.node.pool import MIN_SLOTS
from baftd.checkpoint.redundancy.memory_policy import SlotRule
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.margin import slot_margin
from baftd.errors import BaftError, NoRoom
from baftd.memory.budget import PrivateMemory
from baftd.memory.control import ControlPage
from baftd.memory.slot_file import IMAGE_OFFSET, SlotFile, file_size
from baftd.wire.messages import Ack, Declare, ReserveBuffers
from baftd.wire.messages.training import MAX_SPARE_SLOTS

__all__ = ["RankSlots", "SlotProvisioner", "reserve_buffers"]

SMALL_POOL_BYTES = 64 << 20
"""Total size up to which a rank's slots are backed before `Declared` is sent, so that it snapshots its first step."""
SMALL_POOL_SHARE = 1 / 16
"""All slots of such a rank stay backed if they take at most this share of the available memory."""
REPLICA_BUFFERS = 2
"""Slots' worth of memory per local rank that optional slots leave for each other node's replicas."""
SETTLE_TIMEOUT = 5.0
"""Seconds for which a layout that does not fit waits for a commit in progress to free a slot."""


@dataclass(frozen=True)
class RankSlots:
    """The slots of a layout. `unbacked` have no memory yet, and `minimum` of `indices` are always kept backed.

    `pinned` says that the trainer may pin those that have memory, and `capped` that `SlotRule.CAPPED` applies.
    """

    indices: list[int]
    unbacked: list[int]
    minimum: int
    pinned: bool
    capped: bool = False


async def reserve_buffers(job: LocalJob, client: Client, message: ReserveBuffers) -> None:
    """Count a rank's bounce buffers. Raises `NoRoom` if another would take the memory of slots or replicas."""
    context = job.context
    buffers = PrivateMemory(message.allocated, message.requested, lambda: client.alive and not client.has_ended)
    async with context.allocation_lock:  # also keeps a rank's messages in order
        margin = slot_margin(job, client.rank, context.required_slots * message.requested)
        key = (job.name, client.rank, client.writer)
        await context.workers.urgent(lambda: context.memory.reserve_private(key, buffers, margin=margin))
    context.server.send(client.peer, Ack(id=message.id))


class SlotProvisioner:
    """Provisions the slots of one registration."""

    def __init__(
        self,
        context: DaemonContext,
        job: LocalJob,
        client: Client,
        message: Declare,
        capacity: int,
        check_active: Callable[[], None],
        *,
        rule: SlotRule = SlotRule.USUAL,
    ) -> None:
        """Prepare for shards of `capacity` bytes. `check_active` raises if the trainer has exited or was fenced."""
        self._required = context.required_slots if rule is SlotRule.USUAL else MIN_SLOTS
        self._is_fixed = rule is SlotRule.PACED or isinstance(context.settings.slots, int)
        self._is_capped = rule is SlotRule.CAPPED
        self._context = context
        self._job = job
        self._client = client
        self._message = message
        self._rank = client.rank
        self._capacity = capacity
        self._size = file_size(capacity)
        self._check_active = check_active
        self._on_device = message.device is not None or bool(message.uncut)
        self._pinned = self._on_device or not message.sparse_slots
        self._settle_deadline = context.loop.time() + SETTLE_TIMEOUT
        self._deferring = False
        """Reserve only what the first commit needs. The other slots get the memory that it frees."""

    async def provision(self) -> RankSlots:
        """Reuse or create the slots. Register them with the state machine before the next `await`. Raises `NoRoom`."""
        if self._is_capped:
            self._job.machine.leftovers.slots_evict_replicas = self._client.token
        try:
            return await allocate(self._context, self._job, self._try_provision, Purpose.SNAPSHOT)
        except NoRoom:
            if not await self._can_defer():
                raise
        self._deferring = True
        return await allocate(self._context, self._job, self._try_provision, Purpose.SNAPSHOT)

    async def _can_defer(self) -> bool:
        """Return True if the required slots fit once the first commit has freed the resume checkpoint."""
        context, job = self._context, self._job
        if not self._message.sparse_slots or not job.restored_slots():
            return False
        others = (rank for rank in self._local_ranks() - {self._rank} if job.is_registered(rank))
        sizes = [job.files.find(rank).get(job.layouts[rank]["slots"][0], 0) for rank in others]
        available = await context.workers.urgent(context.available_memory, job.name)
        return self._required * (self._size + sum(sizes)) <= available

    async def _try_provision(self) -> RankSlots:
        try:
            return await self._provision_once(shrink=False)
        except NoRoom:
            # The trainer seals its last snapshot just before it registers. That commit frees the slot before it.
            allocator, left = self._job.machine.allocator, self._settle_deadline - self._context.loop.time()
            await self._job.wait_until(lambda: not allocator.is_settling(self._rank), left)
            return await self._provision_once(shrink=True)

    async def _provision_once(self, *, shrink: bool) -> RankSlots:
        """Provide the preferred slots, or with `shrink` as many as fit in place of the old ones. Raises `NoRoom`."""
        job, rank, writer = self._job, self._rank, self._client.writer
        async with self._context.allocation_lock:
            self._check_active()
            job.release_reservations()
            taken = job.held_by_others(writer, rank)
            if shrink:
                await self._shrink(self._reusable(taken))
            try:
                slots = await self._create(
                    self._reusable(taken | job.machine.allocator.undo_slots(rank)), exact=not shrink
                )
            except NoRoom:
                if not shrink:
                    raise
                slots = await self._create(self._reusable(taken), tight=True)
            try:
                self._check_active()
            except BaftError:
                self._remove_untracked(slots.indices)
                raise
        return slots

    async def _shrink(self, keep: list[int]) -> None:
        """Retire the rank's slots except `keep`, and those of ranks that have not registered."""
        job, rank, writer = self._job, self._rank, self._client.writer
        with contextlib.ExitStack() as stack:
            # Unlinking a slot does not free its memory while the trainer, which waits for the reply, still maps it.
            mapped = job.files.find(rank) if job.is_registered(rank) and not job.may_pin_slots(rank) else {}
            files = {slot: stack.enter_context(SlotFile.open_rw(job.arena.slot_path(rank, slot))) for slot in mapped}
            for other in [other for other in job.machine.tables if other == rank or not job.is_registered(other)]:
                job.apply(job.machine.allocator.shrink_slots(other, writer, keep if other == rank else []))
            for slot in files.keys() - job.files.find(rank).keys():
                await self._context.workers.urgent(files[slot].release)

    def _reusable(self, taken: set[int]) -> list[int]:
        """Return the backed slots that fit the layout without wasting much memory, most useful first.

        Slots in `taken` are excluded: a process of an older attempt may write to them for as long as it lives.
        """
        job, rank = self._job, self._rank
        if not self._pinned and job.may_pin_slots(rank):
            return []  # they could be released while the previous process still has them pinned
        capacity = self._size - IMAGE_OFFSET
        max_capacity = capacity + capacity // 4 + (1 << 20)
        present = job.files.find(rank)
        found = [
            slot
            for slot in job.machine.tables.get(rank) or ()
            if slot.is_backed and slot.index not in taken and capacity <= present.get(slot.index, 0) <= max_capacity
        ]
        # Slots in use may hold begun snapshots if the rank registers the same layout again.
        found.sort(key=lambda slot: (slot.retired, slot.state is SlotState.FREE, slot.index))
        if self._is_capped:
            del found[self._required :]
        return [slot.index for slot in found]

    async def _create(self, reusable: list[int], *, exact: bool = False, tight: bool = False) -> RankSlots:
        """Create the slots that are missing besides `reusable`. Raises `NoRoom`.

        Args:
            exact: Do not settle for fewer backed slots than preferred.
            tight: One slot may wait for the memory of the old layout's newest commit.
        """
        job, rank, view = self._job, self._rank, self._job.view
        table = job.machine.tables.get(rank) or ()
        first = max([job.files.next_index(rank), *(slot.index + 1 for slot in table)])
        held = sum(
            size for (owner, slot), size in job.restored_slots().items() if owner != rank or slot not in reusable
        )
        newest = None if view is None else view.committed or view.restored
        old = job.machine.find_slot(rank, newest) if tight and newest and self._message.sparse_slots else None
        inherited = [] if old is None or old.index in reusable else [old.index]
        margin = self._margin()
        # Until it has to, a rank leaves one slot for each of the others, which may need no more than that.
        required = self._required
        fewest = min(required, job.machine.leftovers.slots_for_first_commit(rank, reusable))
        deferring = tight and self._deferring
        has_to = deferring or (tight and (required - len(inherited) <= fewest or not await self._can_defer()))
        floor = 0 if has_to else self._size * len(self._unregistered_ranks())

        def run() -> RankSlots:
            preferred, files = self._slot_counts()
            if inherited or self._is_capped:
                preferred = self._required
            counts = range(preferred, (preferred if exact else self._required) - 1, -1)
            candidates = [*reusable, *range(first, first + files)][:files]
            if deferring:
                self._reserve(candidates, [], range(fewest, fewest + 1), held, margin, floor)
                return self._create_files(candidates, reusable, required, deferred=required - fewest)
            minimum = self._reserve(candidates, inherited, counts, held, margin, floor)
            return self._create_files(candidates, reusable, minimum, deferred=len(inherited))

        return await self._context.workers.urgent(run)

    def _local_ranks(self) -> set[int]:
        return {client.rank for client in self._job.clients.of_job(self._job.name) if client.alive} | {self._rank}

    def _unregistered_ranks(self) -> list[int]:
        """Return the job's other local ranks that have not registered yet."""
        return [rank for rank in self._local_ranks() - {self._rank} if not self._job.is_registered(rank)]

    def _margin(self) -> int:
        """Return the bytes that optional slots must leave for the job's other local ranks and for replicas."""
        context, local, waiting = self._context, self._local_ranks(), len(self._unregistered_ranks())
        other_nodes = max(1, (self._client.world - 1) // len(local))
        copies = 1 if context.settings.redundancy == "parity" else min(context.settings.copies, other_nodes)
        replicas = REPLICA_BUFFERS * copies * len(local) if context.replicates else 0
        return self._size * (self._required * waiting + replicas)

    def _slot_counts(self) -> tuple[int, int]:
        """Return the number of slots that should stay backed if there is memory for them, and the number of files."""
        context, message, files = self._context, self._message, self._context.slots
        if self._is_fixed:
            return self._required, self._required
        total = files * self._size
        small = total <= SMALL_POOL_BYTES and total <= SMALL_POOL_SHARE * context.available_memory(self._job.name)
        if self._on_device:  # Pinned slots are never released, so a passing need must not claim many.
            files = (files if small else context.required_slots + 1) + min(message.spare_slots, MAX_SPARE_SLOTS)
            if context.replicates:  # Replication needs them all, and one that is added later is slow to pin.
                return files, files
        # A strict trainer would raise at a snapshot that is skipped for lack of a slot.
        fixed = small or self._client.strict or message.spare_slots or not message.sparse_slots
        return files if fixed else self._required, files

    def _create_files(self, candidates: list[int], reusable: list[int], minimum: int, *, deferred: int) -> RankSlots:
        """Create the missing files. `deferred` of the `minimum` slots cannot be backed yet. Blocks. Raises `NoRoom`."""
        context, job, rank = self._context, self._job, self._rank
        # A trainer that does not accept sparse slots may pin all of them right away.
        indices = candidates if self._message.sparse_slots else candidates[:minimum]
        # A strict trainer expects a snapshot of its first step.
        synchronous = self._client.strict or not self._message.sparse_slots or minimum * self._size <= SMALL_POOL_BYTES
        created = [slot for slot in indices if slot not in reusable]
        unbacked = [slot for slot in created if not synchronous or slot not in indices[: minimum - deferred]]
        try:
            for slot in created:
                job.files.create(rank, slot, self._capacity, sparse=True)
                if slot not in unbacked:
                    job.files.get(rank, slot).back(numa_node=self._message.numa_node, threads=context.workers.threads)
            control = job.arena.control_path(rank)
            if not os.path.exists(control):
                ControlPage.create(control, rank=rank).close()
                job.arena.grant_access(control)
        except BaseException:
            for slot in created:
                job.files.remove(rank, slot)
            context.memory.cancel(job.name, rank)
            raise
        if set(unbacked).isdisjoint(indices[:minimum]):
            context.memory.cancel(job.name, rank)
        return RankSlots(indices, unbacked, minimum, self._pinned, self._is_capped)

    def _reserve(
        self, candidates: list[int], inherited: list[int], counts: range, held: int, margin: int, floor: int
    ) -> int:
        """Reserve memory for the first of `counts` slots that fits, and return that number. Blocks. Raises `NoRoom`.

        The memory of the slots in `inherited` counts toward the reservation, because the first commit frees it.
        Optional slots must leave `margin` bytes available, and required ones `floor` bytes.
        """
        context, job, rank = self._context, self._job, self._rank

        def reserve(count: int) -> int:
            paths = [job.arena.slot_path(rank, slot) for slot in (*candidates, *inherited)]
            is_optional = count > self._required
            spare = margin if is_optional else floor
            headroom = context.memory.reserve(
                job.name, rank, paths, self._size, count=count, held=held, margin=spare, optional=is_optional
            )
            for warning in headroom.warnings if headroom is not None else ():
                job.log.warning("memory", why=warning)
            return count

        for count in counts[:-1]:
            try:
                return reserve(count)
            except NoRoom as error:
                job.log.info("spare_slots_denied", rank=rank, requested=count, why=error.message)
        return reserve(counts[-1])

    def _remove_untracked(self, slots: Iterable[int]) -> None:
        """Undo an interrupted allocation, except for files that the state machine or the current layout uses."""
        job, rank = self._job, self._rank
        self._context.memory.cancel(job.name, rank)
        if job.closed:
            return
        tracked = {slot.index for slot in job.machine.tables.get(rank) or ()}
        for slot in set(slots) - tracked - set(job.layouts.get(rank, {}).get("slots", ())):
            job.files.remove(rank, slot)
