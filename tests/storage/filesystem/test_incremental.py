"""Incremental shards: what they write, that they read back exactly, and how they handle damage."""

from __future__ import annotations

import errno
import os
import random
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.serialization.header import parse_shard_header
from baftd.convert.shard_download import local_shards
from baftd.convert.shard_files import durable_shards
from baftd.errors import Fenced, FormatError, VerificationFailed
from baftd.storage.base.forking import copy_shard
from baftd.storage.base.interface import BufferSink, CommitRequest
from baftd.storage.base.manifests import ShardManifest
from baftd.storage.filesystem.shard_data import stored_shards
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io import incremental_writer
from baftd.storage.io.blocks import block_digests
from baftd.storage.io.file_ops import OsFiles
from baftd.storage.objectstore.tier import ObjectTier
from tests.support.fakes.memory_files import MemoryFiles
from tests.support.images import PLAN, token
from tests.support.incremental import ROW, Model, read_back

MB = 1 << 20


@pytest.fixture
def tier(disk: Path) -> DirectoryTier:
    return DirectoryTier(disk, node="n0")


@pytest.fixture
def no_scrub(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make writes trust their base, as they do for most chunks of a large shard."""
    monkeypatch.setattr(incremental_writer.IncrementalWriter, "_scrub", lambda *args: None)


def in_memory() -> tuple[MemoryFiles, DirectoryTier]:
    files = MemoryFiles()
    return files, DirectoryTier("/data", node="n0", file_ops=files)


def manifest_of(files: MemoryFiles, step: int) -> ShardManifest:
    (shard,) = stored_shards(files, f"/data/gpt/step-{step}.e1")
    return shard.manifest


def flip(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        byte = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([byte[0] ^ 1]), offset)


def only_file(disk: Path, step: int, pattern: str) -> Path:
    (path,) = (disk / "gpt" / f"step-{step}.e1").glob(pattern)
    return path


def three_steps(shm: Path, tier: DirectoryTier) -> Model:
    model = Model(shm, table=MB)
    for _ in range(3):
        model.touch_rows("table", 0.01)
        model.save(tier)
    return model


@pytest.mark.parametrize("floats", [64, 100, 128])
@pytest.mark.sample(1)
def test_one_percent_of_the_rows_costs_under_a_tenth_including_rewrites(shm: Path, floats: int) -> None:
    _, tier = in_memory()
    model = Model(shm, table=2 * MB)
    written = []
    for _ in range(incremental_writer.MAX_PATCHES + 2):
        model.touch_rows("table", 0.01, row=4 * floats)
        written.append(model.save(tier))
    assert written[0] > 2 * MB < written[-1]
    assert sum(written[1:]) / len(written[1:]) < 0.1 * 2 * MB
    model.check(tier)


@pytest.mark.parametrize("trainable", [MB // 4, 3 * MB])
def test_frozen_tensors_are_written_once(shm: Path, trainable: int) -> None:
    _, tier = in_memory()
    model = Model(shm, frozen=2 * MB, adapter=trainable)
    model.save(tier)
    for step in range(2, 8):
        model.replace("adapter")
        assert trainable < model.save(tier) < 1.1 * trainable
        model.delete(tier, step - 1)
    model.check(tier)


def test_chains_files_and_dead_space_are_bounded(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incremental_writer, "MAX_SHARED_FILES", 8)
    files, tier = in_memory()
    names = [f"part{number}" for number in range(12)]
    model = Model(shm, table=1 << 16, **dict.fromkeys(names, 1 << 16))
    for step in range(1, 37):
        for name in names[(step - 1) % 12 :]:  # freeze one more tensor at each step, so that every file stays in use
            model.replace(name)
        model.touch_rows("table", 0.1)
        written = model.save(tier)
        manifest = manifest_of(files, step)
        assert manifest.incremental is not None
        assert len(manifest.files()) <= 8 + 2
        assert sum(size for _, size in manifest.files()) - written <= 2 * manifest.nbytes
        for number, (_, length) in enumerate(manifest.chunks()):
            assert sum(extent.blocks for extent in manifest.incremental.chunk(number).extents) * ROW <= length / 2
    model.check(tier)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.sample(1)
def test_random_histories_read_back_exactly(shm: Path, disk: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(incremental_writer, "MAX_PATCHES", rng.choice([3, 20]))
    monkeypatch.setattr(incremental_writer, "MAX_SHARED_FILES", rng.choice([4, 48]))
    tier = DirectoryTier(disk, node="n0", readback=seed == 1) if seed < 2 else in_memory()[1]
    big = 4 * MB + 70_001 if seed == 0 else 200_003
    model = Model(shm, seed=seed, big=big, a=1 << 16, b=1 << 16, odd=65_537, small=300)
    for number in range(30):
        for name in rng.sample(sorted(model.tensors), rng.randrange(4)):
            size = len(model.tensors[name])
            match rng.randrange(10):
                case 0:
                    model.replace(name)
                case 1:
                    model.tensors[name] = bytearray(size)
                case 2:
                    model.tensors[name] += rng.randbytes(rng.randrange(1, 600))
                case 3:
                    model.tensors[name][-1] ^= 1
                case _:
                    model.touch_rows(name, rng.choice([0.001, 0.01, 0.2]), row=rng.choice([1, 100, 256]))
        if rng.random() < 0.1:
            model.epoch += 1
        model.save(tier, incremental=rng.random() < 0.9, small=rng.randbytes(rng.randrange(1, 99)))
        if rng.random() < 0.15:
            source = rng.choice(sorted(model.saved))
            job, checkpoint = f"fork{number}", CheckpointId(1, source.step)
            record = copy_shard(tier, "gpt", source, 0, new_job=job, token=token(1))
            tier.commit(
                CommitRequest(job, checkpoint, [record], plan_digest=PLAN, token=token(1), updates=source.step, world=1)
            )
            assert record.path.endswith(".safetensors")
            assert read_back(tier, checkpoint, job)[4096:] == model.saved[source][4096:]
        while len(model.saved) > rng.randrange(1, 5):
            model.delete(tier, rng.choice(sorted(model.saved)).step)
        assert not tier.sweep("gpt").lines
        model.check(tier)
    assert model.warnings == []


def test_every_reader_sees_the_same_shard(shm: Path, disk: Path, tier: DirectoryTier) -> None:
    model = three_steps(shm, tier)
    checkpoint, image = max(model.saved.items())
    (stored,) = stored_shards(OsFiles(), f"{disk}/gpt/{checkpoint}")
    assert parse_shard_header(stored.read_header()).step == 3
    assert tier.list("gpt")[0].nbytes == len(image)
    shards = durable_shards(tier, "gpt", checkpoint)
    with local_shards(shards, lambda: tier, "gpt", checkpoint, shm / "out", max) as (local,):
        assert Path(local.path).read_bytes() == image
    target = bytearray(len(image))
    tier.fetch("gpt", checkpoint, 0, BufferSink(memoryview(target)), select=lambda table: {1})
    assert target == bytes(4096) + image[4096 : 4096 + MB] + bytes(len(image) - 4096 - MB)
    with tier.open_shard("gpt", checkpoint, 0) as shard:
        tier.delete_job("gpt")
        assert not isinstance(shard.source, int)
        assert shard.source(5000, 70_000) == image[5000:75_000]
        assert shard.source(4000, 200) == image[4000:4096]


def test_a_copied_directory_is_self_contained(shm: Path, disk: Path, tier: DirectoryTier) -> None:
    model = three_steps(shm, tier)
    shutil.copytree(disk / "gpt" / "step-3.e1", disk / "elsewhere" / "gpt" / "step-3.e1")
    checkpoint = CheckpointId(1, 3)
    assert read_back(DirectoryTier(disk / "elsewhere", node="n1"), checkpoint) == model.saved[checkpoint]


def test_deletion_reports_only_the_bytes_that_it_frees(shm: Path, tier: DirectoryTier) -> None:
    three_steps(shm, tier)
    freed = [tier.delete("gpt", CheckpointId(1, step)) for step in (1, 3, 2)]
    assert max(freed[:2]) < MB / 10
    assert freed[2] > MB


@pytest.mark.usefixtures("no_scrub")
def test_verify_names_all_affected_checkpoints_and_the_next_write_recovers(
    shm: Path, disk: Path, tier: DirectoryTier
) -> None:
    model = three_steps(shm, tier)
    flip(only_file(disk, 2, "*.patch"), 2000)
    assert all(line.ok for line in tier.verify("gpt", CheckpointId(1, 1)))
    (line,) = tier.verify("gpt", CheckpointId(1, 2))
    assert not line.ok
    assert line.text.endswith("affected: table; the damaged data is shared with step-3.e1")
    with pytest.raises(VerificationFailed, match="chunk 1 of 3"):
        read_back(tier, CheckpointId(1, 3))
    model.delete(tier, 2)
    assert not tier.sweep("gpt").lines
    assert model.save(DirectoryTier(disk, node="n0")) > MB
    model.delete(tier, 3)
    assert model.save(tier) < MB / 10
    model.check(tier)
    model.delete(tier, 1)
    tier.sweep("gpt")
    assert not list((disk / "gpt").glob("DAMAGED-*"))


def test_a_truncated_file_is_listed_for_all_checkpoints_that_share_it(
    shm: Path, disk: Path, tier: DirectoryTier
) -> None:
    model = three_steps(shm, tier)
    os.truncate(only_file(disk, 1, "*.data"), 10_000)
    assert [one.state for one in tier.list("gpt")] == ["damaged"] * 3
    assert tier.verify("gpt", CheckpointId(1, 2))[-1].text.endswith("shared with step-1.e1, step-3.e1")
    model.saved.clear()
    assert model.save(tier) > MB
    model.check(tier)


@pytest.mark.parametrize(
    ("offset", "scrub", "readback"),
    [(9000, True, False), (9000, False, True), (4096 + MB + 80, False, False)],
    ids=["scrub", "readback", "block digests"],
)
def test_a_write_notices_a_damaged_base(
    shm: Path, disk: Path, request: pytest.FixtureRequest, offset: int, scrub: bool, readback: bool
) -> None:
    if not scrub:
        request.getfixturevalue("no_scrub")
    tier = DirectoryTier(disk, node="n0", readback=readback)
    model = three_steps(shm, tier)
    flip(only_file(disk, 1, "*.data"), offset)
    model.saved.clear()
    model.touch_rows("table", 0.01)
    assert model.save(tier) > MB
    model.check(tier)
    (warning,) = model.warnings
    assert "step-3.e1" in warning
    assert "damaged" in warning
    assert len(list((disk / "gpt" / "step-4.e1").iterdir())) == 3


def test_a_large_shard_is_scrubbed_in_turns(shm: Path, disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incremental_writer, "SCRUB_BYTES", 1)
    monkeypatch.setattr(incremental_writer, "SCRUB_PERIOD", 4)
    tier = DirectoryTier(disk, node="n0")
    model = Model(shm, **{f"frozen{number}": 1 << 16 for number in range(8)})
    model.save(tier)
    read: list[int] = []
    model.save(tier, pace=read.append)
    assert read.count(1 << 16) == 2
    flip(only_file(disk, 1, "*.data"), 9000)
    for _ in range(4):
        model.saved.clear()
        model.save(tier)
    assert len(model.warnings) == 1
    model.check(tier)


def test_a_quarantined_checkpoint_is_not_a_base(shm: Path, tier: DirectoryTier) -> None:
    model = three_steps(shm, tier)
    assert model.save(tier, avoid={CheckpointId(1, 3)}) > MB


@pytest.mark.parametrize("event", ["deleted", "damaged"])
def test_a_base_that_is_lost_during_the_write_is_not_used(
    shm: Path, disk: Path, tier: DirectoryTier, event: str
) -> None:
    model = three_steps(shm, tier)

    def interfere(done: int) -> None:
        if done > MB and CheckpointId(1, 3) in model.saved:
            if event == "deleted":
                model.delete(tier, 3)
            else:
                flip(only_file(disk, 1, "*.data"), 9000)
                tier.verify("gpt", CheckpointId(1, 1))
                model.saved.clear()

    assert model.save(tier, progress=interfere) > MB
    assert len(model.warnings) == 1
    model.check(tier)


def test_a_fenced_writer_publishes_nothing(shm: Path, disk: Path, tier: DirectoryTier) -> None:
    model = three_steps(shm, tier)
    with pytest.raises(Fenced):
        model.save(tier, progress=lambda done: tier.open_epoch("gpt", token(2)))
    assert list((disk / "gpt" / "step-4.e1").iterdir()) == []


def test_a_changed_slot_is_refused(shm: Path, disk: Path, tier: DirectoryTier) -> None:
    model = three_steps(shm, tier)
    model.touch_rows("table", 0.01)
    slot = model.next_slot()
    flip(slot.path, 20_000)
    with pytest.raises(VerificationFailed, match="the slot has changed"):
        slot.write(tier, "gpt", incremental=model.options())
    assert list((disk / "gpt" / "step-4.e1").iterdir()) == []


def test_a_stored_shard_is_recognized_in_either_form(shm: Path, tier: DirectoryTier) -> None:
    model = Model(shm, table=MB)
    for first, second in ((model.options(), None), (None, model.options())):
        slot = model.next_slot()
        assert slot.write(tier, "gpt", incremental=first) == slot.write(tier, "gpt", incremental=second)


class NoLinks(OsFiles):
    def link(self, source: str, target: str) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")


@pytest.mark.parametrize("kind", ["directory", "objects"])
def test_without_hard_links_shards_are_plain_files(shm: Path, disk: Path, kind: str) -> None:
    tier = DirectoryTier(disk, node="n0", file_ops=NoLinks())
    model = Model(shm, table=MB)
    for step in (1, 2):
        model.save(tier if kind == "directory" else ObjectTier(f"file://{disk}", node="n0"))
        assert only_file(disk, step, "*.safetensors").read_bytes() == model.saved[CheckpointId(1, step)]
        assert len(list((disk / "gpt" / f"step-{step}.e1").iterdir())) == 3
    (warning,) = set(model.warnings)
    assert "hard links" in warning


def invalid_maps(manifest: ShardManifest) -> Iterator[dict[str, Any]]:
    assert manifest.incremental is not None
    first, *rest = manifest.incremental.chunks
    yield {"files": [("../../secret", 1)]}
    yield {"files": []}
    yield {"chunks": rest}
    for entry in (first[:8], first[:-1], first[:-2] + b"\1\0", first + first[8:], first + first[8:-2] + b"\xff\xff"):
        yield {"chunks": [entry, *rest]}


def test_invalid_chunk_maps_are_rejected(shm: Path) -> None:
    files, tier = in_memory()
    Model(shm, table=MB).save(tier)
    manifest = manifest_of(files, 1)
    for fields in invalid_maps(manifest):
        invalid = msgspec.structs.replace(manifest, incremental=msgspec.structs.replace(manifest.incremental, **fields))
        with pytest.raises(FormatError, match="is damaged"):
            ShardManifest.decode(invalid.encode(), "manifest")


def test_block_digests_notice_sign_flips_and_swaps() -> None:
    block = random.Random(0).randbytes(ROW)
    variants = [block]
    for i in range(0, ROW, 4):
        for j in range(i + 4, ROW, 4):
            flipped, swapped = bytearray(block), bytearray(block)
            flipped[i + 3] ^= 0x80
            flipped[j + 3] ^= 0x80
            swapped[i : i + 4], swapped[j : j + 4] = block[j : j + 4], block[i : i + 4]
            variants += [flipped, swapped]
    digests = block_digests(memoryview(b"".join(variants)))
    assert len({digests[at : at + 8] for at in range(0, len(digests), 8)}) == len(variants)
