"""The slot files of one job on this node: open descriptors, headers and shard layouts."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Collection

from baftd.checkpoint.model.ids import WriterId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.slots import SlotHeaderInfo
from baftd.checkpoint.serialization.shard import DIGEST_BYTES, ShardMap, root_digest
from baftd.daemon.slots.verify_slot import (
    check_fetched_shard,
    metadata_from_header,
    read_sealed,
    shard_metadata,
    verify_slot,
)
from baftd.errors import FormatError, VerificationFailed
from baftd.memory.arena import JobArena
from baftd.memory.control import ControlPage
from baftd.memory.header import NO_DIGEST, SlotHeader
from baftd.memory.slot_file import IMAGE_OFFSET, SlotFile
from baftd.system.threads import CALLING_THREAD, ThreadBudget
from baftd.wire.messages import SlotShard

__all__ = ["SlotFiles"]


class SlotFiles:
    """Opens, reads and updates a job's slot files.

    Use on the event loop, except for `verify`, `create`, `finish_fetch` and `known_layout`, which block and
    run in worker threads.
    """

    def __init__(self, arena: JobArena, threads: ThreadBudget = CALLING_THREAD) -> None:
        self._threads = threads
        self.arena = arena
        self.layouts: dict[bytes, ShardMap] = {}
        """Tree digest -> layout, for the layouts seen since the daemon started."""
        self._files: dict[tuple[int, int], SlotFile] = {}
        self._lock = threading.Lock()

    # ------------------------------------------------------------------ files

    def get(self, rank: int, slot: int) -> SlotFile:
        """Return the open file of a slot. Raises `FormatError`, `OSError`."""
        with self._lock:
            file = self._files.get((rank, slot))
            if file is None:
                file = self._files[rank, slot] = SlotFile.open_rw(self.arena.slot_path(rank, slot))
            return file

    def find(self, rank: int) -> dict[int, int]:
        """Return index -> capacity in bytes for the rank's slots that can be opened and are not truncated."""
        found: dict[int, int] = {}
        for ref in self.arena.slots():
            if ref.rank == rank:
                try:
                    file = self.get(rank, ref.index)
                    if os.fstat(file.fd).st_size == file.size:
                        found[ref.index] = file.capacity
                except (FormatError, OSError):
                    continue
        return found

    def create(self, rank: int, slot: int, capacity: int, *, sparse: bool = False) -> None:
        """Create a slot file and, unless `sparse`, reserve its memory. Blocks. Raises `NoRoom`."""
        file = self.arena.create_slot(rank, slot, capacity, sparse=sparse, threads=self._threads)
        with self._lock:
            self._files[rank, slot] = file

    def unbacked(self) -> set[tuple[int, int]]:
        """Return (rank, slot) for the slots that lack some of their memory, or cannot be opened."""
        found = set()
        for ref in self.arena.slots():
            try:
                backed = self.get(ref.rank, ref.index).is_backed
            except (FormatError, OSError):
                backed = False
            if not backed:
                found.add((ref.rank, ref.index))
        return found

    def next_index(self, rank: int) -> int:
        """Return an unused slot index for the rank."""
        return max((ref.index + 1 for ref in self.arena.slots() if ref.rank == rank), default=0)

    def remove(self, rank: int, slot: int) -> None:
        """Unlink a slot. Its memory is freed once no process maps it."""
        self.forget(rank, slot)
        self.arena.remove_slot(rank, slot)

    def forget(self, rank: int, slot: int) -> None:
        """Close a slot without deleting its file."""
        with self._lock:
            file = self._files.pop((rank, slot), None)
        if file is not None:
            file.close()

    def usage(self) -> int:
        """Return the bytes of memory that the slots occupy."""
        return sum(ref.bytes for ref in self.arena.slots())

    def close(self) -> None:
        """Close all descriptors without deleting the files."""
        with self._lock:
            files, self._files = list(self._files.values()), {}
        for file in files:
            file.close()

    # ------------------------------------------------------------------ headers

    def header(self, rank: int, slot: int, *, mutation_checked: bool = False) -> SlotHeaderInfo | None:
        """Return a slot's header, or None if it is damaged or gone. Raises `OSError` if it is unavailable."""
        try:
            file = self.get(rank, slot)
            header = file.read_header()
            if header is None:
                state, generation = file.read_state()
                return SlotHeaderInfo(SlotState(int(state)), generation)
        except (FormatError, FileNotFoundError, IsADirectoryError):
            return None
        if header.job != self.arena.job or header.rank != rank:
            return None
        marked = header.state is SlotState.FILLING and header.root_digest != NO_DIGEST
        return SlotHeaderInfo(
            SlotState(int(header.state)),
            header.generation,
            metadata_from_header(header),
            WriterId(header.writer_pid, header.writer_start),
            marked,
            self._copied_bytes(header) if marked and mutation_checked else 0,
        )

    def _copied_bytes(self, header: SlotHeader) -> int:
        try:
            with ControlPage.open(self.arena.control_path(header.rank)) as page:
                return page.copied_by(header.writer_pid, header.writer_start)
        except (FormatError, OSError):
            return 0

    def headers(
        self, only: Collection[tuple[int, int]] | None = None, *, mutation_checked: bool = False
    ) -> dict[tuple[int, int], SlotHeaderInfo | None]:
        """Return the headers of all slot files, or of those in `only`.

        `mutation_checked` means that the dead writer had sealed the snapshot before the one it was filling, so its
        tensors are known to change only after the staging barrier.

        Without `only`, an unavailable slot raises `OSError`: it may hold a checkpoint, and None would get it reused.
        """
        if only is None:
            return {(ref.rank, ref.index): self.header(ref.rank, ref.index) for ref in self.arena.slots()}
        found: dict[tuple[int, int], SlotHeaderInfo | None] = {}
        for rank, slot in only:
            try:
                found[rank, slot] = self.header(rank, slot, mutation_checked=mutation_checked)
            except OSError:  # it was still being filled
                found[rank, slot] = None
        return found

    def free(self, rank: int, slot: int, generation: int) -> None:
        """Write FREE into the header."""
        self.get(rank, slot).free(generation)

    def mark_verified(self, rank: int, slot: int, shard: ShardMetadata) -> None:
        """Write VERIFIED into the header, with the digest if it has none yet."""
        file = self.get(rank, slot)
        header = file.read_header()
        if header is None or header.checkpoint != shard.checkpoint or header.state is SlotState.VERIFIED:
            return
        if header.root_digest == shard.root_digest:
            file.set_state(SlotState.VERIFIED, header.generation)
        else:
            file.write_header(header.with_state(SlotState.VERIFIED, root_digest=shard.root_digest))

    # ------------------------------------------------------------------ content

    def read_sealed_shard(self, rank: int, slot: int, generation: int, digests: bytes) -> tuple[ShardMetadata, bool]:
        """Return the metadata of a newly sealed slot, and whether it is already digested.

        If the copy engine supplied `digests`, they are checked against the header's root digest without rereading the
        data. Raises `FormatError` or `VerificationFailed` with the slot's path.
        """
        file = self.get(rank, slot)
        header = file.read_header()
        if header is None or header.state not in (SlotState.SEALED, SlotState.VERIFIED):
            raise FormatError(f"{file.path}: the trainer reported the slot as sealed, but its header is not.")
        if header.generation != generation:
            raise FormatError(f"{file.path}: expected generation {generation} in the header, got {header.generation}.")
        if header.job != self.arena.job or header.rank != rank:
            raise FormatError(f"{file.path}: the header belongs to rank {header.rank} of job {header.job}.")
        layout = self.layouts.get(header.tree_digest)
        if layout is None:
            _, layout = read_sealed(file)
            self.layouts[header.tree_digest] = layout
        if header.image_length != layout.total_length(header.small_length) or header.image_length > file.capacity:
            raise FormatError(f"{file.path}: a shard of {header.image_length} bytes does not fit its layout.")
        if not digests:
            return metadata_from_header(header), False
        chunks = layout.chunk_count(header.small_length)
        if len(digests) != DIGEST_BYTES * chunks:
            raise VerificationFailed(f"{file.path}: got {len(digests)} bytes of digests for {chunks} chunks.")
        root = root_digest(digests, header.image_length)
        if root != header.root_digest:
            raise VerificationFailed(f"{file.path}: the reported chunk digests do not match the header's root digest.")
        return shard_metadata(header, layout, root, digests), True

    def verify(
        self,
        rank: int,
        slot: int,
        cancel: threading.Event,
        pace: Callable[[int], object] | None = None,
        threads: ThreadBudget | None = None,
    ) -> ShardMetadata:
        """Read a sealed slot in full and check it against its header. Blocks; `pace` can throttle the reads.

        Raises `FormatError`, `VerificationFailed`, or `Degraded` if cancelled.
        """
        verified = verify_slot(self.get(rank, slot), cancel=cancel, pace=pace, threads=threads or self._threads)
        if verified.metadata.rank != rank or verified.header.job != self.arena.job:
            raise FormatError(f"{self.arena.slot_path(rank, slot)}: the slot belongs to job {verified.header.job}.")
        self.layouts.setdefault(verified.metadata.tree_digest, verified.image)
        return verified.metadata

    def finish_fetch(self, slot: int, generation: int, expected: ShardMetadata, digests: bytes) -> ShardMetadata:
        """Mark a slot VERIFIED after the shard `expected` was fetched into it with the chunk digests `digests`.

        Blocks. Raises `FormatError` or `VerificationFailed` if the slot holds a different shard.
        """
        file = self.get(expected.rank, slot)
        image = check_fetched_shard(file, expected, digests)
        header = SlotHeader(
            state=SlotState.VERIFIED,
            generation=generation,
            token=image.token,
            job=self.arena.job,
            rank=image.rank,
            world=image.world,
            step=image.step,
            updates=image.updates,
            image_length=image.length,
            small_length=image.aux_length,
            tree_digest=image.tree_digest,
            root_digest=expected.root_digest,
        )
        file.write_header(header)
        self.layouts.setdefault(image.tree_digest, image)
        return shard_metadata(header, image, header.root_digest, digests)

    def layout_of(self, rank: int, slot: int, tree: bytes) -> ShardMap:
        """Return the layout of the shard in a slot. Raises `FormatError` if it does not match `tree`."""
        layout = self.layouts.get(tree)
        if layout is None:
            _, image = read_sealed(self.get(rank, slot))
            if image.tree_digest != tree:
                raise FormatError(f"{self.arena.slot_path(rank, slot)}: the slot holds a different layout.")
            layout = self.layouts[tree] = image
        return layout

    def known_layout(self, rank: int, tree: bytes) -> ShardMap | None:
        """Return a layout from the cache or from any sealed slot of the rank, or None. Blocks."""
        for ref in self.arena.slots() if tree not in self.layouts else ():
            if ref.rank == rank:
                try:
                    _, image = read_sealed(self.get(rank, ref.index))
                except (FormatError, OSError):  # free, being filled or corrupt: try the next
                    continue
                self.layouts.setdefault(image.tree_digest, image)
        return self.layouts.get(tree)

    def image(self, rank: int, slot: int, shard: ShardMetadata) -> SlotShard:
        """Return the location of a verified slot's shard, for a restore."""
        return SlotShard(
            path=self.arena.slot_path(rank, slot),
            offset=IMAGE_OFFSET,
            length=shard.image_length,
            digest=shard.root_digest,
            chunk_digests=shard.digests,
        )
