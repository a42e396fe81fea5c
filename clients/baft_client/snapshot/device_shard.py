"""The part of a shard that is in accelerator memory: starting its copy, and checking the copy once it has arrived."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Mapping, Sequence
from functools import partial

from baft_client.device.blocking import BlockingLayoutCopier, DeviceCopier
from baft_client.device.copier import StreamCopier, StreamLayoutCopier
from baft_client.device.interface import CopyOptions, DeviceCopy, LayoutCopier, Piece, SlotMemory
from baft_client.device.streams import Marker, poll_until
from baft_client.engine.base import CopyEngine
from baft_client.snapshot.frozen import FrozenTensors
from baft_client.snapshot.records import Snapshot, Torn
from baft_client.source import Source
from baftd.checkpoint.serialization.header import ShardLayout
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.errors import Degraded

__all__ = ["DeviceShard"]

_STALE_DETAIL = "a frozen tensor changed, but was not transferred; the next snapshot copies it"


class DeviceShard:
    """The device tensors of one registered layout."""

    def __init__(
        self,
        copier: StreamCopier | DeviceCopier,
        layout: ShardLayout,
        sources: Sequence[Source],
        slots: Mapping[int, SlotMemory],
        engine: CopyEngine,
        staging_bytes: int,
        *,
        skip_frozen: bool,
    ) -> None:
        """Bind the copier to the layout. A slot is pinned when it is first claimed."""
        self._skip_frozen = skip_frozen
        self._placements = layout.by_index
        on_device = [i for i, source in enumerate(sources) if source.device and source.entry.nbytes]
        self._stable = [i for i in on_device if sources[i].entry.kind == "stable"]
        self._volatile = [i for i in on_device if sources[i].entry.kind == "volatile"]
        self.nbytes = sum(sources[i].entry.nbytes for i in on_device)
        self.latest: DeviceCopy | None = None
        """The copy that was started last."""
        self._slots = slots
        self._engine = engine
        self.latest_skipped = 0
        """Bytes that it does not transfer."""
        self._frozen = FrozenTensors(sources, self._stable)
        offsets = [placement.offset for placement in self._placements]
        self.copier: LayoutCopier | None = (
            copier.bind(sources, offsets, staging_bytes)
            if isinstance(copier, StreamCopier)
            else BlockingLayoutCopier(copier, offsets)
        )

    def claim(self, slot: int, *, intact: bool) -> None:
        """Pin a granted slot. Unless it is `intact`, its contents and its pages may have been replaced."""
        if not intact:
            self._frozen.forget(slot)
        if self.copier is not None:
            self.copier.pin(self._slots[slot], replaced=not intact)

    def start(self, snapshot: Snapshot, options: CopyOptions, timeout: float) -> None:
        """Start the copy. `snapshot.device` is set as soon as anything may have been enqueued, even if this raises.

        An audit first takes a reference copy, for which it waits up to `timeout` seconds.
        """
        assert self.copier is not None
        if self._skip_frozen and self.copier.can_skip:
            plan = snapshot.skip_plan = self._frozen.plan(snapshot.slot, snapshot.sources, skip=not options.audited)
            options = options._replace(skipped=plan.skipped, refreshed=plan.refreshed)
            self.latest_skipped = plan.nbytes
            snapshot.bytes_unchanged += plan.nbytes
        if options.audited:
            began = time.monotonic()
            self._take_reference(snapshot, timeout)
            snapshot.audit_seconds += 2 * (time.monotonic() - began)  # the comparison costs about as much again
        self._start(snapshot, options)

    def _start(self, snapshot: Snapshot, options: CopyOptions) -> DeviceCopy:
        assert self.copier is not None
        copy = snapshot.device = self.latest = self.copier.prepare(
            snapshot.sources, self._slots[snapshot.slot], options
        )
        copy.start()
        return copy

    def find_standby_obstacle(self) -> str:
        """Return why these tensors cannot have standby snapshots, or an empty string."""
        if not isinstance(self.copier, StreamLayoutCopier):
            return "the device copier has no streams"
        return self.copier.find_standby_obstacle()

    def stage(self, snapshot: Snapshot) -> Marker | None:
        """Enqueue the boundary of a standby snapshot, which does not write to the slot. Return None if impossible."""
        assert isinstance(self.copier, StreamLayoutCopier)
        if self.find_standby_obstacle():  # claiming the slot may just have failed to pin it
            return None
        return self.copier.stage(snapshot.sources, self._slots[snapshot.slot])

    def wait_for_boundary(self, boundary: Marker, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the device to reach the newest result of `stage`."""
        assert isinstance(self.copier, StreamLayoutCopier)
        return self.copier.standby is not None and self.copier.standby.wait(boundary, timeout)

    def promote(self, snapshot: Snapshot, boundary: Marker) -> DeviceCopy:
        """Replace `start` for a standby snapshot whose boundary has been reached. Nothing is enqueued yet."""
        assert isinstance(self.copier, StreamLayoutCopier)
        self._frozen.forget(snapshot.slot)
        copy = snapshot.device = self.copier.promote(snapshot.sources, self._slots[snapshot.slot], boundary)
        self.latest, self.latest_skipped = copy, 0
        return copy

    def _take_reference(self, snapshot: Snapshot, timeout: float) -> None:
        copy = self._start(snapshot, CopyOptions())
        copy.fence(timeout)
        if not poll_until(lambda: copy.poll() and copy.is_idle(), timeout):
            raise Degraded(f"the device did not finish the audit's reference copy within {timeout:.3g} s.")
        snapshot.device_reference = [self._digest(snapshot, i) for i in self._stable]
        for i in self._stable:  # so that the audit also notices bytes that never arrive
            placement = self._placements[i]
            ctypes.memset(self._slots[snapshot.slot].address + placement.offset, 0, placement.nbytes)

    def _digest(self, snapshot: Snapshot, index: int) -> bytes:
        return self._digest_piece(snapshot.slot, Piece(index, 0, self._placements[index].nbytes))

    def _digest_piece(self, slot: int, piece: Piece) -> bytes:
        address = self._slots[slot].address + self._placements[piece.source].offset
        return self._engine.digest(address + piece.start, piece.stop - piece.start)

    def digest_volatile(self, snapshot: Snapshot) -> None:
        """Add the digests of the volatile tensors, which must have arrived, to the snapshot."""
        for i in self._volatile:
            found, start = self._digest(snapshot, i), DIGEST_BYTES * self._placements[i].first_chunk
            snapshot.digests[start : start + len(found)] = found

    def check(self, snapshot: Snapshot, *, sample: bool) -> Torn | None:
        """Compare the complete copy with the samples, an audit's reference, and earlier copies of frozen tensors."""
        assert snapshot.device is not None
        plan = snapshot.skip_plan
        if sample and (name := snapshot.device.find_changed()) is not None:
            if plan is not None and self._frozen.is_skipped(plan, name):
                self._frozen.distrust(name)
                return Torn("frozen", name, _STALE_DETAIL)
            return Torn("canary", name, "a sampled element changed on the device", in_copy=True)
        for i, reference in zip(self._stable, snapshot.device_reference, strict=False):
            if self._digest(snapshot, i) != reference:
                detail = "the copy differs from the state at the step boundary"
                return Torn("audit", self._placements[i].entry.name, detail, intact=snapshot.deferred)
        if plan is not None:
            stale = self._frozen.verify(plan, partial(self._digest_piece, snapshot.slot))
            if stale is not None:
                return Torn("frozen", stale, _STALE_DETAIL)
        return None

    def close(self) -> None:
        """Unpin the slots and free the copier's buffers."""
        if self.copier is not None:
            self.copier.close()
