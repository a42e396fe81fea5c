"""The record of a rollback, in the job's history and in the durable tier."""

from dataclasses import replace
from pathlib import Path

import msgpack
from msgspec import structs

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.rollback import Rollback
from baftd.storage.base.rollback import read_rollback, rollback_tag

GOLDEN = Path(__file__).parent / "golden" / "rollback-1"
ROLLBACK = Rollback(2, 500, 510, 530, is_settled=True)
EPOCH = EpochMetadata(FencingToken(3, "a" * 32), 8, None, rollback=ROLLBACK, initial_step=500)


def test_the_epoch_record():
    stored = msgpack.unpackb((GOLDEN / "epoch.msgpack").read_bytes())
    assert EpochMetadata.from_record(stored) == EPOCH
    assert msgpack.unpackb(msgpack.packb(EPOCH.to_record())) == stored


def test_the_tag():
    details = (GOLDEN / "tag-details.txt").read_text().splitlines()
    for rollback, detail in zip((ROLLBACK, Rollback(2, None)), details, strict=True):
        tag = rollback_tag(rollback, 0.0)
        assert (tag.kind, tag.name, tag.checkpoint, tag.detail) == ("rollback", "current", CheckpointId(2, 0), detail)
        assert read_rollback([tag]) == structs.replace(rollback, reached_step=0, is_settled=False)


def test_an_unreadable_tag_abandons_every_step():
    tag = rollback_tag(ROLLBACK, 0.0)
    for unreadable in (replace(tag, detail="v2 500:510"), replace(tag, detail="", error="bad checksum")):
        assert read_rollback([unreadable]).abandons(1)
