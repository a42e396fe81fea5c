"""Store which training has claimed which job, on the node of rank 0."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from baft_client.adapter.auto_attach.matching import TrainingRecord
from baftd.system.deadline import call_with_deadline, probe_write
from baftd.telemetry import get_logger

__all__ = ["Registry"]

LOCK_TIMEOUT = 60.0


class Registry:
    """One file per job number. Losing them is safe, because each checkpoint also holds its training's record."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude the command's other processes. Raise OSError if the directory cannot be written or locked."""
        call_with_deadline(self.directory, self._create)
        with (self.directory / "lock").open("ab") as file:
            deadline = time.monotonic() + LOCK_TIMEOUT
            while True:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    if time.monotonic() > deadline:
                        raise TimeoutError(f"{file.name} stayed locked for {LOCK_TIMEOUT:.0f} s") from None
                    time.sleep(0.01)
            yield

    def _create(self) -> None:
        for directory in (*reversed(self.directory.parents[:2]), self.directory):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        probe_write(self.directory)

    def read(self) -> dict[int, TrainingRecord]:
        """Return the records by job number, without damaged ones."""
        records = {}
        for path in self.directory.glob("*.json"):
            try:
                records[int(path.stem)] = msgspec.json.decode(path.read_bytes(), type=TrainingRecord)
            except (ValueError, msgspec.DecodeError) as error:
                get_logger("client").warning("training_record_ignored", path=str(path), reason=str(error))
        return records

    def write(self, number: int, record: TrainingRecord) -> None:
        """Replace a record atomically. Raise OSError if the directory cannot be written or hangs."""

        def write() -> None:
            temporary = self.directory / f"{number}.tmp"
            temporary.write_bytes(msgspec.json.encode(record))
            os.replace(temporary, self.directory / f"{number}.json")

        call_with_deadline(self.directory, write)
