"""Forks, and exports to a tmpfs, read stored shards in place."""

import os
import tempfile

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.serialization.shard import CHUNK
from baftd.convert.shard_download import readable_shards
from baftd.convert.shard_files import durable_shards
from baftd.convert.to_safetensors import export_shards
from baftd.errors import VerificationFailed
from baftd.storage.base import stream
from baftd.storage.base.forking import copy_shard
from tests.support.images import default_entries, make_slot, save, token
from tests.support.incremental import Model

CHECKPOINT = CheckpointId(1, 8)


def test_a_fork_stages_nothing_and_names_a_damaged_source(any_tier, shm, disk, monkeypatch):
    monkeypatch.setattr(stream, "READ_AHEAD", CHUNK + 5000)
    monkeypatch.delattr(tempfile, "TemporaryFile")
    slot = make_slot(shm, entries=default_entries(large=3 * CHUNK))
    save(any_tier, [slot])
    copy_shard(any_tier, "gpt", CHECKPOINT, 0, new_job="new", token=token(1))
    name = f"{CHECKPOINT}/rank-00000.safetensors"
    assert (disk / "new" / name).read_bytes() == slot.image.replace(b'"gpt"', b'"new"', 1)
    (disk / "gpt" / name).write_bytes(slot.image[:-1] + b"!")
    with pytest.raises(VerificationFailed, match=f"gpt/{name}: chunk"):
        copy_shard(any_tier, "gpt", CHECKPOINT, 0, new_job="bad", token=token(1))
    assert not list(disk.glob("bad/*/*"))


def test_an_export_to_a_tmpfs_stages_nothing(any_tier, shm, disk):
    model = Model(shm, table=1 << 20)
    model.save(any_tier)
    model.touch_rows("table", 0.1)
    model.save(any_tier)
    checkpoint = any_tier.list("gpt")[0].checkpoint
    stored = durable_shards(any_tier, "gpt", checkpoint)
    for parent in (disk, shm):
        before = os.listdir(parent)
        with readable_shards(stored, lambda: any_tier, "gpt", checkpoint, parent / "out", max) as shards:
            assert parent == disk or os.listdir(shm) == before
            export_shards(shards, parent / "out")
        assert set(os.listdir(parent)) == {*before, "out"}
    assert (shm / "out/model.safetensors").read_bytes() == (disk / "out/model.safetensors").read_bytes()
