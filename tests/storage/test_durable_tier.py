"""Contract tests for every durable tier. To add an implementation, add its factory to `TIERS`."""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from dataclasses import replace
from pathlib import Path

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.errors import Degraded, Fenced, JobNameError, NoRoom, UsageError, VerificationFailed
from baftd.storage.base.interface import (
    BufferSink,
    CommitRequest,
    FileSink,
    IncrementalOptions,
    ShardRecord,
    Tier,
    plain_hasher,
)
from baftd.storage.base.paths import WriterIdentity, shard_name
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.objectstore.tier import ObjectTier
from tests.support.images import PLAN, Slot, make_slot, save, token
from tests.support.object_server import ObjectServer

TIERS: dict[str, Callable[[Path], Tier]] = {
    "directory": lambda base: DirectoryTier(base / "durable", node="n0"),
    "directory, read back": lambda base: DirectoryTier(base / "durable", node="n0", readback=True),
    "directory, small blocks": lambda base: DirectoryTier(base / "durable", node="n0", block=4096, threads=3),
    "directory on tmpfs": lambda base: DirectoryTier(base / "shm" / "durable", node="n0"),
    "objects in files, read back": lambda base: ObjectTier(f"file://{base}/objects", node="n0", readback=True),
}


@pytest.fixture
def shm() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix=f"baftd-test-{os.getpid()}-", dir="/dev/shm") as directory:
        yield Path(directory)


@pytest.fixture(scope="module", autouse=True)
def _server_before_leaks_are_counted(object_process: ObjectServer) -> None:
    """Start the shared server first, so that the leak check does not attribute it to a test."""


@pytest.fixture(params=[*TIERS, "object store"])
def tier(request: pytest.FixtureRequest, tmp_path: Path, shm: Path) -> Tier:
    if request.param == "object store":
        server: ObjectServer = request.getfixturevalue("object_server")
        return ObjectTier(server.fresh_url(), node="n0", endpoint=server.endpoint)
    (tmp_path / "shm").symlink_to(shm)
    return TIERS[request.param](tmp_path)


def on_node(tier: Tier, node: str) -> Tier:
    """Return the same tier as opened by another node."""
    other = copy(tier)
    if isinstance(other, DirectoryTier):
        return DirectoryTier(Path(other.root), node=node)
    other.node = node  # type: ignore[attr-defined]
    return other


def ranks(shm: Path, world: int = 2, **more: object) -> list[Slot]:
    return [make_slot(shm, rank=rank, world=world, **more) for rank in range(world)]  # type: ignore[arg-type]


def test_a_new_tier_has_no_jobs(tier: Tier) -> None:
    checked: Tier = tier  # mypy
    assert checked.jobs() == []


def test_a_saved_checkpoint_is_listed_verified_and_fetched_unchanged(tier: Tier, shm: Path) -> None:
    slots = ranks(shm)
    saved = save(tier, slots)
    assert (saved.state, saved.world, saved.updates, saved.plan_digest) == ("complete", 2, 8, PLAN)
    assert saved.nbytes == sum(slot.length for slot in slots)
    assert tier.list("gpt") == [saved]
    assert tier.describe("gpt", saved.checkpoint) == saved
    assert tier.jobs() == ["gpt"]
    assert [line.ok for line in tier.verify("gpt", saved.checkpoint)] == [True, True]
    for slot in slots:
        memory = bytearray(b"\xaa" * (slot.length + 10))
        fetched = tier.fetch("gpt", saved.checkpoint, slot.rank, BufferSink(memoryview(memory)))
        assert memory[: slot.length] == slot.image
        assert memory[slot.length :] == b"\xaa" * 10
        assert (fetched.digests, list(fetched.chunks)) == (slot.digests, slot.chunks)
        assert fetched.record == saved.parts[slot.rank]
        assert (fetched.updates, fetched.world) == (8, 2)


@pytest.mark.parametrize("incremental", [None, IncrementalOptions()], ids=["full", "incremental"])
def test_a_first_write_digests_every_chunk_with_the_given_hasher(tier, shm, incremental):
    (slot,) = ranks(shm, 1)
    digested = []

    def hasher(offset, length):
        digested.append((offset, length))
        return plain_hasher(offset, length)

    slot.write(tier, "gpt", incremental=incremental, hasher=hasher)
    assert sorted(digested) == slot.chunks


def test_a_fetch_into_a_file_respects_the_offset_and_capacity(tier: Tier, shm: Path) -> None:
    (slot,) = ranks(shm, 1)
    saved = save(tier, [slot])
    with open(shm / "target", "w+b") as file:
        file.truncate(4096 + slot.length)
        tier.fetch("gpt", saved.checkpoint, 0, FileSink(file.fileno(), 4096, slot.length))
        file.seek(0)
        assert file.read() == bytes(4096) + slot.image
        with pytest.raises(NoRoom, match=f"{slot.length} bytes, but the destination holds only {slot.length - 1}"):
            tier.fetch("gpt", saved.checkpoint, 0, FileSink(file.fileno(), 4096, slot.length - 1))


def test_save_open_epoch_and_delete_are_idempotent(tier: Tier, shm: Path) -> None:
    slots = ranks(shm)
    first = save(tier, slots)
    assert save(tier, slots) == first
    tier.open_epoch("gpt", slots[0].token)
    tier.open_epoch("gpt", slots[0].token)
    assert tier.newest_token("gpt") == slots[0].token
    assert tier.delete("gpt", first.checkpoint) >= first.nbytes
    assert tier.delete("gpt", first.checkpoint) == 0
    assert tier.list("gpt") == []
    assert tier.describe("gpt", first.checkpoint) is None
    assert replace(save(tier, slots)) == first


def test_a_checkpoint_with_a_missing_shard_cannot_be_committed_fetched_or_verified(tier: Tier, shm: Path) -> None:
    slots = ranks(shm, 3)
    records = [slot.write(tier, "gpt") for slot in slots[:2]]
    (found,) = tier.list("gpt")
    assert found.state == "incomplete"
    assert "2 of 3 shards" in found.reason
    assert found.parts == tuple(records)
    assert not found.in_use
    with pytest.raises(VerificationFailed, match="one shard for each of 3 ranks"):
        commit(tier, slots[0], records)
    with pytest.raises(Degraded, match="is incomplete"):
        tier.fetch("gpt", found.checkpoint, 0, BufferSink(memoryview(bytearray(1 << 20))))
    unwritten = replace(records[1], rank=2)
    with pytest.raises(VerificationFailed, match=r"rank 2: .*missing.*share"):
        commit(tier, slots[0], [*records, unwritten])
    assert tier.list("gpt") == [found]
    assert not tier.verify("gpt", found.checkpoint)[0].ok
    assert not tier.verify("gpt", CheckpointId(1, 999))[0].ok


def commit(tier: Tier, slot: Slot, records: list[ShardRecord], **more: object) -> None:
    arguments: dict[str, object] = {
        "plan_digest": PLAN,
        "token": slot.token,
        "updates": slot.updates,
        "world": slot.world,
        **more,
    }
    tier.commit(CommitRequest("gpt", slot.checkpoint, records, **arguments))  # type: ignore[arg-type]


def test_a_commit_must_match_the_stored_shards_and_any_earlier_commit(tier: Tier, shm: Path) -> None:
    slots = ranks(shm)
    records = [slot.write(tier, "gpt") for slot in slots]
    for wrong in (
        replace(records[0], manifest_digest=bytes(16)),
        replace(records[0], root_digest=bytes(16)),
        replace(records[0], nbytes=1),
        replace(records[0], node="other"),
    ):
        with pytest.raises(VerificationFailed):
            commit(tier, slots[0], [wrong, records[1]])
    with pytest.raises(VerificationFailed, match="with 2 ranks"):
        commit(tier, slots[0], records[:1], world=1)
    commit(tier, slots[0], records)
    with pytest.raises(UsageError, match="already committed"):
        commit(tier, slots[0], records, plan_digest=b"another plan 012")


def test_a_shard_that_does_not_match_its_digests_is_not_stored(tier: Tier, shm: Path) -> None:
    slot = make_slot(shm)
    with open(slot.path, "r+b") as file:
        file.seek(4096 + slot.chunks[2][0] + 1)
        byte = file.read(1)
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte[0] ^ 1]))
    with pytest.raises(VerificationFailed, match=r"rank 0: .*rank-00000.*chunk 2 of"):
        slot.write(tier, "gpt")
    assert all((found.parts, found.nbytes) == ((), 0) for found in tier.list("gpt"))


def test_a_committed_checkpoint_rejects_a_different_shard(tier: Tier, shm: Path) -> None:
    saved = save(tier, ranks(shm))
    with pytest.raises(UsageError, match="is committed and cannot accept another shard of rank 1"):
        make_slot(shm, rank=1, world=2, seed=7).write(tier, "gpt")
    assert tier.list("gpt") == [saved]
    assert all(line.ok for line in tier.verify("gpt", saved.checkpoint))


def test_an_attempt_can_write_the_checkpoint_that_it_resumed_from(tier: Tier, shm: Path) -> None:
    """The checkpoint was only in memory. It keeps the fencing token of the attempt that saved it."""
    slots = ranks(shm)
    tier.open_epoch("gpt", token(2))
    with pytest.raises(Fenced):
        slots[0].write(tier, "gpt")
    records = [slot.write(tier, "gpt", by=token(2)) for slot in slots]
    with pytest.raises(Fenced):
        commit(tier, slots[0], records)
    commit(tier, slots[0], records, by=token(2))
    (saved,) = tier.list("gpt")
    assert (saved.state, saved.checkpoint, saved.token) == ("complete", CheckpointId(1, 8), token(1))
    assert all(line.ok for line in tier.verify("gpt", saved.checkpoint))
    tier.open_epoch("gpt", token(3))
    with pytest.raises(Fenced):
        slots[0].write(tier, "gpt", by=token(2))


def test_a_sweep_keeps_an_older_checkpoint_that_the_current_attempt_is_writing(tier: Tier, shm: Path) -> None:
    """Its fencing epoch is superseded, but the attempt that resumed from it is completing it on another node."""
    slots = ranks(shm)
    tier.open_epoch("gpt", token(2))
    other = on_node(tier, "n1")
    swept: list[str] = []

    def sweep(done: int = 0) -> None:
        with ThreadPoolExecutor(1) as pool:  # progress can be reported from within the store's event loop
            swept.extend(pool.submit(other.sweep, "gpt").result(60).lines)

    records = []
    for slot in slots:
        records.append(slot.write(tier, "gpt", by=token(2), progress=sweep))
        sweep()
    assert swept == []
    commit(tier, slots[0], records, by=token(2))
    assert all(line.ok for line in tier.verify("gpt", slots[0].checkpoint))


def test_a_later_write_sweeps_the_temporary_files_of_a_failed_one(tmp_path: Path, shm: Path) -> None:
    """Their writer is on another node, so its lease would keep them for half an hour."""
    tier = DirectoryTier(tmp_path, node="n0")
    slot = make_slot(shm, step=9, rank=0, world=2)
    left = Path(slot.write(tier, "gpt").path).with_name(WriterIdentity.for_node("n1", None).temporary(shard_name(1)))
    left.touch()
    tier.sweep("gpt", writing=slot.checkpoint)
    assert left.exists()
    tier.sweep("gpt", writing=CheckpointId(slot.checkpoint.epoch, 10))
    assert not left.exists()


def test_a_stale_fencing_token_cannot_write_commit_or_delete(tier: Tier, shm: Path) -> None:
    old, new = ranks(shm), ranks(shm, by=token(2))
    first = save(tier, old)
    uncommitted = make_slot(shm, step=9, rank=0, world=1)
    record = uncommitted.write(tier, "gpt")
    tier.open_epoch("gpt", token(2))
    for attempt in (
        lambda: save(tier, old),
        lambda: commit(tier, uncommitted, [record]),
        lambda: commit(tier, old[0], list(first.parts)),
        lambda: make_slot(shm, step=10).write(tier, "gpt"),
        lambda: tier.open_epoch("gpt", token(1)),
        lambda: tier.delete("gpt", first.checkpoint, token=token(1)),
    ):
        with pytest.raises(Fenced, match="epoch 1 was superseded by 2"):
            attempt()
    assert [one.state for one in tier.list("gpt")] == ["incomplete", "complete"]
    assert tier.newest_token("gpt") == token(2)
    second = save(tier, new)
    assert [one.checkpoint for one in tier.list("gpt")] == [CheckpointId(2, 8), CheckpointId(1, 9), CheckpointId(1, 8)]
    assert tier.delete("gpt", first.checkpoint, token=token(2)) > 0
    assert second in tier.list("gpt")


def test_a_fencing_epoch_belongs_to_one_attempt(tier: Tier, shm: Path) -> None:
    tier.open_epoch("gpt", token(3, attempt=1))
    with pytest.raises(Fenced, match=r"belongs to 0*1, not to 0*2"):
        tier.open_epoch("gpt", token(3, attempt=2))
    with pytest.raises(Fenced):
        make_slot(shm, by=token(3, attempt=2)).write(tier, "gpt")
    assert tier.newest_token("gpt") == token(3, attempt=1)


def test_jobs_are_listed_separately_and_invalid_names_are_refused(tier: Tier, shm: Path) -> None:
    save(tier, [make_slot(shm, job="a")], job="a")
    save(tier, [make_slot(shm, job="b", by=token(5))], job="b")
    assert tier.jobs() == ["a", "b"]
    assert [one.checkpoint.epoch for one in tier.list("a")] == [1]
    for name in ("../a", "a/b", "", "."):
        with pytest.raises(JobNameError):
            tier.list(name)


def test_cancellation_or_an_expired_deadline_aborts_an_operation(tier: Tier, shm: Path) -> None:
    slot = make_slot(shm)
    cancel = threading.Event()
    cancel.set()
    with pytest.raises(Degraded, match="canceled"):
        slot.write(tier, "gpt", cancel=cancel)
    with pytest.raises(Degraded, match="deadline"):
        slot.write(tier, "gpt", deadline=-1.0)
    assert all(found.nbytes == 0 for found in tier.list("gpt"))
    saved = save(tier, [slot])
    with pytest.raises(Degraded, match="canceled"):
        tier.verify("gpt", saved.checkpoint, cancel=cancel)
    with pytest.raises(Degraded, match="canceled"):
        tier.fetch("gpt", saved.checkpoint, 0, BufferSink(memoryview(bytearray(slot.length))), cancel=cancel)


def test_write_and_verify_report_progress_in_bytes(tier: Tier, shm: Path) -> None:
    slots = ranks(shm)
    reported: list[int] = []
    for slot in slots:
        slot.write(tier, "gpt", progress=reported.append)
        assert max(reported) == slot.length
        reported.clear()
    saved = save(tier, slots)
    tier.verify("gpt", saved.checkpoint, progress=reported.append)
    assert max(reported) == saved.nbytes


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"length": 1}, "chunks cover"),
        ({"digests": b""}, "digest bytes .* got 0 bytes"),
        ({"chunks": []}, "for each of 0 chunks"),
        ({"rank": 5}, "rank 5 is out of range for world size 1"),
        ({"token": token(9)}, "token of fencing epoch 9 cannot write"),
    ],
)
def test_an_inconsistent_write_request_is_refused(
    tier: Tier, shm: Path, change: dict[str, object], message: str
) -> None:
    slot = replace(make_slot(shm), **change)  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=message):
        slot.write(tier, "gpt")
    assert tier.jobs() == []
