"""A replica or parity buffer survives a restart of the daemon only if it is complete."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from baftd.memory.copy_files import BufferFile


@pytest.fixture
def buffer(tmp_path: Path) -> BufferFile:
    """Return a complete buffer whose metadata is its length."""
    buffer = BufferFile(str(tmp_path / "parity-0"))
    with open(buffer.begin(4), "wb") as file:
        file.write(b"data")
    buffer.publish(4)
    return buffer


@pytest.mark.parametrize(
    ("suffix", "content"), [("", b"da"), (".facts", b""), (".facts", b"\xc1"), (".facts", b"\x90")]
)
def test_damaged_buffer_is_removed(buffer: BufferFile, tmp_path: Path, suffix: str, content: bytes) -> None:
    assert buffer.load(int, int) == 4
    Path(buffer.path + suffix).write_bytes(content)
    assert buffer.load(int, int) is None
    assert not list(tmp_path.iterdir())


def test_new_write_invalidates_the_buffer_and_spares_its_readers(buffer: BufferFile) -> None:
    with buffer.open() as reader:
        with open(buffer.begin(4), "wb") as file:
            file.write(b"next")
        assert os.pread(reader, 4, 0) == b"data"
    assert buffer.load(int, int) is None
