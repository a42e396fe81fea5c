"""Background verification of one job's sealed slots.

Mapping a page takes longer than hashing it, so the slots of device ranks stay mapped. They count toward the daemon's
RSS for the OOM killer, although killing the daemon frees none of them. A killed daemon exits only once the kernel has
unmapped them, at a rate that `scripts/bench/digest.py` measures.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from functools import partial

from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import CancelVerify, NodeCommand, VerifySlot
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.daemon.job.report_meter import ReportMeter
from baftd.daemon.job.validation.divergence import DivergenceMonitor
from baftd.daemon.job.validation.equality import EqualityMonitor
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.throttle import ThrottledWork
from baftd.daemon.slots.files import SlotFiles
from baftd.errors import BaftError, Degraded, FormatError, VerificationFailed
from baftd.storage.base.damage import is_damage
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
        equality: EqualityMonitor,
        counters: Counters,
        spans: Spans,
    ) -> None:
        """Create the verifier. `apply` executes the output of `machine`."""
        self._context = context
        self._machine = machine
        self._apply = apply
        self._files = files
        self._divergence = divergence
        self._equality = equality
        self._counters = counters
        self._spans = spans
        self._log = context.log.bind(job=machine.job)
        self._running: dict[asyncio.Task[None], ThrottledWork | None] = {}
        self._latest: dict[int, asyncio.Task[None]] = {}
        """Rank -> its most recently started task."""
        self._cancel: dict[tuple[int, int, int], threading.Event] = {}
        """For each running digest, by (rank, slot, generation)."""
        self._unreadable: list[VerifySlot] = []
        self.reports = ReportMeter(context.clock)
        """When the verified shards were reported, and what has become of their steps."""

    @property
    def is_busy(self) -> bool:
        """Return True while a sealed slot is being digested."""
        return bool(self._running)

    def start(self, command: VerifySlot, *, within: float | None) -> None:
        """Start digesting a slot, throttled to finish within `within` seconds (None if there is no known deadline)."""
        workers = self._context.workers
        work = workers.create_work("digest", command.shard.image_length, within=within)

        async def digest(cancel: threading.Event) -> ShardMetadata:
            with work:
                shard = await workers.background(self._digest, command, cancel, work, throttle=work)
            self._counters.add("late_work", work.late)
            return shard

        self._start(command, digest, work)

    def start_urgent(self, command: VerifySlot, *, numa_node: int) -> None:
        """Start digesting a device rank's slot at full speed, near its memory."""

        async def digest(cancel: threading.Event) -> ShardMetadata:
            return await self._context.workers.digest_device_shard(
                partial(self._digest, command, cancel), numa_node=numa_node
            )

        self._start(command, digest, None)

    def cancel(self, command: CancelVerify) -> None:
        """Stop a digest, unless it has finished."""
        if event := self._cancel.get((command.rank, command.slot, command.generation)):
            event.set()

    def _start(
        self,
        command: VerifySlot,
        digest: Callable[[threading.Event], Awaitable[ShardMetadata]],
        work: ThrottledWork | None,
    ) -> None:
        key = (command.rank, command.slot, command.generation)
        cancel = self._cancel[key] = self._context.workers.create_cancel_event()
        name = f"digest of {self._machine.job} rank {command.rank}"
        task = self._context.tasks.start(
            self._verify(command, partial(digest, cancel), self._latest.get(command.rank)), name
        )
        self._latest[command.rank] = task
        self._running[task] = work
        task.add_done_callback(self._running.pop)
        task.add_done_callback(lambda _: self._cancel.pop(key, None))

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
        self.reports.on_report(rank, entry.shard.checkpoint)
        try:
            self._files.mark_verified(rank, slot, entry.shard)
        except (OSError, FormatError) as error:
            self._log.warning("slot_not_marked", rank=rank, slot=slot, why=str(error))

    def _digest(self, command: VerifySlot, cancel: threading.Event, work: ThrottledWork | None = None) -> ShardMetadata:
        with self._spans.span("digest", rank=command.rank, step=command.shard.step, bytes=command.shard.image_length):
            workers = self._context.workers
            if work is None:  # a device rank's slots are digested after every snapshot
                self._files.get(command.rank, command.slot).keep_mapped()
            return self._files.verify(command.rank, command.slot, cancel, work, workers.threads_for(work))

    async def _verify(
        self, command: VerifySlot, digest: Callable[[], Awaitable[ShardMetadata]], previous: asyncio.Task[None] | None
    ) -> None:
        rank, slot, generation = command.rank, command.slot, command.generation
        if previous is not None and not previous.done():
            await asyncio.wait([previous])
        try:
            with self._context.workers.progress.memory_pass(self._machine.job, command.shard.image_length):
                shard = await digest()
                if refusal := self._equality.refusal(slot, shard):
                    raise VerificationFailed(refusal)
                await self._divergence.screen(slot, shard)
        except Degraded:  # the step is aborted, or the daemon is stopping and its successor digests the slot
            self._log.debug("digest_canceled", rank=rank, step=command.shard.step)
            self._apply(self._machine.digest_canceled(rank, slot, generation))
            return
        except (BaftError, OSError) as error:
            if not is_damage(error) and self._machine.keep_unreadable(rank, slot, generation, str(error)):
                self._log.warning("slot_unreadable", rank=rank, slot=slot, why=str(error))
                self._unreadable.append(command)
            else:
                self._apply(self._machine.digest_failed(rank, slot, generation, str(error)))
            return
        self._apply(self._machine.digested(rank, slot, generation, self._equality.keyed(shard)))
        self.mark_verified(rank, slot, generation)
