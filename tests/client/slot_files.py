"""Slot files for testing the shard readers without a daemon."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.header import ShardLayout, plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry, digest_chunks, root_digest
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.wire.messages import RankShard, SlotShard


@dataclass
class SavedSlot:
    """A rank's shard in a slot file, and its location as a daemon would report it."""

    path: Path
    plan: ShardLayout
    rank_shard: RankShard

    def damage(self, name: str, at: int) -> None:
        """Flip one bit in byte `at` of a tensor."""
        place = next(place for place in self.plan.placements if place.stored_name == name)
        with self.path.open("r+b") as file:
            file.seek(IMAGE_OFFSET + place.offset + at)
            byte = file.read(1)[0]
            file.seek(-1, os.SEEK_CUR)
            file.write(bytes([byte ^ 1]))


def write_slot(
    directory: Path, rank: int, world: int, saved: list[tuple[TensorEntry, bytes]], small: Any = None, **options: Any
) -> SavedSlot:
    """Write a shard to a slot file. Options: step, job, plan, held, and digests=False to omit chunk digests."""
    encoded = state_tree.encode({"rank": rank} if small is None else small)
    plan = plan_shard(
        [entry for entry, _ in saved], 1 << 16, job=options.get("job", "job"), rank=rank, world=world,
        plan=options.get("plan", b""), held=options.get("held", ()),
    )  # fmt: skip
    image = bytearray(plan.total_length(len(encoded)))
    header = plan.render_header(
        FencingToken(1, "0" * 32), step=options.get("step", 7), updates=7, aux_length=len(encoded)
    )
    image[: len(header)] = header
    for place in plan.placements:
        image[place.offset : place.offset + place.nbytes] = saved[place.index][1]
    image[plan.aux_offset :] = encoded
    digests = digest_chunks(image, plan.chunks(len(encoded)))
    path = directory / f"rank-{rank}.slot"
    path.write_bytes(bytes(IMAGE_OFFSET) + image + bytes(-len(image) % 4096))
    named = SlotShard(str(path), IMAGE_OFFSET, len(image), root_digest(digests, len(image)), digests)
    if not options.get("digests", True):
        named = SlotShard(named.path, named.offset, named.length, named.digest)
    return SavedSlot(path, plan, RankShard(rank, named))
