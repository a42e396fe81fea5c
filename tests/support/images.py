"""Slot files for durable tier tests: a real serialized shard after a 4 KiB header block, on tmpfs."""

from __future__ import annotations

import os
import random
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.header import plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry, digest_chunks
from baftd.storage.base.interface import CommitRequest, DurableCheckpoint, ShardRecord, ShardWrite, Tier

IMAGE_OFFSET = 4096
PLAN = b"plan-digest-0123"


def token(epoch: int, attempt: int = 1) -> FencingToken:
    """Return a fencing token whose attempt ID is `attempt` in hexadecimal."""
    return FencingToken(epoch, f"{attempt:032x}")


def default_entries(rank: int = 0, large: int = 0) -> list[TensorEntry]:
    """Return a few tensors of different sizes, plus one of `large` bytes if that is nonzero."""
    entries = [
        TensorEntry("model.weight", "F32", (37, 101), 37 * 101 * 4),
        TensorEntry("model.bias", "BF16", (77,), 154),
        TensorEntry("optim.0.step", "F32", (), 4, "volatile"),
        TensorEntry(f"only.on.rank.{rank}", "U8", (5,), 5),
    ]
    if large:
        entries.append(TensorEntry("model.embedding", "U8", (large,), large))
    return entries


@dataclass
class Slot:
    """A serialized shard in a file, and the metadata of its seal."""

    path: Path
    rank: int
    world: int
    token: FencingToken
    checkpoint: CheckpointId
    updates: int
    length: int
    chunks: list[tuple[int, int]]
    digests: bytes
    tree_digest: bytes
    image: bytes

    def request(self, job: str, fd: int) -> ShardWrite:
        """Return the write request for this slot, which is open as `fd`."""
        return ShardWrite(
            job=job,
            checkpoint=self.checkpoint,
            rank=self.rank,
            world=self.world,
            fd=fd,
            offset=IMAGE_OFFSET,
            length=self.length,
            chunks=self.chunks,
            digests=self.digests,
            token=self.token,
            tree_digest=self.tree_digest,
            updates=self.updates,
        )

    def write(self, tier: Tier, job: str, **options: Any) -> ShardRecord:
        """Write the shard to `tier`. `options` are `ShardWrite` fields to override, or `write_shard` arguments."""
        overrides = {field.name: options.pop(field.name) for field in fields(ShardWrite) if field.name in options}
        fd = os.open(self.path, os.O_RDONLY)
        try:
            return tier.write_shard(replace(self.request(job, fd), **overrides), **options)
        finally:
            os.close(fd)


def make_slot(
    directory: Path,
    *,
    job: str = "gpt",
    step: int = 8,
    rank: int = 0,
    world: int = 1,
    by: FencingToken | None = None,
    entries: Sequence[TensorEntry] | None = None,
    contents: dict[str, bytes] | None = None,
    small: bytes = b"small state",
    seed: int = 0,
    dedup_plan: bytes = b"",
    held: Sequence[TensorEntry] = (),
) -> Slot:
    """Create a sealed slot in `directory`. Tensors not in `contents` get random bytes from (seed, step, rank).

    For a deduplicated shard, `dedup_plan` is the plan's digest, `held` lists all tensors of the rank, and `entries`
    lists the part that it saves.
    """
    writer_token = by or token(1)
    registered = default_entries(rank) if entries is None else list(entries)
    plan = plan_shard(registered, max(4096, len(small)), job=job, rank=rank, world=world, plan=dedup_plan, held=held)
    rng = random.Random(f"{seed} {step} {rank}")
    image = bytearray(plan.total_length(len(small)))
    header = plan.render_header(writer_token, step=step, updates=step, aux_length=len(small))
    image[: len(header)] = header
    for placement in plan.placements:
        content = (contents or {}).get(placement.entry.name)
        image[placement.offset : placement.offset + placement.nbytes] = (
            rng.randbytes(placement.nbytes) if content is None else content
        )
    image[plan.aux_offset :] = small
    chunks = plan.chunks(len(small))
    path = directory / f"{job}-{writer_token.epoch}-{step}-{rank}-{seed}.slot"
    padded = -(-plan.capacity // 4096) * 4096
    path.write_bytes(bytes(IMAGE_OFFSET) + bytes(image) + b"\xee" * (padded - len(image)))
    return Slot(
        path=path,
        rank=rank,
        world=world,
        token=writer_token,
        checkpoint=CheckpointId(writer_token.epoch, step),
        updates=step,
        length=len(image),
        chunks=[(chunk.offset, chunk.length) for chunk in chunks],
        digests=digest_chunks(image, chunks),
        tree_digest=plan.tree_digest,
        image=bytes(image),
    )


def save(tier: Tier, slots: Sequence[Slot], job: str = "gpt") -> DurableCheckpoint:
    """Write the slots of all ranks and commit."""
    first = slots[0]
    records = [slot.write(tier, job) for slot in slots]
    return tier.commit(
        CommitRequest(
            job,
            first.checkpoint,
            records,
            plan_digest=PLAN,
            token=first.token,
            updates=first.updates,
            world=first.world,
        )
    )
