"""A writer that stalls and is fenced must not damage the checkpoint that a newer epoch completes in the meantime."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import obstore
import pytest

from baftd.checkpoint.model.ids import FencingToken
from baftd.errors import Fenced
from baftd.storage.base.interface import CommitRequest, IncrementalOptions, Tier
from baftd.storage.base.paths import step_directory
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.file_ops import OsFiles
from baftd.storage.objectstore import retry
from baftd.storage.objectstore.client import ObjectStoreClient
from baftd.storage.objectstore.tier import ObjectTier
from tests.support.images import PLAN, Slot, make_slot, save, token
from tests.support.incremental import Model, read_back


@dataclass
class Stall:
    """Call `meanwhile` before the operation that follows `remaining` others."""

    remaining: int
    meanwhile: Callable[[], None]

    def before(self, operation: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            self.remaining -= 1
            if self.remaining == -1:
                self.meanwhile()
            return operation(*args, **kwargs)

        return call


def store(tier: Tier, slot: Slot, by: FencingToken, incremental: bool) -> None:
    record = slot.write(tier, "gpt", by=by, incremental=IncrementalOptions() if incremental else None)
    tier.commit(
        CommitRequest(
            "gpt", slot.checkpoint, [record], plan_digest=PLAN, token=slot.token, updates=slot.updates, world=1, by=by
        )
    )


@pytest.mark.parametrize(
    ("kind", "old_incremental", "new_incremental"),
    [*itertools.product(["directory"], [False, True], [False, True]), ("objects", False, False)],
)
def test_newer_epoch_keeps_its_checkpoint(
    shm: Path, disk: Path, kind: str, old_incremental: bool, new_incremental: bool
) -> None:
    if kind == "directory":
        owner, operations = OsFiles, ["rename", "link", "unlink"]
    else:
        owner, operations = ObjectStoreClient, ["list_objects", "children", "head", "put", "create", "remove"]
    for at in itertools.count():
        (root := disk / str(at)).mkdir()
        old, new = (
            DirectoryTier(root, node=node) if kind == "directory" else ObjectTier(f"file://{root}", node=node)
            for node in ("old", "new")
        )
        model = Model(shm, table=1 << 16, frozen=1 << 16)
        model.save(old)
        model.touch_rows("table", 0.1)
        slot = model.next_slot()
        stall = Stall(at, partial(store, new, slot, token(2), new_incremental))
        with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Fenced):
            for name in operations:
                patch.setattr(owner, name, stall.before(getattr(owner, name)))
            store(old, slot, slot.token, old_incremental)
        assert read_back(new, slot.checkpoint) == slot.image, f"stalled before operation {at}"
        model.check(new)
        if stall.remaining >= 0:
            break
        slot.path.unlink()
    assert at >= 3  # at least the data, the shard's manifest and the checkpoint's manifest


def test_a_fenced_commit_keeps_the_data_files_of_a_newer_epoch(shm: Path, disk: Path) -> None:
    """The newer epoch stores other bytes for the rank, in files that the fenced commit does not know."""
    old_slot = make_slot(shm)
    record = old_slot.write(DirectoryTier(disk, node="old"), "gpt")
    new, new_slot = DirectoryTier(disk, node="new"), make_slot(shm, seed=1)

    class StallsBeforeCleanup(OsFiles):
        def listdir(self, path: str) -> list[str]:
            if path.endswith(step_directory(old_slot.checkpoint)):
                store(new, new_slot, token(2), incremental=True)
            return super().listdir(path)

    request = CommitRequest(
        "gpt", old_slot.checkpoint, [record], plan_digest=PLAN, token=old_slot.token, updates=old_slot.updates, world=1
    )
    with pytest.raises(Fenced):
        DirectoryTier(disk, node="old", file_ops=StallsBeforeCleanup()).commit(request)
    assert read_back(new, new_slot.checkpoint) == new_slot.image


def test_a_commit_that_is_fenced_while_it_is_throttled_is_not_repeated(
    shm: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = ObjectTier(f"file://{disk}", node="old"), ObjectTier(f"file://{disk}", node="new")
    put = obstore.put_async

    async def throttle_first_commit(backend: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        if name.endswith("/MANIFEST"):
            monkeypatch.setattr(obstore, "put_async", put)
            await asyncio.to_thread(new.open_epoch, "gpt", token(2))
            raise RuntimeError("<Code>SlowDown</Code>")
        return await put(backend, name, *args, **kwargs)

    monkeypatch.setattr(obstore, "put_async", throttle_first_commit)
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)
    with pytest.raises(Fenced):
        save(old, [make_slot(shm)])
    assert [found.state for found in new.list("gpt")] == ["incomplete"]


def test_a_fenced_writer_keeps_the_shard_manifest_of_a_newer_epoch(
    shm: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = ObjectTier(f"file://{disk}", node="old"), ObjectTier(f"file://{disk}", node="new")
    new_slot = make_slot(shm, seed=1)
    records = []
    old.open_epoch("gpt", token(1))
    stall = Stall(0, lambda: records.append(new_slot.write(new, "gpt", by=token(2))))
    monkeypatch.setattr(ObjectStoreClient, "create", stall.before(ObjectStoreClient.create))
    with pytest.raises(Fenced):
        make_slot(shm).write(old, "gpt")
    request = CommitRequest(
        "gpt", new_slot.checkpoint, records, plan_digest=PLAN, token=token(1), updates=8, world=1, by=token(2)
    )
    new.commit(request)
    assert read_back(new, new_slot.checkpoint) == new_slot.image


def test_an_epoch_that_is_superseded_during_its_claim_does_not_open(
    disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = ObjectTier(f"file://{disk}", node="old"), ObjectTier(f"file://{disk}", node="new")
    stall = Stall(0, partial(new.open_epoch, "gpt", token(2)))
    monkeypatch.setattr(ObjectStoreClient, "create", stall.before(ObjectStoreClient.create))
    with pytest.raises(Fenced, match="superseded by 2"):
        old.open_epoch("gpt", token(1))
