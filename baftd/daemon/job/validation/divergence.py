"""Detect snapshots whose tensors have turned non-finite, and mark them in the job's history.

Every snapshot is sampled before it is reported, so a mark reaches all nodes no later than the commit that would
displace the last finite checkpoint. Every shard that becomes durable is scanned in full. Values that were non-finite
in a tensor's first checkpoint of the attempt (its baseline) are masks or placeholders, unless `NanSpread` finds them in
most of the trained state. An attempt that continues one without divergence keeps its baseline, because a new one would
read the whole shard in the first steps.

Normalization statistics are a divergence only in an unattended run. Otherwise the history gets a note, which marks
no step and keeps the last clean checkpoint. `OverflowMonitor` handles weights that a loss scaler keeps finite.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardMetadata
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.node.commands import NodeCommand
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.daemon.job.validation.overflows import OverflowMonitor
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.files import SlotFiles
from baftd.daemon.slots.nonfinite import (
    Findings,
    NanSpread,
    Region,
    SampleScreen,
    StreamScanner,
    find_bad_statistics,
    float_regions,
    sample_regions,
    scan,
    statistics_regions,
    suspect_regions,
)
from baftd.errors import BaftError, Degraded
from baftd.memory.slot_file import SlotFile
from baftd.storage.base.interface import DurableCheckpoint, HasherFactory, plain_hasher

__all__ = ["DivergenceMonitor"]

SETTLE_TIMEOUT = 5.0
"""Seconds that a non-finite snapshot waits for earlier steps to commit, and again for the durable write to start."""

_MAY_BECOME_INFINITE = re.compile(r"mask|exp_avg_sq|moment2|adam_v", re.IGNORECASE)
"""A mask can gain infinities, and Adam's second moment can overflow without harming the parameters."""


@dataclass
class _Baseline:
    """The expected contents of one rank's shards, for one attempt and layout."""

    key: tuple[FencingToken, bytes]
    regions: list[Region]
    samples: list[Region]
    clean_step: int
    """The newest step known to be finite from a full scan."""
    spread: NanSpread | None
    """None if an operator has chosen to resume from a marked step."""
    statistics: list[Region]
    """The normalization statistics, other than those that were already NaN in the baseline."""
    expected: set[tuple[str, str]] = field(default_factory=set)
    scans: list[asyncio.Task[None]] = field(default_factory=list)
    """Full scans that are still adding to `expected`."""
    evidence: list[Region] = field(default_factory=list)
    """A non-finite element, which is read to tell cheaply that a divergence persists."""

    def __post_init__(self) -> None:
        self._screen = SampleScreen(self.samples)

    def sample(self, slot: SlotFile) -> list[Region]:
        """Return the elements among a slot's samples that show a divergence."""
        if not self.expected and self._screen.is_finite(slot):
            return []
        findings = scan(slot, self.samples)
        return self.unexpected(findings) or (self.spread.find(slot, findings) if self.spread else [])

    def unexpected(self, findings: Findings) -> list[Region]:
        return [
            region
            for (tensor, kind), region in findings.items()
            if (tensor, kind) not in self.expected and not (kind == "inf" and _MAY_BECOME_INFINITE.search(tensor))
        ]


class DivergenceMonitor:
    """Checks the shards of one job on this node. Use only on the event loop."""

    def __init__(
        self,
        context: DaemonContext,
        machine: NodeStateMachine,
        files: SlotFiles,
        apply: Callable[[Effects[NodeCommand]], None],
        annotate: Callable[[EpochMetadata], Awaitable[None]],
        wait_until: Callable[[Callable[[], bool], float], Awaitable[None]],
        request_durable: Callable[[FencingToken, int], Awaitable[None]],
        is_durable: Callable[[CheckpointId], bool] = lambda _: False,
    ) -> None:
        """Create the monitor. The callbacks are methods of `LocalJob`, and of its `DurableWriter`."""
        self._request_durable = request_durable
        self._wait_until = wait_until
        self._context = context
        self._machine = machine
        self._files = files
        self._apply = apply
        self._annotate = annotate
        self._log = context.log.bind(job=machine.job)
        self._baselines: dict[int, _Baseline] = {}
        self._transition = asyncio.Lock()
        self.overflows = OverflowMonitor(context, machine, apply, annotate, is_durable)

    @property
    def problem(self) -> str:
        """Describe an ongoing divergence for `baftd status` and the trainer's log; empty if there is none."""
        head = self._machine.history.head
        mark = next((mark for mark in head.divergences if mark.is_ongoing_failure), None) if head else None
        if mark is None:
            return ""
        finite = mark.last_finite
        target = f"step {finite.step}" if finite is not None else "the newest finite checkpoint, if there is one"
        return (
            f"training has diverged: {mark}. A restart resumes from {target}. The cause can be in any step since "
            "then. `baftd run --unattended` restarts the job by itself. If it diverges again, select an earlier step "
            f"with `baftd restore --job {self._machine.job} --step N` or use a new job name. If these values are "
            "intended, restart the daemon with divergence_check = false."
        )

    @property
    def warning(self) -> str:
        """Describe normalization statistics that are NaN in a job that is not unattended; empty if there are none."""
        view = self._machine.last_view
        if view is None or (note := view.bad_statistics) is None:
            return ""
        message = f"{note}, so the model's predictions will not be finite."
        if note.last_finite is None:
            return message
        step = note.last_finite.step
        return (
            f"{message} Checkpoints continue, and the last clean one is kept. To go back to it, use "
            f"`baftd restore --job {self._machine.job} --step {step}`."
        )

    def checkpoints_to_keep(self, found: Sequence[DurableCheckpoint]) -> list[CheckpointId]:
        """Return the durable checkpoints to go back to if newer ones, which are not marked, are bad."""
        history, view = self._machine.history, self._machine.last_view
        doubtful_steps = [self.overflows.first_unproven_step, self.overflows.first_unchecked_step]
        if view is not None and view.bad_statistics is not None:
            doubtful_steps.append(view.bad_statistics.start)
        complete = sorted(stored.checkpoint for stored in found if stored.state == "complete")
        good = [checkpoint for checkpoint in complete if history.valid(checkpoint) and not self._mark(checkpoint)]
        kept: list[CheckpointId] = []
        for step in doubtful_steps:
            kept += [checkpoint for checkpoint in good if checkpoint.step < step][-1:]
        return kept

    def passes(self, slot: int, shard: ShardMetadata) -> bool:
        """Sample a sealed slot. Return False if it must go through `screen` before it is reported."""
        if shard.token != self._machine.token:
            return True
        if not self.overflows.is_marked_correctly(shard.rank):
            return False
        mark = self._open_mark(shard)
        if not self._context.settings.divergence_check:
            return mark is None
        if mark is not None and mark.rank != shard.rank:
            return True
        baseline, file = self._baseline(slot, shard), self._files.get(shard.rank, slot)
        if mark is not None:
            return bool(scan(file, baseline.evidence))
        if self._transition.locked() or self._sample(baseline, file):
            return False
        return self._missing_note(shard, baseline, file) is None

    async def screen(self, slot: int, shard: ShardMetadata) -> None:
        """Open or close a divergence if the sealed slot calls for it.

        Raises `BaftError` or `OSError` if that failed; the shard must not be reported then.
        """
        if shard.token == self._machine.token:
            await self.overflows.mark(shard.rank)
        if self.passes(slot, shard):
            return
        async with self._transition:
            mark = self._open_mark(shard)
            if shard.token != self._machine.token:
                return
            if not self._context.settings.divergence_check:
                if mark is not None:
                    await self._publish(shard, replace(mark, stop=shard.step))
                return
            if mark is not None and mark.rank != shard.rank:
                return
            baseline, file = self._baseline(slot, shard), self._files.get(shard.rank, slot)
            await asyncio.gather(*map(asyncio.shield, baseline.scans))
            found = self._sample(baseline, file)
            if mark is not None and not found:
                findings = await self._context.workers.urgent(self._scan, shard.rank, slot, baseline.regions)
                found = baseline.unexpected(findings)
            baseline.evidence = found[:1]
            if found and mark is None:
                await self._publish(shard, await self._new_mark(shard, found[0].tensor))
            elif mark is not None and not found:
                baseline.clean_step = shard.step
                await self._publish(shard, replace(mark, stop=shard.step))
            elif not found and (note := self._missing_note(shard, baseline, file)) is not None:
                if note.statistics:
                    note = replace(note, last_finite=await self._secure_last_finite(shard))
                await self._publish(shard, note)

    @property
    def _is_unattended(self) -> bool:
        return self._context.incidents.is_unattended(self._machine.job, self._machine.history.epoch)

    def _sample(self, baseline: _Baseline, file: SlotFile) -> list[Region]:
        """Return elements that show a divergence."""
        return baseline.sample(file) or (find_bad_statistics(file, baseline.statistics) if self._is_unattended else [])

    def _missing_note(self, shard: ShardMetadata, baseline: _Baseline, file: SlotFile) -> Divergence | None:
        """Return the note to add if the shard's statistics have turned NaN or have recovered."""
        view = self._machine.last_view
        note = None if view is None else view.bad_statistics
        if note is None and self._is_unattended:
            return None
        if note is not None and (note.rank % shard.world != shard.rank or note.start >= shard.step):
            return None
        found = find_bad_statistics(file, baseline.statistics)
        if bool(found) == (note is not None):
            return None
        return Divergence.of_statistics(shard.step, shard.rank, found[0].tensor if found else "")

    @contextlib.asynccontextmanager
    async def scanning(self, slot: int, shard: ShardMetadata) -> AsyncIterator[HasherFactory]:
        """Scan a whole shard that the body writes to the durable tier, and mark it if it has diverged.

        The body digests chunks with the yielded hashers. Those not found finite are read when it has finished.
        """
        enabled = self._context.settings.divergence_check and shard.token == self._machine.token
        baseline = self._baseline(slot, shard) if enabled and not self._mark(shard.checkpoint) else None
        if baseline is None or baseline.samples == baseline.regions:
            yield plain_hasher
            return
        scanner = StreamScanner(baseline.regions)
        yield scanner.hasher
        findings: Findings = {}
        if remaining := scanner.remaining():
            workers = self._context.workers
            with workers.create_work("scan", shard.image_length) as work:  # Digests need the urgent threads.
                work.expedite()
                findings = await workers.background(self._scan, shard.rank, slot, remaining, throttle=work)
        await asyncio.gather(*map(asyncio.shield, baseline.scans))
        found = baseline.unexpected(findings)
        if not found:
            baseline.clean_step = max(baseline.clean_step, shard.step)
        elif not self._mark(shard.checkpoint):
            # Sampling missed it, so no step since the last full scan can be trusted.
            baseline.evidence = found[:1]
            start = min(shard.step, baseline.clean_step + 1)
            await self._publish(shard, Divergence(start, None, shard.rank, found[0].tensor))

    # ------------------------------------------------------------------ marks

    def _mark(self, checkpoint: CheckpointId) -> Divergence | None:
        return self._machine.history.divergence(checkpoint)

    def _open_mark(self, shard: ShardMetadata) -> Divergence | None:
        """Return an ongoing mark about the shard's tensors, preferring one that its rank must close."""
        epoch = self._machine.history.find(shard.token.epoch)
        ongoing = [mark for mark in epoch.divergences if mark.is_ongoing_failure] if epoch else []
        marks = [mark for mark in ongoing if mark.covers(shard.step) and not mark.is_about_overflows]
        return min(marks, key=lambda mark: mark.rank != shard.rank, default=None)

    async def _publish(self, shard: ShardMetadata, mark: Divergence) -> None:
        epoch = self._machine.history.find(shard.token.epoch)
        assert epoch is not None
        await self._annotate(replace(epoch, divergences=(mark,)))
        if mark.stop is None:
            self._log.warning("diverged", step=mark.start, rank=mark.rank, tensor=mark.tensor)
        elif mark.statistics:
            self._log.warning("bad_statistics", step=mark.start, rank=mark.rank, why=self.warning)
        else:
            self._log.info("divergence_ended", step=mark.stop, rank=mark.rank)

    async def _new_mark(self, shard: ShardMetadata, tensor: str) -> Divergence:
        """Return the mark for a shard. It begins earlier if `baftd run` was late to say that it is unattended."""
        head, view = self._machine.history.head, self._machine.last_view
        note = None if view is None else view.bad_statistics
        if self._is_unattended and note is not None and head is not None and note in head.divergences:
            return Divergence(note.start, None, shard.rank, tensor, note.last_finite)
        return Divergence(shard.step, None, shard.rank, tensor, await self._secure_last_finite(shard))

    def _last_finite(self) -> CheckpointId | None:
        view = self._machine.last_view
        return None if view is None else view.last_finite

    async def _secure_last_finite(self, shard: ShardMetadata) -> CheckpointId | None:
        """Let earlier steps commit, then start the durable write of the newest.

        Only the newest commit can be made durable, so this cannot wait until `shard` is reported.
        """
        machine = self._machine

        def settled() -> bool:
            committed = machine.last_view.committed if machine.last_view is not None else None
            newest = committed.step if committed is not None else -1
            return not any(newest < step < shard.step for step in machine.tables[shard.rank].live_steps(shard.token))

        def persisting() -> bool:
            view = machine.last_view
            return view is None or not view.persist or finite in view.persisting

        await self._wait_until(settled, SETTLE_TIMEOUT)
        finite = self._last_finite()
        if finite is not None and self._context.tier is not None:
            await self._request_durable(shard.token, finite.step)
            await self._wait_until(persisting, SETTLE_TIMEOUT)
        return self._last_finite()

    # ------------------------------------------------------------------ baselines

    def _regions(self, slot: int, shard: ShardMetadata) -> list[Region]:
        layout = self._files.layout_of(shard.rank, slot, shard.tree_digest)
        statistics = set(statistics_regions(layout))
        return [region for region in float_regions(layout) if region not in statistics]

    def _statistics(self, slot: int, shard: ShardMetadata, references: list[tuple[int, ShardMetadata]]) -> list[Region]:
        """Return the shard's statistics, without placeholders. After a note about them, a NaN is no placeholder."""

        def regions_of(index: int, held: ShardMetadata) -> list[Region]:
            return statistics_regions(self._files.layout_of(held.rank, index, held.tree_digest))

        view = self._machine.last_view
        placeholders: set[str] = set()
        if view is None or view.bad_statistics is None:
            for index, held in references or [(slot, shard)]:
                found = find_bad_statistics(self._files.get(held.rank, index), regions_of(index, held))
                placeholders.update(element.tensor for element in found)
        return [region for region in regions_of(slot, shard) if region.tensor not in placeholders]

    def _baseline(self, slot: int, shard: ShardMetadata) -> _Baseline:
        """Return the rank's baseline. Build it from the last finite checkpoint, and from `shard` for new tensors."""
        key = (shard.token, shard.tree_digest)
        previous = self._baselines.get(shard.rank)
        if previous is not None and previous.key == key:
            return previous
        regions = self._regions(slot, shard)
        references = self._references(shard)
        samples, head = sample_regions(regions), self._machine.history.head
        is_chosen = head is not None and head.parent is not None and self._mark(head.parent) is not None
        spread = None if is_chosen else NanSpread(self._files.layout_of(shard.rank, slot, shard.tree_digest), samples)
        clean_step = references[0][1].step if references else shard.step
        baseline = _Baseline(key, regions, samples, clean_step, spread, self._statistics(slot, shard, references))
        names = {region.tensor for region in regions}
        mark = self._mark(shard.checkpoint)
        covered = {mark.tensor} if mark is not None else set()
        for index, reference in references:
            shared = [region for region in self._regions(index, reference) if region.tensor in names]
            covered.update(region.tensor for region in shared)
            if previous is not None and self._continues(previous, reference, shard):
                baseline.expected, baseline.scans = previous.expected, previous.scans
                baseline.expected.update(scan(self._files.get(shard.rank, index), baseline.samples))
            else:
                self._learn(baseline, index, reference, shared)
        self._learn(baseline, slot, shard, [region for region in regions if region.tensor not in covered])
        self._baselines[shard.rank] = baseline
        return baseline

    def _continues(self, previous: _Baseline, reference: ShardMetadata, shard: ShardMetadata) -> bool:
        """Return whether `shard` follows `reference` unchanged in layout, and `previous` has held up until then."""
        epoch = self._machine.history.find(reference.token.epoch)
        same = (reference.rank, reference.world, reference.tree_digest) == (shard.rank, shard.world, shard.tree_digest)
        covers = previous.key == (reference.token, reference.tree_digest)
        return same and covers and epoch is not None and not epoch.divergences

    def _references(self, shard: ShardMetadata) -> list[tuple[int, ShardMetadata]]:
        """Return (slot, shard) of the rank's last accepted snapshot, or of all resumed shards after a reshard."""
        head = self._machine.history.head
        assert head is not None
        earlier: list[tuple[int, ShardMetadata]] = []
        resumed: list[tuple[int, ShardMetadata]] = []
        for table in self._machine.tables.values():
            for slot in table.verified_slots():
                held = slot.shard
                assert held is not None
                if held.checkpoint == head.parent:
                    resumed.append((slot.index, held))
                    comparable = held.tree_digest == shard.tree_digest
                else:
                    comparable = held.token == shard.token and not head.divergence(held.step)
                if comparable and held.rank == shard.rank and held.step < shard.step:
                    earlier.append((slot.index, held))
        return [max(earlier, key=lambda pair: pair[1].step)] if earlier else resumed

    def _learn(self, baseline: _Baseline, slot: int, shard: ShardMetadata, regions: list[Region]) -> None:
        """Add the non-finite values of `regions` to the baseline: from a sample now, from the rest in a thread."""

        async def scan_all() -> None:
            pinned = self._machine.send(shard.rank, shard.checkpoint)
            try:
                baseline.expected.update(await self._context.workers.urgent(self._scan, shard.rank, slot, regions))
            except (BaftError, OSError) as error:
                self._log.warning("baseline_not_scanned", rank=shard.rank, step=shard.step, why=str(error))
            finally:
                if pinned is not None:
                    self._apply(self._machine.sent(shard.rank, pinned.index, pinned.generation))

        samples = sample_regions(regions)
        baseline.expected.update(scan(self._files.get(shard.rank, slot), samples))
        if samples != regions:
            baseline.scans.append(self._context.tasks.start(scan_all(), f"divergence baseline of {self._machine.job}"))

    def _scan(self, rank: int, slot: int, regions: list[Region]) -> Findings:
        """Scan in a worker thread. Raises `Degraded` when the daemon stops."""

        def pace(nbytes: int) -> None:
            if self._context.workers.cancel.is_set():
                raise Degraded("the scan for non-finite values was canceled because the daemon is stopping.")

        file = self._files.get(rank, slot)
        return scan(file, suspect_regions(file, regions, pace, self._context.workers.threads), pace)
