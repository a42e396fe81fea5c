"""Give memory to a job's slots and take it away again, as the node state machine commands."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Collection
from dataclasses import dataclass

from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.node.commands import BackSlot, NodeCommand, ReleaseSlot
from baftd.checkpoint.node.leftovers import Purpose
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.pool import TICK_SECONDS
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.throttle import ThrottledWork
from baftd.daemon.slots.files import SlotFiles
from baftd.errors import BaftError, NoRoom
from baftd.memory.slot_file import SlotFile

__all__ = ["SlotBacker"]

MIN_BACKING_RATE = 256 << 20
"""Bytes per second and thread below which backing a slot ahead of need stops yielding the CPU."""
CANCEL_TIMEOUT = 10.0
"""Seconds to wait for cancelled work to return its memory. Work that is still queued by then holds none."""


@dataclass(frozen=True)
class _Backing:
    """A `BackSlot` in progress."""

    work: ThrottledWork
    cancelled: threading.Event
    task: asyncio.Task[None]


class SlotBacker:
    """Executes `BackSlot` and `ReleaseSlot`, and drives the state machine's `tick`. Use only on the event loop."""

    def __init__(
        self,
        context: DaemonContext,
        machine: NodeStateMachine,
        apply: Callable[[Effects[NodeCommand]], None],
        files: SlotFiles,
        has_process: Callable[[int], bool],
        margin: Callable[[int, int], int],
    ) -> None:
        """Create the backer.

        Args:
            has_process: Returns whether a live process may have a rank's slots mapped.
            margin: Returns the bytes that an additional slot of a rank, with the given size, must leave available.
        """
        self._context = context
        self._job_name, self._allocator = machine.job, machine.allocator
        self._apply = apply
        self._files = files
        self._has_process = has_process
        self._margin = margin
        self._log = context.log.bind(job=machine.job)
        self._backing: dict[tuple[int, int], _Backing] = {}
        """The work in progress, by (rank, slot)."""
        self._cancelling: set[asyncio.Task[None]] = set()
        self._releasing: set[asyncio.Task[None]] = set()
        self._timer = context.loop.call_later(TICK_SECONDS, self._tick)

    def back(self, command: BackSlot, *, numa_node: int = -1) -> None:
        """Start backing a slot. The work is throttled until the rank runs out of slots."""
        self._context.tasks.start(self._back(command, numa_node), f"back a slot of {self._job_name}")

    def expedite(self, rank: int) -> None:
        """Stop throttling the work for a rank that has no slot."""
        for (owner, _), backing in self._backing.items():
            if owner == rank:
                backing.work.expedite()

    def cancel(self, rank: int, slot: int) -> None:
        """Stop backing a slot whose file is being removed. Its memory stays in use until the worker notices."""
        if backing := self._backing.pop((rank, slot), None):
            backing.cancelled.set()
            backing.work.expedite()
            self._cancelling.add(backing.task)
            backing.task.add_done_callback(self._cancelling.discard)

    def release(self, command: ReleaseSlot) -> None:
        """Start releasing a slot's memory."""
        task = self._context.tasks.start(self._release(command), f"release a slot of {self._job_name}")
        self._releasing.add(task)
        task.add_done_callback(self._releasing.discard)

    async def release_unused(self) -> int:
        """Give up the slots and reservations that are not needed right now. Return their size once they are free.

        Also wait for the memory of removed slots that were still being backed, which the result does not include.
        """
        async with self._context.allocation_lock:
            effects = self._allocator.release_unused(self._idle_ranks())
            released = {(one.rank, one.slot) for one in effects.actions if isinstance(one, ReleaseSlot)}
            nbytes = sum(ref.bytes for ref in self._files.arena.slots() if (ref.rank, ref.index) in released)
            nbytes += self._drop_reservations()
            self._apply(effects)
        if self._releasing:
            await asyncio.wait(self._releasing)
        if self._cancelling:
            await asyncio.wait(self._cancelling, timeout=CANCEL_TIMEOUT)
        return nbytes

    def close(self) -> None:
        """Stop all work and drop the job's reservations and recorded peaks."""
        self._timer.cancel()
        for rank, slot in list(self._backing):
            self.cancel(rank, slot)
        self._context.memory.cancel_ranks(self._job_name)
        self._context.memory.peaks.forget(self._job_name)

    def _tick(self) -> None:
        self._timer = self._context.loop.call_later(TICK_SECONDS, self._tick)
        if not self._context.allocation_lock.locked():  # a registration in progress counts on the slots that it reuses
            self._drop_reservations()
            self._apply(self._allocator.tick(self._idle_ranks()))

    def _drop_reservations(self) -> int:
        """Drop the reservations of trainers that are gone, and return their size. No registration may be running."""
        return self._context.memory.cancel_ranks(self._job_name, keep=self._allocator.registered_ranks())

    def _idle_ranks(self) -> Collection[int]:
        """Return the ranks that have slots but no process."""
        return [rank for rank in self._allocator.unregistered_ranks() if not self._has_process(rank)]

    async def _back(self, command: BackSlot, numa_node: int) -> None:
        rank, slot = command.rank, command.slot
        if not self._allocator.is_pending(command):
            return
        try:
            # A descriptor of its own stays valid if the slot is removed meanwhile.
            with SlotFile.open_rw(self._files.arena.slot_path(rank, slot)) as file:
                await self._fill(command, file, numa_node)
        except (BaftError, OSError) as error:
            if not self._allocator.is_pending(command):
                return
            repeated = bool(self._allocator.denial(rank))
            self._apply(self._allocator.backing_failed(rank, slot, command.generation, str(error)))
            if not repeated:
                self._log.warning("slot_denied", rank=rank, slot=slot, why=str(error))
            if isinstance(error, NoRoom):
                await self._free_memory(rank, max(1, error.missing), repeated=repeated)
        else:
            self._log.debug("slot_backed", rank=rank, slot=slot, bytes=file.size)
            self._apply(self._allocator.backed(rank, slot, command.generation))

    async def _free_memory(self, rank: int, missing: int, *, repeated: bool) -> None:
        """Free memory for a slot that was denied, and retry. Only a required slot displaces the job's own data."""
        freed = 0
        if not repeated and self._context.reclaim is not None:
            freed, _ = await self._context.reclaim(self._job_name, missing)
        is_required = self._allocator.is_below_minimum(rank)
        if not freed and is_required and self._context.take_optional_slots is not None:
            freed = await self._context.take_optional_slots(self._job_name, missing)
        if not freed and self._allocator.is_below_minimum(rank) and self._context.evict is not None:
            freed = await self._context.evict(self._job_name, missing, Purpose.SNAPSHOT)
        if freed and not self._timer.cancelled():
            self._apply(self._allocator.retry_backing(rank))

    async def _fill(self, command: BackSlot, file: SlotFile, numa_node: int) -> None:
        """Reserve memory for the slot and allocate it. Raises `NoRoom`, `Degraded` if cancelled, or `OSError`."""
        rank, workers, memory, job = command.rank, self._context.workers, self._context.memory, self._job_name
        cancelled, margin = workers.create_cancel_event(), self._margin(rank, file.size)
        is_optional = not self._allocator.is_below_minimum(rank)
        task = asyncio.current_task()
        assert task is not None

        def run() -> None:
            with memory.growing(job, rank, file.path, file.size, margin=margin, optional=is_optional):
                file.back(cancel=cancelled.is_set, numa_node=numa_node, pace=work, threads=workers.threads_for(work))

        within = file.size / (MIN_BACKING_RATE * workers.background_threads.per_pass)
        with workers.create_work("touch", file.size, within=within) as work:
            self._backing[rank, command.slot] = entry = _Backing(work, cancelled, task)
            if self._allocator.lacks_slot(rank):
                work.expedite()
            try:
                await workers.background(run, throttle=work)
            finally:
                if self._backing.get((rank, command.slot)) is entry:
                    del self._backing[rank, command.slot]

    async def _release(self, command: ReleaseSlot) -> None:
        rank, slot = command.rank, command.slot
        if not self._allocator.is_pending(command):
            return
        try:
            with SlotFile.open_rw(self._files.arena.slot_path(rank, slot)) as file:
                await self._context.workers.urgent(file.release)
            self._log.debug("slot_released", rank=rank, slot=slot, bytes=file.size)
        except (BaftError, OSError) as error:  # backing the slot again is harmless if it has kept its memory
            self._log.warning("slot_not_released", rank=rank, slot=slot, why=str(error))
        self._apply(self._allocator.released(rank, slot, command.generation))
