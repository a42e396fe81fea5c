"""The names that `upload` exported in 0.5.0. They are internal, but cost little to keep."""

from baftd.storage.io.writer import TransferControl
from baftd.storage.objectstore import upload


def test_the_part_size_of_a_small_job():
    assert (upload.PART_BYTES, upload.MAX_CONCURRENT_PARTS) == (8 << 20, 8)
    assert [upload.part_size(length) >> 20 for length in (0, 11 << 30, 1000 << 30)] == [8, 8, 114]


def test_a_watchdog_without_a_retrier():
    now = 0.0
    watchdog = upload.TransferWatchdog("reading", TransferControl(lambda: now), 10.0)
    now = 9.0
    watchdog.record_progress()
    now = 18.0
    assert watchdog.abort_reason() is None
    now = 20.0
    assert "no part was transferred for 10 s" in watchdog.abort_reason().message
