"""Background verification of one job's sealed slots."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import NodeCommand, VerifySlot
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.daemon.job.divergence import DivergenceMonitor
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.throttle import ThrottledWork
from baftd.daemon.slots.files import SlotFiles
from baftd.damage import is_damage
from baftd.errors import BaftError, Degraded, FormatError
from baftd.telemetry.counters import Counters
from baftd.telemetry.spans import Spans

__all__ = ["SlotVerifier"]


class SlotVerifier:
    """Digests sealed slots on worker threads and reports to the state machine. Use only on the event loop.

    Each rank's slots are handled one at a time and in step order, which divergence screening relies on.
    """

    def __init__(
        self,
        context: DaemonContext,
        machine: NodeStateMachine,
        apply: Callable[[Effects[NodeCommand]], None],
        *,
        files: SlotFiles,
        divergence: DivergenceMonitor,
        counters: Counters,
        spans: Spans,
    ) -> None:
        """Create the verifier. `apply` executes the output of `machine`."""
        self._context = context
        self._machine = machine
        self._apply = apply
        self._files = files
        self._divergence = divergence
        self._counters = counters
        self._spans = spans
        self._log = context.log.bind(job=machine.job)
        self._running: dict[asyncio.Task[None], ThrottledWork | None] = {}
        self._latest: dict[int, asyncio.Task[None]] = {}
        """Rank -> its most recently started task."""
        self._unreadable: list[VerifySlot] = []

    @property
    def is_busy(self) -> bool:
        """Return True while a sealed slot is being digested."""
        return bool(self._running)

    def start(self, command: VerifySlot, *, within: float | None) -> None:
        """Start digesting a slot, throttled to finish within `within` seconds (None if there is no known deadline)."""
        workers = self._context.workers
        work = workers.create_work("digest", command.shard.image_length, within=within)

        async def digest() -> ShardMetadata:
            with work:
                shard = await workers.background(self._digest, command, work, throttle=work)
            self._counters.add("late_work", work.late)
            return shard

        self._start(command, digest, work)

    def start_urgent(self, command: VerifySlot, *, numa_node: int) -> None:
        """Start digesting a device rank's slot at full speed, near its memory."""

        async def digest() -> ShardMetadata:
            return await self._context.workers.digest_device_shard(lambda: self._digest(command), numa_node=numa_node)

        self._start(command, digest, None)

    def _start(
        self, command: VerifySlot, digest: Callable[[], Awaitable[ShardMetadata]], work: ThrottledWork | None
    ) -> None:
        name = f"digest of {self._machine.job} rank {command.rank}"
        task = self._context.tasks.start(self._verify(command, digest, self._latest.get(command.rank)), name)
        self._latest[command.rank] = task
        self._running[task] = work
        task.add_done_callback(self._running.pop)

    async def flush(self) -> None:
        """Finish the running digests at full speed, and retry the slots that could not be read.

        Digests that start meanwhile are not awaited, because a live trainer keeps sealing slots.
        """
        while self._unreadable:
            self.start(self._unreadable.pop(0), within=None)
        for work in self._running.values():
            if work is not None:
                work.expedite()
        if self._running:
            await asyncio.wait(set(self._running))

    def mark_verified(self, rank: int, slot: int, generation: int) -> None:
        """Write VERIFIED into the slot's header if the state machine considers this generation verified."""
        table = self._machine.tables.get(rank)
        entry = table.slots.get(slot) if table is not None else None
        if entry is None or entry.generation != generation:
            return
        if entry.state is not SlotState.VERIFIED or entry.shard is None:
            return
        self._counters.add("verified")
        try:
            self._files.mark_verified(rank, slot, entry.shard)
        except (OSError, FormatError) as error:
            self._log.warning("slot_not_marked", rank=rank, slot=slot, why=str(error))

    def _digest(self, command: VerifySlot, work: ThrottledWork | None = None) -> ShardMetadata:
        with self._spans.span("digest", rank=command.rank, step=command.shard.step, bytes=command.shard.image_length):
            workers = self._context.workers
            if work is None:  # a device rank's slots are digested after every snapshot
                self._files.get(command.rank, command.slot).keep_mapped()
            return self._files.verify(command.rank, command.slot, workers.cancel, work, workers.threads_for(work))

    async def _verify(
        self, command: VerifySlot, digest: Callable[[], Awaitable[ShardMetadata]], previous: asyncio.Task[None] | None
    ) -> None:
        rank, slot, generation = command.rank, command.slot, command.generation
        if previous is not None and not previous.done():
            await asyncio.wait([previous])
        try:
            with self._context.workers.progress.memory_pass(self._machine.job, command.shard.image_length):
                shard = await digest()
                await self._divergence.screen(slot, shard)
        except Degraded:
            return  # the daemon is shutting down; its successor digests the slot
        except (BaftError, OSError) as error:
            if not is_damage(error) and self._machine.keep_unreadable(rank, slot, generation, str(error)):
                self._log.warning("slot_unreadable", rank=rank, slot=slot, why=str(error))
                self._unreadable.append(command)
            else:
                self._apply(self._machine.digest_failed(rank, slot, generation, str(error)))
            return
        self._apply(self._machine.digested(rank, slot, generation, shard))
        self.mark_verified(rank, slot, generation)
