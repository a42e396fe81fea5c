"""Copying shards to another job, and job directories that were copied by hand."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.serialization.header import parse_shard_header, plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import TryAgain
from baftd.storage.base.forking import copy_shard
from baftd.storage.base.interface import BufferSink, CommitRequest, Tier
from baftd.storage.base.relocated import relocation_problem
from tests.support.images import PLAN, make_slot, save, token

CHECKPOINT = CheckpointId(1, 8)


def fork(tier: Tier, job: str, new_job: str, saved_as: str = "") -> bytes:
    """Fork a checkpoint of one rank and return the new shard."""
    record = copy_shard(tier, job, CHECKPOINT, 0, new_job=new_job, token=token(1), saved_as=saved_as)
    tier.commit(CommitRequest(new_job, CHECKPOINT, [record], plan_digest=PLAN, token=token(1), updates=8, world=1))
    image = bytearray(record.nbytes)
    tier.fetch(new_job, CHECKPOINT, 0, BufferSink(memoryview(image)))
    return bytes(image)


def test_header_grows_and_shrinks_with_the_job_name(any_tier: Tier, shm: Path) -> None:
    long_name = "x" * 64
    entries: list[TensorEntry] = []
    while len({plan_shard(entries, 0, job=job, rank=0, world=1).data_offset for job in ("gpt", long_name)}) == 1:
        entries.append(TensorEntry(name=f"t{len(entries)}", dtype="F32", shape=(16,), nbytes=64))
        assert len(entries) < 500
    slot = make_slot(shm, world=1, entries=entries)
    save(any_tier, [slot])
    grown = fork(any_tier, "gpt", long_name)
    assert len(grown) == slot.length + 4096
    assert parse_shard_header(grown).job == long_name
    any_tier.delete_job("gpt")
    assert any_tier.list("gpt") == []
    assert fork(any_tier, long_name, "gpt") == slot.image


def test_copied_directory_is_explained_kept_and_can_be_forked(any_tier: Tier, shm: Path, disk: Path) -> None:
    save(any_tier, [make_slot(shm, world=1)])
    make_slot(shm, step=9, world=1).write(any_tier, "gpt")
    any_tier.open_epoch("gpt", token(2))
    shutil.copytree(disk / "gpt", disk / "copy")
    assert relocation_problem(any_tier, "gpt") == ""
    assert "checkpoints of job gpt, not of job copy" in relocation_problem(any_tier, "copy")
    assert any_tier.sweep("copy").lines == ()
    any_tier.open_epoch("copy", token(3))  # As if the checkpoint had been copied into a running job's directory.
    with pytest.raises(TryAgain, match="saved by job gpt"):
        any_tier.delete("copy", CHECKPOINT, token=token(3))
    assert parse_shard_header(fork(any_tier, "copy", "new", saved_as="gpt")).job == "new"
