"""Slots outlive a rollback, and do not accumulate across restarts."""

from __future__ import annotations

import time

import pytest

from baft_client.snapshot.registration import wire_entry
from baftd.checkpoint.model.slot_state import SlotState
from baftd.errors import Degraded, NoRoom
from baftd.memory.slot_file import SlotFile
from baftd.wire.messages import Declare, Declared, Leave, RestoreRequest
from scripts.harness.daemon import RunDirs
from scripts.harness.numpy_trainer import TrainerProcess
from scripts.harness.zygote import Zygote
from tests.support.fakes.wire_rank import tensors
from tests.support.idle_job import MIB, attempt, run_job, slot_files, start_daemon
from tests.support.tmpfs import small_tmpfs


def in_memory(dirs: RunDirs) -> set[str]:
    """Return the names of the checkpoints in verified slots."""
    found = set()
    for path in slot_files(dirs, "job"):
        with SlotFile.open_rw(str(path)) as slot:
            header = slot.read_header()
        if header is not None and header.state is SlotState.VERIFIED:
            found.add(str(header.checkpoint))
    return found


def test_newest_step_survives_consecutive_rollbacks(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote, durable_keep="10") as daemon:
        run_job(run_dirs, "job", steps=6, save=range(6))
        for step in (5, 4, 3, 2, 1):
            daemon.request(RestoreRequest(job="job", step=step))
            if step == 4:
                daemon.restart()
        assert run_job(run_dirs, "job", steps=0, nbytes=2 * MIB) == 1
        assert "step-6.e1" in in_memory(run_dirs)
        run_job(run_dirs, "job", nbytes=2 * MIB)
        assert "step-6.e1" not in in_memory(run_dirs)
        assert len(slot_files(run_dirs, "job")) == 3


@pytest.mark.sample(1)
@pytest.mark.parametrize("nbytes", [MIB, 2 * MIB])
def test_fresh_start_keeps_the_old_branch_until_it_commits(run_dirs: RunDirs, node_zygote: Zygote, nbytes: int) -> None:
    with start_daemon(run_dirs, node_zygote, durable=False) as daemon:
        run_job(run_dirs, "job")
        for _ in range(2):
            daemon.restart()
            run_job(run_dirs, "job", steps=0, nbytes=nbytes, fresh=True)
            assert in_memory(run_dirs) == {"step-2.e1"}
        run_job(run_dirs, "job", steps=1, nbytes=nbytes, fresh=True)
        assert in_memory(run_dirs) == {"step-1.e4"}
        assert len(slot_files(run_dirs, "job")) == 3


def test_fresh_start_can_be_undone_from_memory(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote, durable=False) as daemon:
        run_job(run_dirs, "job")
        run_job(run_dirs, "job", steps=0, nbytes=2 * MIB, fresh=True)
        daemon.restart()
        daemon.request(RestoreRequest(job="job", step=2))
        assert run_job(run_dirs, "job") == 2
        assert len(slot_files(run_dirs, "job")) == 3


@pytest.mark.sample(1)
@pytest.mark.parametrize(("size", "nbytes"), [("8m", MIB), ("11m", 2 * MIB)])
def test_old_branch_yields_only_if_that_lets_training_start(
    run_dirs: RunDirs, node_zygote: Zygote, size: str, nbytes: int
) -> None:
    with small_tmpfs(run_dirs.shm, size), start_daemon(run_dirs, node_zygote, durable=False):
        run_job(run_dirs, "job")
        with pytest.raises(NoRoom):
            run_job(run_dirs, "job", nbytes=100 * MIB, fresh=True)
        assert in_memory(run_dirs) == {"step-2.e1"}
        run_job(run_dirs, "job", steps=4, nbytes=nbytes, fresh=True)
        assert in_memory(run_dirs) == {"step-4.e3"}


@pytest.mark.full
def test_process_that_exits_during_allocation_gets_no_slot(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote, durable=False), attempt(run_dirs, "job", leave=False) as rank:
        assert rank.token is not None
        # The daemon handles Declare in a task, so an exit can overtake it. Sending Leave first forces that order.
        rank.say(Leave(token=rank.token, rank=0, reason="exit"))
        declare = Declare(token=rank.token, rank=0, entries=[wire_entry(one) for one in tensors(0)], small_bytes=1)
        with pytest.raises(Degraded, match="exited while its slots were being allocated"):
            rank.request(declare, Declared)
        assert not slot_files(run_dirs, "job")


@pytest.mark.full
@pytest.mark.parametrize("kill", [True, False], ids=["killed", "finished"])
def test_restarts_do_not_add_slots(run_dirs: RunDirs, node_zygote: Zygote, kill: bool) -> None:
    with start_daemon(run_dirs, node_zygote, durable=False):
        run_job(run_dirs, "job")
        for restart in range(12 if kill else 3):
            with TrainerProcess(run_dirs, job="job", steps=10**6 if kill else 2, fresh=True, zygote=node_zygote) as one:
                if kill:
                    one.wait_for("resumed")
                    time.sleep(restart * 0.0005)  # spread the kills over the allocation
                    one.process.kill()
                assert (one.wait() != 0) == kill
        run_job(run_dirs, "job", fresh=True)
        assert len(slot_files(run_dirs, "job")) == 3
