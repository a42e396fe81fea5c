"""A writer that stalls and is fenced must not damage the checkpoint that a newer epoch completes in the meantime."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from baftd.checkpoint.model.ids import FencingToken
from baftd.errors import Fenced
from baftd.storage.base.interface import CommitRequest, IncrementalOptions, Tier
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.file_ops import OsFiles
from baftd.storage.objectstore.client import ObjectStoreClient
from baftd.storage.objectstore.tier import ObjectTier
from tests.support.images import PLAN, Slot, token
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
