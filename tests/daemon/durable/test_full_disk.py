"""A durable directory with room for little more than what retention keeps."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from baftd.daemon.durable.writer import DurableWriter
from baftd.errors import NoRoom
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.numpy_trainer import TrainerProcess
from tests.support.tmpfs import small_tmpfs


def kept(disk: Path) -> list[str]:
    """Names of the checkpoints that are there."""
    return sorted(name for name in os.listdir(disk / "fault") if name.startswith("step-"))


def test_a_write_waits_for_what_retention_is_deleting(run_dirs: RunDirs, tmp_path: Path) -> None:
    """Two checkpoints fit, three do not: each write needs the room of the one that is being deleted."""
    with (
        small_tmpfs(tmp_path / "disk", "5m") as disk,
        Daemon(run_dirs, durable_dir=str(disk), durable_every="2 steps", durable_keep="1") as daemon,
        TrainerProcess(run_dirs, steps=40, elements=60_000) as trainer,
    ):
        assert trainer.wait() == 0, trainer.events
        assert (disk / "fault" / "step-40.e1" / "MANIFEST").exists()
        assert daemon.status().counters["internal_errors"] == 0
        # `finish` waits for the last step, not for retention, which removes the one before it only then.
        wait_until(lambda: kept(disk) == ["step-40.e1"], lambda: f"only the last step: {kept(disk)}")


@pytest.mark.parametrize("retained", [True, False])
def test_a_write_that_finds_no_room_is_repeated_where_some_was_made_meanwhile(retained: bool) -> None:
    """Retention may have come to its end between the failure in a thread and the event loop that hears of it."""
    tries: list[int] = []

    async def write(*given: Any, **more: Any) -> str:
        tries.append(len(tries))
        if len(tries) > 1:
            return "written"
        if retained:
            await writer._run_retention(job, order)
        raise NoRoom("the file system is full")

    async def body() -> None:
        await writer._write_with_retry(job, order, order)

    coordinator = SimpleNamespace(is_multi_node=False)
    context: Any = SimpleNamespace(workers=SimpleNamespace(durable=write), coordinator=coordinator)
    job: Any = SimpleNamespace(name="job", token=None)
    order: Any = SimpleNamespace(work=None)
    writer = DurableWriter(context, context, SimpleNamespace())  # type: ignore[arg-type]
    if retained:
        asyncio.run(body())
    else:
        with pytest.raises(NoRoom):
            asyncio.run(body())
    assert len(tries) == 1 + retained
