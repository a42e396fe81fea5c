"""Ranks on the simulated device that are killed or replaced while their copies are stalled."""

from __future__ import annotations

import contextlib
import secrets
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from baftd.checkpoint.model.slot_state import SlotState
from baftd.memory.control import ControlPage
from baftd.memory.header import NO_DIGEST, SlotHeader
from baftd.memory.slot_file import SlotFile
from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until
from scripts.harness.zygote import Forked, Zygote
from tests.support.idle_job import slot_files
from tests.support.programs.device_rank import REPLICATED

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def launch(daemon: Daemon, zygote: Zygote, world: int) -> Iterator[list[Forked]]:
    """Start the ranks of a new attempt, and kill them afterwards."""
    attempt, env = secrets.token_hex(16), daemon.environ(exit_wait="2 s")
    ranks = [
        zygote.start(
            "tests.support.programs.device_rank", [str(rank), str(world), attempt], env=env, cwd=daemon.dirs.base,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )
        for rank in range(world)
    ]  # fmt: skip
    try:
        yield ranks
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait(30)
            rank.stdin.close()
            rank.stdout.close()


def run(ranks: list[Forked], *commands: str) -> list[str]:
    """Run each command on all ranks, and return the replies to the last."""
    for command in commands:
        for rank in ranks:
            rank.stdin.write(f"{command}\n".encode())
            rank.stdin.flush()
        replies = [rank.stdout.readline().decode().strip() for rank in ranks]
        assert all(replies), f"{command} failed"
    return replies


def read_header(path: Path) -> SlotHeader | None:
    with SlotFile.open_rw(str(path)) as slot:
        return slot.read_header()


def headers(dirs: RunDirs, rank: int) -> dict[int, SlotHeader]:
    """Return the headers of a rank's slots by step."""
    found = map(read_header, slot_files(dirs, "job"))
    return {header.step: header for header in found if header is not None and header.rank == rank}


def claim_finished_copy(dirs: RunDirs, rank: int) -> None:
    """Make the control page describe a finished copy of all weights, as if they had been in host memory before."""
    (path,) = look_for(dirs.shm, f"rank-{rank:05d}.control")
    nbytes = sum(tensor.nbytes for tensor in REPLICATED)
    with ControlPage.open(path) as page:
        for name, value in (("bytes_total", nbytes), ("bytes_copied", nbytes), ("engine", 3)):
            page.set(name, value)
        assert page.copied_by(page.get("pid"), page.get("pid_start")) == nbytes


@pytest.mark.sample(1)
@pytest.mark.parametrize("host_is_ahead", [False, True])
def test_rank_killed_during_the_copy_is_completed_from_its_replica(
    run_dirs: RunDirs, node_zygote: Zygote, host_is_ahead: bool
) -> None:
    with Daemon(run_dirs, zygote=node_zygote, durable_dir="off", slots="4") as daemon:
        with launch(daemon, node_zygote, 2) as ranks:
            survivor, victim = ranks
            run(ranks, "load", "begin", "seal", "begin", "seal", "begin")
            run([victim], "stall")
            wait_until(lambda: headers(run_dirs, 1)[3].root_digest != NO_DIGEST, "the salvage mark")
            if host_is_ahead:  # The victim's device never computes step 4, which the survivor seals.
                run(ranks, "begin")
            run([survivor], "seal")
            assert headers(run_dirs, 1)[3].state is SlotState.FILLING
            claim_finished_copy(run_dirs, 1)
            victim.kill()
            wait_until(lambda: "step_rescued" in daemon.log, lambda: daemon.log, timeout=30)
        with launch(daemon, node_zygote, 2) as ranks:
            assert run(ranks, "load") == ["3", "3"]


@pytest.mark.sample(1)
@pytest.mark.parametrize("event", ["nothing", "close", "daemon restart"])
def test_stalled_copy_cannot_reach_the_slots_of_a_successor(run_dirs: RunDirs, node_zygote: Zygote, event: str) -> None:
    with Daemon(run_dirs, zygote=node_zygote, durable_dir="off") as daemon:
        with launch(daemon, node_zygote, 1) as old:
            run(old, "load", "begin", "seal", "begin", "stall", "hurry")
            wait_until(lambda: headers(run_dirs, 0)[2].state is SlotState.VERIFIED, "the busy seal")
            (busy,) = [path for path in slot_files(run_dirs, "job") if read_header(path) == headers(run_dirs, 0)[2]]
            if event == "close":
                run(old, "close")
            elif event == "daemon restart":
                daemon.restart()
            with launch(daemon, node_zygote, 1) as new:
                assert run(new, "load") == ["2"]
                run(new, *["begin", "seal"] * 4)
                assert not busy.exists()
                run(old, "release")
        with launch(daemon, node_zygote, 1) as ranks:
            assert run(ranks, "load") == ["6"]


@pytest.mark.full
@pytest.mark.parametrize("daemon_is_down", [False, True])
def test_slots_of_an_exited_rank_are_reused(run_dirs: RunDirs, node_zygote: Zygote, daemon_is_down: bool) -> None:
    with Daemon(run_dirs, zygote=node_zygote, durable_dir="off") as daemon:
        with launch(daemon, node_zygote, 1) as old:
            run(old, "load", "begin", "seal", "begin", "stall", "hurry")
            before = slot_files(run_dirs, "job")
            if daemon_is_down:
                daemon.kill()
        if daemon_is_down:
            daemon.start()
        with launch(daemon, node_zygote, 1) as new:
            assert run(new, "load") == ["2"]
            run(new, "begin", "seal")
            assert slot_files(run_dirs, "job") == before
