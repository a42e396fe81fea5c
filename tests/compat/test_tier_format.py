"""The records of a durable tier. `directory.json` is what 0.6.0 wrote as `.durable.json`."""

from pathlib import Path

import msgspec
import pytest

from baftd.settings.durable_tier import TierRecord, read_record
from baftd.storage.base.manifests import StoreIdRecord

GOLDEN = Path(__file__).parent / "golden" / "tier-1"


@pytest.mark.parametrize(
    ("name", "record"),
    [
        ("directory.json", TierRecord(1, "/ckpt/gpt", "ab" * 16, "/ckpt")),
        ("url.json", TierRecord(1, "s3://bucket/prefix", "", "", "http://127.0.0.1:9")),
    ],
)
def test_version_1_is_written_and_read_and_no_other(tmp_path, name, record):
    assert msgspec.json.encode(record) == (GOLDEN / name).read_bytes()
    assert read_record(GOLDEN / name) == record
    (tmp_path / name).write_text((GOLDEN / name).read_text().replace('"version":1', '"version":2'))
    assert read_record(tmp_path / name) is None


def test_a_renewed_store_id_keeps_its_origin():
    record, data = StoreIdRecord(store="cd" * 16, origin="ab" * 16), (GOLDEN / "renewed-store").read_bytes()
    assert record.encode() == data
    assert StoreIdRecord.decode(data, "golden") == record
