"""The record of how an attempt was started, in the job's history and in the durable tier."""

from dataclasses import replace
from pathlib import Path

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.launch import Launcher, LaunchRecord
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.storage.base.launch import launch_tag, recover_launch

TEXT = (Path(__file__).parent / "golden" / "launch-1" / "record.txt").read_text().strip()


def test_the_record():
    record = LaunchRecord((Launcher("0123456789ab", 2, "ba9876543210"), Launcher("aaaaaaaaaaaa")), 0, 3, 5, 0)
    assert (LaunchRecord.from_text(TEXT), record.to_text()) == (record, TEXT)
    assert LaunchRecord.from_text(TEXT.replace("v1", "v2")) is None
    assert LaunchRecord.from_text(TEXT[:-3]) is None


def test_where_it_is_stored():
    epoch = EpochMetadata(FencingToken(6, "a" * 32), 8, None, launch=TEXT)
    assert epoch.to_record()["launch"] == TEXT
    assert EpochMetadata.from_record(epoch.to_record()) == epoch
    tag = launch_tag(epoch, 0.0)
    assert (tag.kind, tag.name, tag.checkpoint, tag.detail) == ("launch", "current", CheckpointId(6, 0), TEXT)
    assert recover_launch([tag], [replace(epoch, launch="")]) == [epoch]
