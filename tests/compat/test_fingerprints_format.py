"""The fingerprints in a slot, which a trainer writes and a daemon of another release reads and computes again."""

from pathlib import Path

import numpy as np
import pytest

from baft_client.engine.base import Segment
from baft_client.engine.factory import load_engine
from baftd.checkpoint.serialization import fingerprints
from baftd.checkpoint.serialization.fingerprints import Fingerprints, max_record_bytes, sample_stored, tensor_id
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.memory.control import ControlPage

GOLDEN = Path(__file__).parent / "golden" / "fingerprints-1" / "record.bin"
ATTEMPT = "5e" * 16
DATA = bytes(number % 251 for number in range(48_000))


def reader(data):
    return lambda offset, length: data[offset : offset + length]


def example():
    entries = [TensorEntry(name, "F32", (100,), 400, global_shape=(200,), ranges=((0, 100),)) for name in "ab"]
    itemsizes = bytes([4, fingerprints.ON_DEVICE])
    samples = b"".join(sample_stored(reader(DATA), 8, 400, itemsize) for itemsize in itemsizes)
    return Fingerprints(ATTEMPT, 7, b"".join(map(tensor_id, entries)), itemsizes, samples, bytes(range(16)), 0.25)


def read(record, attempt=ATTEMPT, step=7):
    return Fingerprints.read(reader(DATA + record), range(100, len(DATA + record)), attempt, step)


def test_version_1_is_written_and_read():
    assert example().encode() == GOLDEN.read_bytes()
    assert read(GOLDEN.read_bytes()) == example()
    assert len(GOLDEN.read_bytes()) <= max_record_bytes(2)


def test_a_stale_damaged_or_newer_record_is_absent(monkeypatch):
    record = GOLDEN.read_bytes()
    assert [read(record, step=8), read(record, attempt="0" * 32), read(b""), read(bytes(64))] == [None] * 4
    assert not any(read(record[:at] + bytes([record[at] ^ 1]) + record[at + 1 :]) for at in range(len(record)))
    with monkeypatch.context() as patch:
        patch.setattr(fingerprints, "VERSION", 2)
        newer = example().encode()
    assert read(newer) is None


@pytest.mark.parametrize("kind", ["auto", "python"])
def test_the_daemon_computes_the_samples_of_every_engine(tmp_path, kind):
    array = np.frombuffer(DATA, np.uint8)
    with ControlPage.create(tmp_path / "control", rank=0) as page:
        engine = load_engine(page, prefer=kind)
        try:
            for itemsize in (1, 2, 4, 8, 12, 16):
                for nbytes in (count * itemsize for count in (1, 15, 16, 17, 1000)):
                    table = engine.prepare([Segment(array.ctypes.data, 0, nbytes, itemsize)])
                    assert engine.canary(table) == sample_stored(reader(DATA), 0, nbytes, itemsize)
        finally:
            engine.stop()
