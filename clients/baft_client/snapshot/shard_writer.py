"""Writing a snapshot into a slot. Nothing here communicates with the daemon.

A `ShardWriter` serves one registered layout. `begin` runs at the step boundary and returns once the copy of the stable
tensors is armed. `seal` runs at the staging barrier, just before the state changes. A snapshot with device tensors is
only checked there (`check`), and sealed when they have arrived (`seal_arrived`).
"""

from __future__ import annotations

import contextlib
import time
from array import array
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from baft_client.device.copier import StreamCopier
from baft_client.engine.base import CopyEngine, Segment, first_difference
from baft_client.snapshot.audit import digest_segments, find_difference
from baft_client.snapshot.device_shard import DeviceShard
from baft_client.snapshot.mapped_slot import MappedSlot
from baft_client.snapshot.records import Sealed, Snapshot, Torn
from baft_client.snapshot.unchanged import UnchangedChunks
from baft_client.source import Source, SourceTable
from baft_client.windows.step_timings import CopyStats
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.recovery.salvage import boundary_digest
from baftd.checkpoint.serialization.fingerprints import ON_DEVICE, Fingerprints, tensor_id
from baftd.checkpoint.serialization.header import ShardLayout
from baftd.checkpoint.serialization.shard import (
    CHUNK,
    DIGEST_BYTES,
    TensorEntry,
    digest,
    root_digest,
)
from baftd.errors import UsageError
from baftd.memory.header import NO_DIGEST, SlotHeader
from baftd.memory.slot_file import SlotFile

__all__ = ["ALL_MUTATION_CHECKS", "Sealed", "ShardWriter", "Snapshot", "Torn"]

ALL_MUTATION_CHECKS = frozenset({"updates", "identity", "canary"})
"""The mutation checks that run on every snapshot. Some snapshots are also audited (`baft_client.snapshot.audit`)."""


class ShardWriter:
    """Writes snapshots of one layout into its mapped slots."""

    def __init__(
        self,
        layout: ShardLayout,
        sources: Sequence[Source],
        engine: CopyEngine,
        slots: dict[int, SlotFile],
        *,
        device: StreamCopier | None = None,
        staging_bytes: int = 0,
        skip_frozen: bool = True,
        witnesses: frozenset[str] = ALL_MUTATION_CHECKS,
        caller_copies: bool = False,
        has_replicas: bool = False,
    ) -> None:
        """Map the slots and prepare the engine. With `caller_copies`, use `open_slot` instead of `begin`.

        With `has_replicas`, a full copy stores its samples, so that it is salvaged only from ranks that match them.

        Raises:
            UsageError: A source cannot be copied, or a slot is too small for the layout.
        """
        self.layout = layout
        self.entries: list[TensorEntry] = [source.entry for source in sources]
        self._engine = engine
        self._checks = witnesses
        self._files = slots
        self._slots: dict[int, MappedSlot] = {}
        for number, file in slots.items():
            if file.capacity < layout.capacity:
                raise UsageError(f"slot {file.path} has {file.capacity} bytes, the layout needs {layout.capacity}.")
            self._slots[number] = MappedSlot(file)
        placements = layout.by_index
        copied = [i for i, source in enumerate(sources) if source.entry.nbytes and not (source.device or caller_copies)]
        self._stable = [i for i in copied if sources[i].entry.kind == "stable"]
        self._volatile = [i for i in copied if sources[i].entry.kind == "volatile"]
        on_device = next((source for source in sources if source.entry.nbytes and source.device), None)
        self.has_device_tensors = on_device is not None
        self._all_stable = [i for i, source in enumerate(sources) if source.entry.kind == "stable"]
        if on_device is not None and device is None:
            name = on_device.entry.name
            raise UsageError(f"tensor {name!r} is in accelerator memory, but the session has no device copier.")
        self._has_table = all(sources[i].address for i in self._stable)  # see `Session.fetch`
        self._table = engine.prepare(self._segments_of(sources) if self._has_table else [])
        chunks = [placements[i].first_chunk + n for i in self._stable for n in range(placements[i].chunk_count)]
        self._stable_chunks = array("Q", chunks).tobytes()
        """The index in the shard of each of the engine's chunks."""
        self._addresses = [source.address for source in sources]
        self._segments: list[Segment] | None = None
        """The stable tensors at those addresses, once an audit has needed them."""
        self._unchanged = UnchangedChunks(engine, [placements[i].nbytes for i in self._stable])
        self._digests = engine.digests and on_device is None
        self._fixed_digests = bytes(layout.digest_table(0))
        self.device: DeviceShard | None = None
        if device is not None:
            self.device = DeviceShard(device, layout, sources, slots, engine, staging_bytes, skip_frozen=skip_frozen)
        self._sampled: tuple[bytes, bytes] | None = None
        """The `ids` and `itemsizes` of the samples that a full copy stores."""
        if has_replicas and not layout.plan and "canary" in witnesses:
            sampled = [sources[i] for i in (*self._stable, *(self.device.sampled if self.device else ()))]
            itemsizes = bytes(ON_DEVICE if one.device else min(255, max(1, one.itemsize)) for one in sampled)
            self._sampled = b"".join(tensor_id(one.entry) for one in sampled), itemsizes

    @property
    def nbytes(self) -> int:
        """Total size of the tensors in bytes."""
        return self.layout.aux_offset - self.layout.data_offset

    def owns(self, slot: int) -> bool:
        """Return whether the slot belongs to this layout."""
        return slot in self._slots

    def start_prefault(self, slot: int, generation: int) -> None:
        """Start populating the page tables of a slot that has just been granted. Any thread."""
        target = self._slots.get(slot)
        if target is None:
            return
        target.prefault(generation)
        if self.device is not None and self.device.pinner is not None:
            self.device.pinner.on_grant(slot, generation)

    def is_ready(self, slot: int, generation: int) -> bool:
        """Return False if a snapshot would have to wait until this granted slot is pinned. Raises `Degraded`."""
        return self.device is None or not self.owns(slot) or self.device.is_ready(slot, generation)

    def _claim(self, slot: int, generation: int) -> MappedSlot:
        """Mark a granted slot FILLING. Forget what is known about it if anything else has touched it."""
        target = self._slots[slot]
        intact = target.claim(generation)
        if not intact:
            self._unchanged.forget(slot)
        if self.device is not None:
            self.device.claim(slot, generation, intact=intact)
        return target

    def begin(
        self,
        slot: int,
        generation: int,
        token: FencingToken,
        *,
        step: int,
        updates: int,
        sources: Sequence[Source],
        small: bytes,
        recheck: Callable[[], Iterable[tuple[int, ...]]] | None,
        writer: tuple[int, int],
        now: float,
        pace: int | None = None,
        audit: bool = False,
        salvageable: bool = True,
    ) -> Snapshot:
        """Run `stage` and `start_copy`."""
        snapshot = self.stage(
            slot, generation, token, step=step, updates=updates, sources=sources, small=small, recheck=recheck,
            writer=writer, now=now,
        )  # fmt: skip
        self.start_copy(snapshot, pace=pace, audit=audit, salvageable=salvageable)
        return snapshot

    def stage(
        self,
        slot: int,
        generation: int,
        token: FencingToken,
        *,
        step: int,
        updates: int,
        sources: Sequence[Source],
        small: bytes,
        recheck: Callable[[], Iterable[tuple[int, ...]]] | None,
        writer: tuple[int, int],
        now: float,
    ) -> Snapshot:
        """Mark the slot FILLING, write everything but the stable tensors, and record the mutation checks' baseline.

        Device tensors are left to `DeviceShard.start`. After `invalidate`, the same grant can be staged again.

        Args:
            slot: A granted slot.
            generation: Generation of the grant.
            token: Fencing token of this attempt.
            step: The step to snapshot.
            updates: Number of optimizer updates so far.
            sources: The registered tensors with their current addresses.
            small: Encoded auxiliary state. It must fit the reserved space.
            recheck: See `Session.boundary`.
            writer: PID and start time of this process.
            now: Current time on the session's clock.
        """
        sources = SourceTable.of(sources)
        header = self._new_header(generation, token, step, updates, len(small), writer)
        # The control page must not report the previous copy as this snapshot's once the salvage mark is written.
        self._engine.cancel()
        target = self._claim(slot, generation)
        snapshot = Snapshot(
            step=step,
            updates=updates,
            slot=slot,
            generation=generation,
            header=header,
            digests=bytearray(self._fixed_digests),
            sources=sources,
            keep=sources.keep,
            identities=sources.identities,
            canary=self.sample(sources),
            recheck=recheck,
            began=now,
            salvageable=not self.has_device_tensors,
        )
        self._write_header_and_aux(target, header, snapshot.digests, small)
        for i in self._volatile:
            self._copy_volatile(snapshot, i, snapshot.sources[i])
        if self._sampled is not None and not self.has_device_tensors:
            self._store_samples(snapshot, b"")
        self._mark_boundary(target, snapshot)
        return snapshot

    def _store_samples(self, snapshot: Snapshot, from_device: bytes) -> None:
        assert self._sampled is not None
        attempt = snapshot.header.token.incarnation
        self._store(snapshot, Fingerprints(attempt, snapshot.step, *self._sampled, snapshot.canary + from_device))

    def _store(self, snapshot: Snapshot, fingerprints: Fingerprints) -> None:
        record, target = fingerprints.encode(), self._slots[snapshot.slot]
        target.memory[target.file.capacity - len(record) : target.file.capacity] = record

    def add_fingerprints(self, snapshot: Snapshot, read: Callable[[], Fingerprints] | None) -> None:
        """Store the fingerprints of a deduplicated snapshot: now, or when its device has reached the step boundary."""
        snapshot.fingerprints = read
        if not self.has_device_tensors:
            self._complete_fingerprints(snapshot)

    def _complete_fingerprints(self, snapshot: Snapshot) -> None:
        if snapshot.fingerprints is not None:
            self._store(snapshot, snapshot.fingerprints())

    def sample(self, sources: Sequence[Source]) -> bytes:
        """Point the engine at the stable tensors and return their canary. No copy may be in progress."""
        if not self._stable:
            return b""
        addresses = SourceTable.of(sources).addresses
        has_moved = addresses is not self._addresses and addresses != self._addresses
        if not self._has_table:
            self._table, self._has_table = self._engine.prepare(self._segments_of(sources)), True
        elif has_moved:
            self._table.update(np.array([addresses[i] for i in self._stable], dtype=np.uint64))
        if has_moved:
            self._segments = None
        self._addresses = addresses
        return self._engine.canary(self._table) if "canary" in self._checks else b""

    def _segments_of(self, sources: Sequence[Source]) -> list[Segment]:
        placements = self.layout.by_index
        return [
            Segment(sources[i].address, placements[i].offset, placements[i].nbytes, max(1, sources[i].itemsize))
            for i in self._stable
        ]

    def digest_stable(self) -> list[bytes]:
        """Hash every byte of the stable tensors that were sampled last."""
        return digest_segments(self._engine.digest, self._stable_segments())

    def _stable_segments(self) -> list[Segment]:
        if self._segments is None:
            addresses, placements = self._addresses, self.layout.by_index
            self._segments = [Segment(addresses[i], placements[i].offset, placements[i].nbytes) for i in self._stable]
        return self._segments

    def start_copy(
        self, snapshot: Snapshot, *, pace: int | None = None, audit: bool = False, salvageable: bool = True
    ) -> None:
        """Arm the engine for the stable tensors of the snapshot that was staged last. Any thread.

        Args:
            snapshot: The result of `stage`.
            pace: Copy rate outside windows in bytes per second, or 0 to copy only in windows. If None, copy
                continuously at full speed.
            audit: Hash all stable tensors now, for `seal` to compare. This reads the entire state.
            salvageable: See `CopyEngine.start`.
        """
        if audit:
            began = time.monotonic()
            snapshot.audited = self.digest_stable()
            snapshot.audit_seconds = time.monotonic() - began
        if not self._stable:
            return
        target = self._slots[snapshot.slot]
        expected = self._unchanged.begin(snapshot.slot)
        self._engine.close_window()  # in case the gate was left open
        self._engine.start(
            target.address, self.layout.capacity, self._table, expected=expected, canary=snapshot.canary,
            populate=not target.populated, salvageable=salvageable,
        )  # fmt: skip
        self._unchanged.record_start(snapshot.slot)
        if pace is None:
            self._engine.open()
        elif pace:
            self._engine.close_window(pace)

    def _new_header(
        self, generation: int, token: FencingToken, step: int, updates: int, aux_length: int, writer: tuple[int, int]
    ) -> SlotHeader:
        layout = self.layout
        return SlotHeader(
            state=SlotState.FILLING,
            generation=generation,
            token=token,
            job=layout.job,
            rank=layout.rank,
            world=layout.world,
            step=step,
            updates=updates,
            image_length=layout.total_length(aux_length),
            small_length=aux_length,
            tree_digest=layout.tree_digest,
            writer_pid=writer[0],
            writer_start=writer[1],
        )

    def open_slot(self, slot: int, generation: int) -> list[npt.NDArray[np.uint8]]:
        """Mark a slot FILLING and return a writable view of each tensor, for a caller that copies the data itself.

        The slot is never salvaged. It holds no snapshot until `seal_filled`.
        """
        target = self._claim(slot, generation)
        target.populate(generation)
        return [target.view[each.offset : each.offset + each.nbytes] for each in self.layout.by_index]

    def copy(self, source: int, target: npt.NDArray[np.uint8]) -> None:
        """Fill a view from `open_slot` with the bytes at the address `source`. Thread-safe."""
        self._engine.copy_digest(source, int(target.ctypes.data), target.nbytes)

    def seal_filled(
        self, slot: int, generation: int, token: FencingToken, *, step: int, small: bytes, writer: tuple[int, int]
    ) -> tuple[SlotHeader, bytes]:
        """Add the auxiliary state to a slot from `open_slot` and mark it SEALED. Return its header and digests."""
        target, digests = self._slots[slot], bytearray(self._fixed_digests)
        header = self._new_header(generation, token, step, step, len(small), writer)
        self._write_header_and_aux(target, header, digests, small)
        for placement in self.layout.placements:
            if placement.nbytes:
                found = self._engine.digest(target.address + placement.offset, placement.nbytes)
                start = DIGEST_BYTES * placement.first_chunk
                digests[start : start + len(found)] = found
        header = header.with_state(SlotState.SEALED, root_digest=root_digest(digests, header.image_length))
        target.file.write_header(header)
        return header, bytes(digests)

    def contents(self, slot: int, aux_length: int) -> tuple[dict[str, npt.NDArray[np.uint8]], bytes]:
        """Return a view of each tensor in a sealed slot, by its stored name, and the encoded auxiliary state."""
        view, layout = self._slots[slot].view, self.layout
        tensors = {each.stored_name: view[each.offset : each.offset + each.nbytes] for each in layout.by_index}
        return tensors, view[layout.aux_offset : layout.aux_offset + aux_length].tobytes()

    def replace_aux_state(self, snapshot: Snapshot, small: bytes, tensors: Sequence[Source] = ()) -> None:
        """Replace the auxiliary state of a snapshot that is not sealed yet. `small` must fit the reserved space.

        The volatile host tensors that have the entries of `tensors` are replaced too.
        """
        newer = {source.entry: source for source in tensors}
        with snapshot.header_lock:
            self.invalidate(snapshot)  # The daemon must not salvage a half-written slot.
            for i in self._volatile:
                if source := newer.get(snapshot.sources[i].entry):
                    self._copy_volatile(snapshot, i, source)
            self._rewrite_aux_state(snapshot, small)
            self._mark_boundary(self._slots[snapshot.slot], snapshot)

    def _rewrite_aux_state(self, snapshot: Snapshot, small: bytes) -> None:
        length = self.layout.total_length(len(small))
        snapshot.header = replace(snapshot.header, image_length=length, small_length=len(small))
        self._write_header_and_aux(self._slots[snapshot.slot], snapshot.header, snapshot.digests, small)
        snapshot.deferred_aux = None

    def _complete_aux_state(self, snapshot: Snapshot) -> None:
        if snapshot.deferred_aux is not None:
            snapshot.deferred_aux.complete()
            self._rewrite_aux_state(snapshot, snapshot.deferred_aux.encoded)

    def mark_arrived(self, snapshot: Snapshot) -> None:
        """Make the slot salvageable, now that the device has passed the step boundary. Requires `header_lock`."""
        assert self.device is not None
        self._complete_aux_state(snapshot)
        self.device.digest_volatile(snapshot)
        if self._sampled is not None:
            self._store_samples(snapshot, self.device.fingerprints(snapshot))
        snapshot.salvageable = True
        self._mark_boundary(self._slots[snapshot.slot], snapshot)

    def flush(self, deadline: float) -> bool:
        """Finish copying the tensors in host memory now. Return False if that takes over `deadline` seconds."""
        return not self._stable or self._engine.flush(deadline)

    def has_read_state(self, snapshot: Snapshot) -> bool:
        """Return whether the copy has read all stable tensors, so that no write can enter it. Never waits."""
        is_host_done = not self._stable or self._engine.progress() == self._table.total
        return is_host_done and (snapshot.device is None or snapshot.device.has_read_state())

    def _mark_boundary(self, target: MappedSlot, snapshot: Snapshot) -> None:
        """Write the slot header with a mark that all rank-local data is present.

        If the process dies before the seal, the daemon can then complete the slot from other ranks' replicas.
        """
        mark = boundary_digest(snapshot.digests, snapshot.header.image_length) if snapshot.salvageable else NO_DIGEST
        target.file.write_header(snapshot.header.with_state(SlotState.FILLING, root_digest=mark))

    def _write_header_and_aux(self, target: MappedSlot, header: SlotHeader, digests: bytearray, small: bytes) -> None:
        """Write the shard's header, padding and auxiliary state, and put their digests into `digests`."""
        layout, memory = self.layout, target.memory
        prefix = layout.render_prefix(
            header.token, step=header.step, updates=header.updates, aux_length=len(small), saved_at=int(time.time())
        )
        memory[: len(prefix)] = prefix
        memory[len(prefix) : layout.data_offset] = layout.header_tail
        memory[layout.aux_offset : layout.aux_offset + len(small)] = small
        if not target.clean:
            for pad in layout.pads:
                memory[pad.offset : pad.offset + pad.nbytes] = bytes(pad.nbytes)
            target.clean = True
        found = _chunk_digests(memory[: layout.data_offset])
        digests[: len(found)] = found
        digests[len(self._fixed_digests) :] = _chunk_digests(small)

    def _copy_volatile(self, snapshot: Snapshot, index: int, source: Source) -> None:
        target, placement = self._slots[snapshot.slot], self.layout.by_index[index]
        found = self._engine.copy_digest(source.address, target.address + placement.offset, placement.nbytes)
        start = DIGEST_BYTES * placement.first_chunk
        snapshot.digests[start : start + DIGEST_BYTES * placement.chunk_count] = found

    def seal(self, snapshot: Snapshot, *, updates: int | None, deadline: float) -> Sealed | Torn:
        """Finish the copy of a snapshot without device tensors, run the mutation checks and mark the slot SEALED.

        Args:
            snapshot: The snapshot in progress.
            updates: Current optimizer update count, or None if it is not tracked.
            deadline: Seconds allowed for the rest of the copy.

        Returns:
            `Sealed` on success. On `Torn`, the copy has been canceled and the slot stays FILLING.
        """
        return self.check(snapshot, updates=updates, deadline=deadline) or self._write_seal(snapshot)

    def check(self, snapshot: Snapshot, *, updates: int | None, deadline: float) -> Torn | None:
        """Do the part of `seal` that needs the state to be unchanged: copy the host tensors and run the checks."""
        problem = self._finish(snapshot, deadline) or self.find_mutation(snapshot, updates) or self._check_copy()
        if problem is not None:
            self._engine.cancel()
            self.invalidate(snapshot)
            if problem.check == "audit" or problem.in_copy:  # the slot may be damaged where it was not written
                self._unchanged.forget(snapshot.slot)
        elif self._stable:
            self._unchanged.record_copy(snapshot.slot)
            self._slots[snapshot.slot].populated = True
            snapshot.bytes_unchanged += self._engine.unchanged()
        return problem

    def seal_arrived(self, snapshot: Snapshot) -> Sealed | Torn:
        """Check the device tensors of a snapshot that has passed `check`, and mark the slot SEALED. Any thread."""
        assert self.device is not None
        self._complete_aux_state(snapshot)
        self._complete_fingerprints(snapshot)
        return self.device.check(snapshot, sample="canary" in self._checks) or self._write_seal(snapshot)

    def _write_seal(self, snapshot: Snapshot) -> Sealed:
        digests = b""
        root = NO_DIGEST
        if self._digests:
            if self._stable:
                self._engine.put_digests(snapshot.digests, self._stable_chunks, self._engine.chunk_digests())
            digests = bytes(snapshot.digests)
            root = root_digest(digests, snapshot.header.image_length)
        header = snapshot.header.with_state(SlotState.SEALED, root_digest=root)
        self._slots[snapshot.slot].file.write_header(header)
        return Sealed(digests)

    def _finish(self, snapshot: Snapshot, deadline: float) -> Torn | None:
        if not self._stable:
            return None
        began, total = time.monotonic_ns(), self._table.total
        left = total - self._engine.progress()
        finished = self._engine.flush(deadline)
        if left:
            snapshot.bytes_at_barrier += left
            snapshot.barrier_wait_ns += time.monotonic_ns() - began
        if finished:
            return None
        return Torn("late", "", f"{self._engine.progress()} of {total} bytes were copied after {deadline * 1e3:.3g} ms")

    @property
    def gate(self) -> CopyEngine | None:
        """The engine that windows must open, or None if it has nothing to copy."""
        return self._engine if self._stable else None

    def copied(self) -> CopyStats:
        """Return the copy statistics of the newest snapshot so far."""
        engine, found = self._engine, CopyStats()
        if self._stable:
            found = CopyStats(self._table.total, *engine.copied(), engine.spans(), engine.unchanged())
        if self.device is None or self.device.latest is None:
            return found
        inside, outside, at_fence = self.device.latest.enqueued()
        return CopyStats(
            found.total + self.device.nbytes - self.device.latest_skipped,
            found.in_windows + inside,
            found.outside + outside,
            found.at_fence + at_fence,
            found.spans,
            found.unchanged + self.device.latest_skipped,
        )

    def find_mutation(self, snapshot: Snapshot, updates: int | None) -> Torn | None:
        """Run the mutation checks. Unless the snapshot is audited, they do not need a finished copy."""
        if "updates" in self._checks and updates is not None and updates != snapshot.updates:
            detail = f"{updates} updates at the staging barrier, {snapshot.updates} at the step boundary"
            return Torn("updates", "", detail)
        if "identity" in self._checks and (torn := self._compare_identities(snapshot)) is not None:
            return torn
        if "canary" in self._checks and self._stable:
            after = self._engine.canary(self._table)
            if after != snapshot.canary:
                index = first_difference(snapshot.canary, after, self._table.count)
                return Torn("canary", self._stable_name(index), "a sampled element changed")
        if snapshot.is_compared and self._stable:
            slot = self._slots[snapshot.slot].address
            if found := find_difference(self._engine, self._stable_segments(), slot):
                return Torn("identity", self._stable_name(found[0]), f"byte {found[1]} differs from the copy")
        if not snapshot.audited:
            return None
        began = time.monotonic()
        torn = self._audit(snapshot)
        snapshot.audit_seconds += time.monotonic() - began
        return torn

    def _check_copy(self) -> Torn | None:
        """Report a write that the engine saw during its finished copy, although the source may show no trace of it."""
        if not self._stable or (index := self._engine.mutated()) < 0:
            return None
        return Torn("canary", self._stable_name(index), "it held other values while it was copied", in_copy=True)

    def _audit(self, snapshot: Snapshot) -> Torn | None:
        """Compare every byte of the snapshot.

        A write after the copy makes the source differ from the slot. A write before the copy is present in both, and is
        detected through the digests taken at the step boundary.
        """
        target = self._slots[snapshot.slot]
        found = find_difference(self._engine, self._stable_segments(), target.address)
        changed = self._first_changed_before_copy(snapshot)
        if found is not None:
            detail = f"byte {found[1]} differs from the copy"
            return Torn("audit", self._stable_name(found[0]), detail, intact=changed is None)
        if changed is not None:
            return Torn("audit", self._stable_name(changed), "the copy differs from the state at the step boundary")
        return None

    def _first_changed_before_copy(self, snapshot: Snapshot) -> int | None:
        """Return the index of the first stable tensor whose copy differs from its value at the boundary.

        The slot is hashed again, because the engine has not read the chunks that it left in place.
        """
        slot = self._slots[snapshot.slot].address
        copies = [Segment(slot + each.offset, each.offset, each.nbytes, 1) for each in self._stable_segments()]
        pairs = zip(digest_segments(self._engine.digest, copies), snapshot.audited or (), strict=True)
        return next((index for index, (found, before) in enumerate(pairs) if found != before), None)

    def _compare_identities(self, snapshot: Snapshot) -> Torn | None:
        if snapshot.recheck is not None:
            found = snapshot.recheck()
        else:
            found = [
                before if (witness := snapshot.sources[i].witness) is None else witness()
                for i, before in zip(self._all_stable, snapshot.identities, strict=True)
            ]
        if found == snapshot.identities or (now := list(found)) == (then := list(snapshot.identities)):
            return None
        if len(now) != len(then):
            return Torn("identity", "", f"{len(now)} stable tensors, {len(then)} at the boundary")
        index = next(i for i, pair in enumerate(zip(now, then, strict=True)) if pair[0] != pair[1])
        name = self.entries[self._all_stable[index]].name
        return Torn("identity", name, f"storage and version {now[index]}, {then[index]} at the boundary")

    def _stable_name(self, index: int) -> str:
        return self.entries[self._stable[index]].name

    def invalidate(self, snapshot: Snapshot) -> None:
        """Clear the slot's salvage mark, so that the daemon does not complete a dropped snapshot."""
        self.clear_mark(snapshot.slot, snapshot.header)

    def clear_mark(self, slot: int, header: SlotHeader) -> None:
        """Like `invalidate`, for a caller that must not keep the snapshot's tensors alive."""
        if (target := self._slots.get(slot)) is not None:
            with contextlib.suppress(OSError):
                target.file.write_header(header)

    def close(self) -> None:
        """Cancel the engine's copy, and unpin and unmap the slots. No device copy may be in flight."""
        self._engine.cancel()
        if self.device is not None:
            self.device.close()
        self._unmap()

    def abandon_in_child(self) -> None:
        """Unmap the slots in a forked child, without calling the engine or the device."""
        for slot in self._slots.values():
            slot.abandon_in_child()
        self._unmap()

    def _unmap(self) -> None:
        self._slots.clear()
        for file in self._files.values():
            file.close()


def _chunk_digests(data: bytes | memoryview) -> bytes:
    if 0 < len(data) <= CHUNK:
        return digest(data)
    return b"".join(digest(data[offset : offset + CHUNK]) for offset in range(0, len(data), CHUNK))
