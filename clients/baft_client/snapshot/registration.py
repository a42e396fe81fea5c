"""Registration of a rank's tensor layout with the daemon, and the slots and copy engine that belong to it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal

from baft_client.connection.session_state import Identity
from baft_client.device.copier import StreamCopier, StreamLayoutCopier
from baft_client.engine.base import CopyEngine, EngineHooks
from baft_client.engine.factory import load_engine
from baft_client.snapshot._pinner import SlotPinner
from baft_client.snapshot._replicas import Peek, ReplicaReader
from baft_client.snapshot.dedup import DedupFilter, Recheck
from baft_client.snapshot.shard_writer import ShardWriter
from baft_client.source import Source, SourceTable
from baft_client.windows.step_timings import CopyStats
from baftd.checkpoint.serialization.fingerprints import max_record_bytes
from baftd.checkpoint.serialization.header import plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.memory.control import ControlPage
from baftd.memory.numa import bound_node
from baftd.memory.slot_file import SlotFile
from baftd.wire.messages import Declare, Declared, Entry, Grant, ScheduleInfo, WireToken

__all__ = ["RegisteredLayout", "wire_entry"]


class RegisteredLayout:
    """The engine, control page and slots of one session. Only `cancel` and `prefault` are thread-safe."""

    def __init__(
        self,
        identity: Identity,
        *,
        prefer: Literal["auto", "native", "python"],
        witnesses: frozenset[str],
        hooks: EngineHooks | None,
    ) -> None:
        """Initialize an unregistered layout. `prefer` selects the engine; `witnesses` and `hooks` are for tests."""
        self.writer: ShardWriter | None = None
        self.aux_capacity = 0
        self.dedup: DedupFilter | None = None
        """Selects the ranges that this rank saves, if the checkpoint is deduplicated."""
        self.replicas: ReplicaReader | None = None
        """Reads the tensors whose equality the deduplication relies on."""
        self._identity = identity
        self._prefer = prefer
        self._witnesses = witnesses
        self._hooks = hooks
        self._engine: CopyEngine | None = None
        self._control: ControlPage | None = None
        self._control_file = (0, 0)
        self._entries: list[TensorEntry] = []
        self._on_device: list[bool] = []
        self._files: list[SlotFile] = []

    def fits(self, sources: Sequence[Source], small_bytes: int) -> bool:
        """Return whether these tensors and `small_bytes` of auxiliary state fit the current slots."""
        if self.writer is None or small_bytes > self.aux_capacity:
            return False
        sources = SourceTable.of(sources)
        if sources.entries != self._entries or sources.on_device != self._on_device:
            return False
        copier = self.device_copier
        return copier is None or copier.holds(self.select_saved(sources, None)[0])

    @property
    def device_copier(self) -> StreamLayoutCopier | None:
        """The copier that is bound to the current slots, if any."""
        return None if self.writer is None or self.writer.device is None else self.writer.device.copier

    @property
    def pinner(self) -> SlotPinner | None:
        """The pinner of the current slots, if any. Any thread."""
        writer = self.writer
        return None if writer is None or writer.device is None else writer.device.pinner

    @property
    def is_large_on_device(self) -> bool:
        """Whether the device tensors are too large for training to wait while they are pinned or hashed."""
        return self.writer is not None and self.writer.device is not None and self.writer.device.is_large

    def select_saved(self, sources: Sequence[Source], recheck: Recheck | None) -> tuple[SourceTable, Recheck | None]:
        """Return the sources that this rank saves and the matching `Recheck` function."""
        if self.dedup is None:
            return SourceTable.of(sources), recheck
        return self.dedup.apply(sources), self.dedup.recheck(recheck)

    def fetch_saved(self, sources: SourceTable, fetch: Callable[[Sequence[Source]], None]) -> SourceTable:
        """Call `Session.fetch` with the sources that this rank reads, and return all with their addresses."""
        compared = self.replicas.needs_addresses if self.replicas is not None else ()
        fetch(sources if self.dedup is None else [sources[index] for index in sorted({*self.dedup.indices, *compared})])
        fetched = SourceTable(sources)
        fetched.identities = sources.identities
        return fetched

    def register(
        self,
        token: WireToken,
        sources: Sequence[Source],
        small_bytes: int,
        *,
        ask: Callable[[Declare], Declared],
        device: StreamCopier | None,
        staging_bytes: int = 0,
        skip_frozen: bool = True,
        spare_slots: int = 0,
        stages: Sequence[int] = (),
        coordinates: Mapping[str, int] | None = None,
        schedule: ScheduleInfo | None = None,
        caller_copies: bool = False,
        peek: Peek | None = None,
    ) -> Declared:
        """Register the layout and map its slots, replacing any previous mapping. No device copy may be in flight.

        `stages`, `coordinates` and `schedule` describe this rank to the daemon, if known. With `caller_copies`, the
        sources have no addresses and are not deduplicated, which would make this rank wait for the others to register.

        Raises:
            NoRoom: There is not enough memory for the slots. The message gives the total.
            TryAgain: Deduplication needs all layouts, and some ranks have not registered yet. Nothing was changed.
            BaftError: The daemon rejected the layout or is unreachable.
            OSError: A slot or the control page cannot be opened.
        """
        info, device_node = device.describe(sources, staging_bytes) if device is not None else (None, -1)
        always_pins = device is not None and device.always_pins
        has_replicas = self._identity.world > 1 and any(source.entry.ranges is not None for source in sources)
        reserved = max_record_bytes(len(sources)) if has_replicas else 0  # taken from the auxiliary state's space
        message = Declare(
            token=token,
            rank=self._identity.rank,
            entries=[wire_entry(source.entry) for source in sources],
            small_bytes=small_bytes + reserved,
            numa_node=device_node if device_node >= 0 else bound_node(),
            stages=list(stages),
            coordinates=dict(coordinates or {}),
            uncut=[index for index, source in enumerate(sources) if source.device],
            schedule=schedule,
            dedup=not caller_copies,
            device=info,
            spare_slots=spare_slots,
            sparse_slots=not always_pins or any(source.device for source in sources),
        )
        if self.writer is not None and not any(file.is_linked() for file in self._files):
            self._close_writer()  # the slots were deleted, and their memory is needed for the new ones
        reply = ask(message)
        identity = self._identity
        entries = [source.entry for source in sources]
        dedup = DedupFilter(entries, reply.shares) if reply.plan else None
        saved = sources if dedup is None else dedup.apply(sources)
        layout = plan_shard(
            [source.entry for source in saved], reply.small_room, job=identity.job, rank=identity.rank,
            world=identity.world, plan=reply.plan, held=entries,
        )  # fmt: skip
        self._close_writer()
        self.dedup = dedup
        engine = self._open_control(Path(reply.control_path), token)
        files: dict[int, SlotFile] = {}
        try:
            for slot in reply.slots:
                files[slot.slot] = SlotFile.open_rw(slot.path)
            if reply.compared:
                self.replicas = ReplicaReader(SourceTable.of(sources), reply.compared, device, peek, engine, [*files])
            self.writer = ShardWriter(
                layout, saved, engine, files, device=device, staging_bytes=staging_bytes, skip_frozen=skip_frozen,
                witnesses=self._witnesses, caller_copies=caller_copies, has_replicas=has_replicas,
            )  # fmt: skip
        except BaseException:
            for file in files.values():
                file.close()
            raise
        self._files = list(files.values())
        self.aux_capacity = reply.small_room - reserved
        self._entries, self._on_device = entries, [source.device for source in sources]
        for grant in reply.grants:
            self.prefault(grant)
        return reply

    def prefault(self, grant: Grant) -> None:
        """Start populating the page tables of a granted slot in the background. Safe to call from any thread."""
        writer = self.writer
        if writer is not None:
            writer.start_prefault(grant.slot, grant.generation)

    def _open_control(self, path: Path, token: WireToken) -> CopyEngine:
        """Map the control page and return an engine that is gated by it."""
        found = path.stat()
        engine = self._engine
        if engine is None or self._control_file != (found.st_dev, found.st_ino):
            self._drop_engine()
            self._control = ControlPage.open(path)
            self._control_file = (found.st_dev, found.st_ino)
            engine = self._engine = load_engine(self._control, prefer=self._prefer, hooks=self._hooks)
        self.publish(step=0, pid=self._identity.pid, pid_start=self._identity.pid_start, epoch=token.epoch)
        return engine

    def publish(self, **words: int) -> None:
        """Write fields of the control page, if it is mapped."""
        if self._control is not None:
            for name, value in words.items():
                self._control.set(name, value)

    def copied(self) -> CopyStats | None:
        """Return the copy statistics of the newest snapshot, or None if no layout is registered."""
        return None if self.writer is None else self.writer.copied()

    def timed(self, windows: Sequence[tuple[int, int, int]]) -> None:
        """Schedule timed windows. See `CopyEngine.timed`."""
        if self._engine is not None:
            self._engine.timed(windows)

    def cancel(self) -> None:
        """Cancel the engine's copy. Safe to call from any thread."""
        engine = self._engine
        if engine is not None:
            engine.cancel()

    def _close_writer(self) -> None:
        if self.replicas is not None:
            self.replicas.close()
            self.replicas = None
        if self.writer is not None:
            self.writer.close()
            self.writer = None

    def _drop_engine(self) -> None:
        if self._engine is not None:
            self._engine.stop()
            self._engine = None
        if self._control is not None:
            self._control.close()
            self._control = None

    def close(self) -> None:
        """Unmap the slots and join the engine thread. Safe to call twice."""
        self._close_writer()
        self._drop_engine()

    def abandon_in_child(self) -> None:
        """Unmap and close inherited resources in a forked child, which has no engine thread to stop."""
        if self.writer is not None:
            self.writer.abandon_in_child()
            self.writer = None
        self._engine = self.replicas = None
        if self._control is not None:
            self._control.close()
            self._control = None


def wire_entry(entry: TensorEntry) -> Entry:
    """Convert a tensor entry to its wire format."""
    return Entry(
        name=entry.name,
        dtype=entry.dtype,
        shape=list(entry.shape),
        nbytes=entry.nbytes,
        kind=entry.kind,
        global_shape=None if entry.global_shape is None else list(entry.global_shape),
        ranges=None if entry.ranges is None else list(entry.ranges),
        aliases=list(entry.aliases),
        strides=None if entry.strides is None else list(entry.strides),
    )
