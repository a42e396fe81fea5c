"""The record of `baftd selftest`, which trainers of later releases read."""

from pathlib import Path

from baftd.tools.selftest.record import NodeKind, Record, Retry, read_record, write_record

GOLDEN = Path(__file__).parent / "golden" / "selftest-1" / "record.json"
DRIVERS = {"Ascend driver": "25.2.0", "CANN": "8.5.0"}
NODE = NodeKind(mindspore="0123456789abcdef", machine="aarch64", device="npu", models=["0xd802"], drivers=DRIVERS)


def test_version_1_is_written_and_read_and_no_other(tmp_path):
    environ, record = {"XDG_CACHE_HOME": str(tmp_path)}, Record(node=NODE, outcome="passed", slowdown=0.004)
    write_record(record, environ)
    file = tmp_path / "baftd" / "selftest-f8af2893b2dbf794.json"
    assert file.read_text() == GOLDEN.read_text()
    assert read_record(NODE, environ) == record
    text = GOLDEN.read_text()
    for other in (text.replace('"version":1', '"version":2'), text.replace("25.2.0", "25.3.0"), "{"):
        file.write_text(other)
        assert read_record(NODE, environ) is None


def test_version_1_may_have_an_expiry(tmp_path):
    environ = {"XDG_CACHE_HOME": str(tmp_path)}
    record = Record(node=NODE, outcome="unusable", reason="busy", retry=Retry(tests=2, after=1800000000.0))
    write_record(record, environ)
    (file,) = (tmp_path / "baftd").iterdir()
    assert file.read_text() == GOLDEN.with_name("retry.json").read_text()
    assert read_record(NODE, environ) == record
