"""Tags in the directory and object tiers, and how pins interact with deletion."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.errors import TryAgain, UsageError
from baftd.storage.base.interface import Tier
from baftd.storage.base.manifests import decode_tag, encode_tag
from baftd.storage.base.tags import PIN, Tag
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.file_ops import OsFiles
from baftd.storage.objectstore.tier import ObjectTier
from tests.support.images import make_slot, save, token


def save_step(tier: Tier, shm: Path, step: int) -> CheckpointId:
    return save(tier, [make_slot(shm, step=step, world=1)]).checkpoint


def test_format_matches_the_golden_file() -> None:
    golden = (Path(__file__).parents[2] / "data/tags/v1.bin").read_bytes()
    tag = Tag("pin", "best", CheckpointId(2, 1500), 1700000000.5, "loss 0.25")
    assert decode_tag(golden, "v1.bin") == tag
    assert encode_tag(tag) == golden


def test_put_replaces_the_same_kind_and_name(any_tier: Tier) -> None:
    assert any_tier.tags("gpt") == []
    first = Tag(PIN, "best", CheckpointId(1, 2), 1.0)
    other_kind, moved = replace(first, kind="note"), replace(first, checkpoint=CheckpointId(1, 4), detail="x")
    for tag in (first, other_kind, moved):
        any_tier.put_tag("gpt", tag)
    assert any_tier.tags("gpt") == [other_kind, moved]
    for _ in range(2):
        any_tier.delete_tag("gpt", PIN, "best")
        assert any_tier.tags("gpt") == [other_kind]
    with pytest.raises(UsageError, match="invalid tag"):
        any_tier.put_tag("gpt", replace(first, name="a/b"))


def test_only_explicit_deletion_removes_a_pinned_checkpoint(any_tier: Tier, shm: Path) -> None:
    old, new = save_step(any_tier, shm, 2), save_step(any_tier, shm, 4)
    any_tier.put_tag("gpt", Tag(PIN, "best", old, 1.0))
    any_tier.put_tag("gpt", Tag("note", str(new), new, 1.0))
    before = any_tier.list("gpt")
    with pytest.raises(TryAgain, match="pinned"):
        any_tier.delete("gpt", old, token=token(1))
    assert any_tier.list("gpt") == before
    any_tier.delete("gpt", new, token=token(1))
    assert [tag.name for tag in any_tier.tags("gpt")] == ["best"]
    any_tier.delete("gpt", old)
    assert (any_tier.list("gpt"), any_tier.tags("gpt")) == ([], [])


def test_unreadable_tag_covers_every_checkpoint_it_could_refer_to(any_tier: Tier, shm: Path, disk: Path) -> None:
    old, new = save_step(any_tier, shm, 2), save_step(any_tier, shm, 4)
    for name in ("best", old):
        (disk / f"gpt/TAG-pin-{name}").write_bytes(b"garbage")
    found = [(tag.name, tag.checkpoint) for tag in any_tier.tags("gpt") if tag.error]
    assert found == [("best", old), ("best", new), (str(old), old)]
    any_tier.delete("gpt", old)
    with pytest.raises(TryAgain, match="pinned"):
        any_tier.delete("gpt", new, token=token(1))


@pytest.mark.parametrize("crash", [False, True])
def test_pin_written_just_before_the_manifest_is_removed_holds(shm: Path, disk: Path, crash: bool) -> None:
    tier = DirectoryTier(disk, node="n0", alive=lambda pid, start: False)
    checkpoint = save_step(tier, shm, 2)

    class Racing(OsFiles):
        def rename(self, source: str, target: str) -> None:
            tier.put_tag("gpt", Tag(PIN, "best", checkpoint, 1.0))
            super().rename(source, target)
            if crash:
                raise SystemExit

    with pytest.raises(SystemExit if crash else TryAgain):
        DirectoryTier(disk, node="n0", file_ops=Racing()).delete("gpt", checkpoint, token=token(1))
    tier.sweep("gpt")
    assert [line.ok for line in tier.verify("gpt", checkpoint)] == [True]


def test_object_deletion_is_visible_before_it_checks_for_pins(shm: Path, disk: Path) -> None:
    seen: list[bool] = []

    class Observed(ObjectTier):
        def tags(self, job: str) -> Sequence[Tag]:
            seen.extend(found.deleting for found in self.list(job))
            return super().tags(job)

    tier = Observed(f"file://{disk}", node="n0")
    tier.delete("gpt", save_step(tier, shm, 2), token=token(1))
    assert seen == [True]
