"""The part of a shard that is in accelerator memory: starting its copy, and checking the copy once it has arrived.

An audit copies the state into the slot at the step boundary, hashes this reference and overwrites it. The snapshot's
own copy must then have the same digests. An automatic audit defers that copy to the staging barrier, to catch a write
at any time before it, so training waits for two transfers. With `audit=N`, the step boundary waits for the first hash,
so that the audited copy runs as usual.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial

import numpy as np

from baft_client._parallel import map_parallel, split_range
from baft_client.device.copier import StreamCopier
from baft_client.device.copy import StreamCopy
from baft_client.device.interface import CopyOptions, Piece, SlotMemory
from baft_client.device.streams import Marker, poll_until
from baft_client.engine.base import CopyEngine
from baft_client.snapshot._pinner import SlotPinner
from baft_client.snapshot.frozen import FrozenTensors
from baft_client.snapshot.records import Snapshot, Torn
from baft_client.source import Source
from baftd.checkpoint.serialization.header import ShardLayout
from baftd.checkpoint.serialization.shard import DIGEST_BYTES, PAGE
from baftd.errors import Degraded
from baftd.memory.slot_file import SlotFile

__all__ = ["DeviceShard", "is_large"]

SMALL_BYTES = 256 << 20
"""Bytes of device tensors up to which training waits for pinning and for an audit's result."""
SMALL_PIN_WAIT = 2.0
"""Seconds after which it stops waiting for pinning even then, since another process can hold the driver's locks."""
_STALE_DETAIL = "a frozen tensor changed, but was not transferred; the next snapshot copies it"


def is_large(sources: Sequence[Source]) -> bool:
    """Return whether pinning or hashing the device tensors takes too long for training to wait."""
    return sum(source.entry.nbytes for source in sources if source.device) > SMALL_BYTES


class DeviceShard:
    """The device tensors of one registered layout."""

    def __init__(
        self,
        copier: StreamCopier,
        layout: ShardLayout,
        sources: Sequence[Source],
        files: Mapping[int, SlotFile],
        engine: CopyEngine,
        staging_bytes: int,
        *,
        skip_frozen: bool,
    ) -> None:
        """Bind the copier to the layout. Nothing is pinned yet."""
        self._skip_frozen = skip_frozen
        self._placements = layout.by_index
        on_device = [i for i, source in enumerate(sources) if source.device and source.entry.nbytes]
        self._stable = [i for i in on_device if sources[i].entry.kind == "stable"]
        self._volatile = [i for i in on_device if sources[i].entry.kind == "volatile"]
        self.nbytes = sum(sources[i].entry.nbytes for i in on_device)
        self.latest: StreamCopy | None = None
        """The copy that was started last."""
        self._slots = {slot: SlotMemory(file.address, file.capacity) for slot, file in files.items()}
        self._engine = engine
        self.latest_skipped = 0
        """Bytes that it does not transfer."""
        self._frozen = FrozenTensors(sources, self._stable)
        offsets = [placement.offset for placement in self._placements]
        self.copier = copier.bind(sources, offsets, staging_bytes)
        self.is_large = is_large(sources)
        self._pin_wait = 0.0 if self.is_large else SMALL_PIN_WAIT
        self.pinner: SlotPinner | None = None
        """None if the caller copies. `claim` then pins."""
        if self.copier is not None and on_device:
            self.pinner = SlotPinner(self.copier.memory, files)

    def is_ready(self, slot: int, generation: int) -> bool:
        """Return whether a granted slot can be claimed without waiting for the pinner. Raises `Degraded`."""
        if self.pinner is None or poll_until(partial(self.pinner.is_ready, slot, generation), self._pin_wait):
            return True
        self._pin_wait = 0.0
        return False

    def claim(self, slot: int, generation: int, *, intact: bool) -> None:
        """Wait until a granted slot is pinned. Unless it is `intact`, its contents may have been replaced."""
        if not intact:
            self._frozen.forget(slot)
        if self.pinner is not None:
            self.pinner.wait(slot, generation)
        elif self.copier is not None:
            self.copier.pin(self._slots[slot], replaced=not intact)

    def start(self, snapshot: Snapshot, options: CopyOptions, timeout: float) -> None:
        """Start the copy. `snapshot.device` is set as soon as anything may have been enqueued, even if this raises.

        An audit first takes a reference copy, for which it waits up to `timeout` seconds.
        """
        if self._skip_frozen:
            plan = snapshot.skip_plan = self._frozen.plan(snapshot.slot, snapshot.sources, skip=not options.audited)
            options = options._replace(skipped=plan.skipped, refreshed=plan.refreshed)
            self.latest_skipped = plan.nbytes
            snapshot.bytes_unchanged += plan.nbytes
        if options.audited:
            reference = snapshot.device_reference = self._take_reference(snapshot, timeout)
            options = options._replace(is_writable=reference.done)
        try:
            self._start(snapshot, options)
        except BaseException:
            poll_until(options.is_writable, timeout)  # there may be no copy that holds the slot until then
            raise

    def _start(self, snapshot: Snapshot, options: CopyOptions) -> StreamCopy:
        assert self.copier is not None
        copy = snapshot.device = self.latest = self.copier.prepare(
            snapshot.sources, self._slots[snapshot.slot], options
        )
        copy.start()
        return copy

    def find_standby_obstacle(self) -> str:
        """Return why these tensors cannot have standby snapshots, or an empty string."""
        assert self.copier is not None
        return self.copier.find_standby_obstacle()

    def stage(self, snapshot: Snapshot) -> Marker | None:
        """Enqueue the boundary of a standby snapshot, which does not write to the slot. Return None if impossible."""
        assert self.copier is not None
        if self.find_standby_obstacle():  # claiming the slot may just have failed to pin it
            return None
        return self.copier.stage(snapshot.sources, self._slots[snapshot.slot])

    def wait_for_boundary(self, boundary: Marker, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the device to reach the newest result of `stage`."""
        assert self.copier is not None
        return self.copier.standby is not None and self.copier.standby.wait(boundary, timeout)

    def promote(self, snapshot: Snapshot, boundary: Marker) -> StreamCopy:
        """Replace `start` for a standby snapshot whose boundary has been reached. Nothing is enqueued yet."""
        assert self.copier is not None
        self._frozen.forget(snapshot.slot)
        copy = snapshot.device = self.copier.promote(snapshot.sources, self._slots[snapshot.slot], boundary)
        self.latest, self.latest_skipped = copy, 0
        return copy

    def _take_reference(self, snapshot: Snapshot, timeout: float) -> Future[list[bytes]]:
        """Copy the state into the slot, and hash it. If the real copy is deferred, training continues meanwhile."""
        began = time.monotonic()
        copy = self._start(snapshot, CopyOptions())
        copy.fence(timeout)
        if not poll_until(lambda: copy.poll() and copy.is_idle(), timeout):
            raise Degraded(f"the device did not finish the audit's reference copy within {timeout:.3g} s.")
        reference: Future[list[bytes]] = Future()

        def digest_and_overwrite(piece: Piece) -> bytes:
            found = self._digest_piece(snapshot.slot, piece)
            _overwrite(self._address(snapshot.slot, piece), piece.stop - piece.start, sparse=snapshot.deferred)
            return found

        def run() -> None:
            try:
                found = _map_pieces(digest_and_overwrite, self._whole(self._stable))
            except Exception as error:  # noqa: BLE001 - raised by `check`
                reference.set_exception(error)
            else:
                snapshot.audit_seconds += 2 * (time.monotonic() - began)  # the comparison costs about as much again
                reference.set_result(found)

        if snapshot.deferred and self.is_large:
            threading.Thread(target=run, name="baft-audit", daemon=True).start()
        else:
            run()
        return reference

    def _whole(self, indices: Sequence[int]) -> list[Piece]:
        return [Piece(i, 0, self._placements[i].nbytes) for i in indices]

    def _address(self, slot: int, piece: Piece) -> int:
        return self._slots[slot].address + self._placements[piece.source].offset + piece.start

    def _digest(self, slot: int, pieces: Sequence[Piece]) -> list[bytes]:
        return _map_pieces(partial(self._digest_piece, slot), pieces)

    def _digest_piece(self, slot: int, piece: Piece) -> bytes:
        return self._engine.digest(self._address(slot, piece), piece.stop - piece.start)

    @property
    def sampled(self) -> list[int]:
        """The sources that `fingerprints` covers, in its order."""
        tensors = self.copier.tensors if self.copier is not None else []
        return [index for each in tensors for index in each.stable]

    def fingerprints(self, snapshot: Snapshot) -> bytes:
        """Return the fingerprints of the samples from the step boundary, which must have arrived."""
        transfers = snapshot.device.transfers if snapshot.device is not None else ()
        return b"".join(transfer.tensors.fingerprints(transfer.sample) for transfer in transfers)

    def digest_volatile(self, snapshot: Snapshot) -> None:
        """Add the digests of the volatile tensors, which must have arrived, to the snapshot."""
        for piece in self._whole(self._volatile):
            found = self._digest_piece(snapshot.slot, piece)
            start = DIGEST_BYTES * self._placements[piece.source].first_chunk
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
        if snapshot.device_reference is not None:
            found = self._digest(snapshot.slot, self._whole(self._stable))
            for i, before, after in zip(self._stable, snapshot.device_reference.result(0), found, strict=True):
                if before != after:
                    detail = "the copy differs from the state at the step boundary"
                    return Torn("audit", self._placements[i].entry.name, detail, intact=snapshot.deferred)
        if plan is not None:
            stale = self._frozen.verify(plan, lambda piece: self._digest(snapshot.slot, [piece])[0])
            if stale is not None:
                return Torn("frozen", stale, _STALE_DETAIL)
        return None

    def close(self) -> None:
        """Unpin the slots and free the copier's buffers."""
        if self.pinner is not None:
            self.pinner.close()
        if self.copier is not None:
            self.copier.close()


def _map_pieces(digest: Callable[[Piece], bytes], pieces: Sequence[Piece]) -> list[bytes]:
    """Return the chunk digests of each piece, computed in several threads. Each must be of a different source."""
    parts = [Piece(i, start + at, start + at + n) for i, start, stop in pieces for at, n in split_range(stop - start)]
    found = {piece.source: bytearray() for piece in pieces}
    nbytes = sum(piece.stop - piece.start for piece in pieces)
    for part, digests in zip(parts, map_parallel(digest, parts, nbytes), strict=True):
        found[part.source] += digests
    return list(map(bytes, found.values()))


def _overwrite(address: int, nbytes: int, *, sparse: bool) -> None:
    """Destroy a part of the reference copy, so that the audit also notices bytes that never arrive.

    A deferred copy is split only between tensors and pages, so one changed byte in each page shows any missing part.
    """
    if sparse:
        data = np.frombuffer(memoryview((ctypes.c_char * nbytes).from_address(address)), np.uint8)
        data[:-1:PAGE] ^= 0xFF
        data[-1:] ^= 0xFF
    else:
        ctypes.memset(address, 0, nbytes)
