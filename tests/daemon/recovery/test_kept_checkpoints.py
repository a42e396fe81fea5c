"""A restart reads only the kept checkpoints that it may resume from, and still falls back to any of them."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import shutil
from collections.abc import Callable
from contextlib import closing
from operator import methodcaller
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from baftd.checkpoint.model.history import BadSource
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.rollback import choose_checkpoint
from baftd.daemon.recovery import retry
from baftd.daemon.recovery import selection as _selection
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.recovery.preserve import Abandoned, preserve
from baftd.daemon.service import Service, ServiceHooks
from baftd.errors import NothingRestorable, TryAgain
from baftd.storage.base.retention import requested_tag
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.file_ops import OsFiles
from baftd.wire.messages import (
    RemoveReply,
    RemoveRequest,
    RestoreReply,
    RestoreRequest,
    Save,
    Saved,
    StatusReply,
    StatusRequest,
    VerifyReply,
    VerifyRequest,
)
from scripts.harness.daemon import RunDirs, wait_until
from tests.support.fakes.wire_rank import JOB, WireRank, start_of, together, train
from tests.support.images import make_slot, save

KEPT = 6


class WatchedFiles(OsFiles):
    """Records the steps whose shard manifests are read or whose directories are listed."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: set[int] = set()
        self.unreadable_step = 0

    def open(self, path: str, flags: int, mode: int = 0o666) -> int:
        if match := re.search(r"/step-(\d+)\.e\d+/rank-\d+\.manifest$", path):
            self.steps.add(int(match[1]))
            if int(match[1]) == self.unreadable_step:
                raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        return super().open(path, flags, mode)

    def listdir(self, path: str) -> list[str]:
        if match := re.search(r"/step-(\d+)\.e\d+$", path):
            self.steps.add(int(match[1]))
        return super().listdir(path)


@pytest.fixture
def files(run_dirs: RunDirs) -> WatchedFiles:
    """Store steps 1 to `KEPT` of two ranks."""
    tier = DirectoryTier(run_dirs.durable, node="node-a")
    for step in range(1, KEPT + 1):
        save(tier, [make_slot(run_dirs.base, step=step, rank=rank, world=2) for rank in range(2)])
    return WatchedFiles()


def with_daemon(run_dirs: RunDirs, files: WatchedFiles, work: Callable[[], None], keep: str = str(KEPT + 1)) -> None:
    def after_startup() -> None:
        rank = WireRank(run_dirs, 0, 2, "0" * 32)
        try:
            rank.hello()
        finally:
            rank.close()
        files.steps.clear()
        work()

    async def run() -> None:
        settings = run_dirs.settings(durable_dir=str(run_dirs.durable), durable_keep=keep)
        service = Service(settings, ServiceHooks(storage_ops=files))
        serving = asyncio.ensure_future(service.serve())
        try:
            await asyncio.to_thread(after_startup)
        finally:
            service.stop()
            await serving

    asyncio.run(run())


def resumed_step(run_dirs: RunDirs, attempt: str = "a") -> int:
    with start_of(run_dirs, 2, attempt * 32) as ranks:
        return ranks[0].plan.step


def shown_durable_step(operator: WireRank) -> int:
    """Return the first durable step that status shows. It has none while the daemon is asking the tier."""
    shown: list[int] = []

    def shows_one() -> bool:
        summary = operator.request(StatusRequest(job=JOB), StatusReply).progress[JOB].summary
        if "durable" in summary.checkpoints:
            shown.append(summary.checkpoints["durable"].step)
        return bool(shown)

    wait_until(shows_one, "a durable step in status")
    return shown[0]


def directory(run_dirs: RunDirs, step: int) -> Path:
    (found,) = (run_dirs.durable / JOB).glob(f"step-*{step}.e1")
    return found


def flip_last_byte(path: Path) -> None:
    data = path.read_bytes()
    path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def test_only_the_chosen_checkpoint_is_read_and_none_for_a_step_in_memory(
    run_dirs: RunDirs, files: WatchedFiles
) -> None:
    def restart_twice() -> None:
        with start_of(run_dirs, 2, "a" * 32) as ranks:
            assert (ranks[0].plan.step, files.steps) == (KEPT, {KEPT})
            train(ranks, KEPT + 1, KEPT + 1)
            together(ranks, WireRank.leave)
        files.steps.clear()
        assert resumed_step(run_dirs, "b") == KEPT + 1
        assert files.steps <= {KEPT + 1}

    with_daemon(run_dirs, files, restart_twice)


def test_retention_examines_only_the_checkpoints_that_it_counts_on(run_dirs: RunDirs, files: WatchedFiles) -> None:
    tier = DirectoryTier(run_dirs.durable, node="node-a")
    for step in (1, 2, 3, 4):
        tier.put_tag(JOB, requested_tag(CheckpointId(1, step), 0.0))
    os.truncate(directory(run_dirs, 5) / "rank-00001.safetensors", 100)

    def write_two() -> None:
        with start_of(run_dirs, 2, "a" * 32) as ranks:
            train(ranks, 7, 7)
            together(ranks, lambda rank: rank.request(Save(token=rank.token, rank=rank.rank, step=7), Saved))
            wait_until(lambda: 4 in files.steps, "step 4 replaces the damaged one among the newest three")
            train(ranks, 8, 8)
            together(ranks, lambda rank: rank.finish(8))
            wait_until(lambda: CheckpointId(1, 5) not in tier.checkpoint_ids(JOB), "retention")
        assert files.steps == {4, 5, 6, 7, 8}
        assert [stored.step for stored in tier.checkpoint_ids(JOB)] == [8, 7, 6, 4, 3, 2, 1]

    with_daemon(run_dirs, files, write_two, keep="auto")


def test_a_launch_that_finds_every_step_damaged_gets_a_way_out(run_dirs: RunDirs, files: WatchedFiles) -> None:
    for step in range(1, KEPT + 1):
        flip_last_byte(directory(run_dirs, step) / "rank-00000.safetensors")

    def restart() -> None:
        with pytest.raises(NothingRestorable, match=r"the script's own checkpoint.*use a new job name"):
            resumed_step(run_dirs)

    with_daemon(run_dirs, files, restart)


def test_damage_that_appears_at_any_stage_falls_back(run_dirs: RunDirs, files: WatchedFiles) -> None:
    os.truncate(directory(run_dirs, 6) / "rank-00001.safetensors", 100)  # The survey finds this,
    flip_last_byte(directory(run_dirs, 5) / "rank-00000.safetensors")  # only the load this,
    flip_last_byte(directory(run_dirs, 4) / "rank-00001.manifest")  # and the second plan this.

    def restart() -> None:
        assert (resumed_step(run_dirs), files.steps) == (3, {3, 4, 5, 6})

    with_daemon(run_dirs, files, restart)


@pytest.mark.parametrize("damaged", ["rank-00000.manifest", "rank-00000.safetensors"])
def test_a_fallback_that_cannot_be_read_is_not_skipped(
    run_dirs: RunDirs, files: WatchedFiles, monkeypatch: pytest.MonkeyPatch, damaged: str
) -> None:
    monkeypatch.setattr(retry, "RETRY_TIMEOUT", 0.0)
    flip_last_byte(directory(run_dirs, 6) / damaged)
    files.unreadable_step = 5

    def restart() -> None:
        with pytest.raises(TryAgain, match=r"step 5 .* is unavailable .* continue from step 4"):
            resumed_step(run_dirs)

    with_daemon(run_dirs, files, restart)


@pytest.mark.parametrize("selection", [{"step": 2}, {"at_most": 2}, {"step": 2, "epoch": 1}])
def test_an_operator_selects_an_old_step(run_dirs: RunDirs, files: WatchedFiles, selection: dict[str, int]) -> None:
    def select() -> None:
        operator = WireRank(run_dirs, 0, 2, "0" * 32)
        try:
            assert operator.request(RestoreRequest(job=JOB, **selection), RestoreReply).step == 2
        finally:
            operator.close()
        assert files.steps == {2, KEPT}
        files.steps.clear()
        with start_of(run_dirs, 2, "a" * 32) as ranks:
            assert (ranks[0].plan.step, files.steps) == (2, {2})
            assert (
                "step 3 (fencing epoch 1): abandoned: training resumed from an earlier step"
                in ranks[0].plan.passed_over
            )

    with_daemon(run_dirs, files, select)


def test_the_newest_durable_step_of_a_running_job_cannot_be_removed(run_dirs: RunDirs, files: WatchedFiles) -> None:
    durable = KEPT + 1

    def remove() -> None:
        with start_of(run_dirs, 2, "a" * 32) as ranks:
            train(ranks, durable, durable)
            together(ranks, lambda rank: rank.finish(durable))
        with start_of(run_dirs, 2, "b" * 32) as ranks, closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            train(ranks, durable + 1, durable + 3)
            with pytest.raises(TryAgain, match=f"it still needs step {durable}"):
                operator.request(RemoveRequest(job=JOB, step=durable), RemoveReply)

    with_daemon(run_dirs, files, remove)


@pytest.mark.parametrize("resumed", [KEPT - 1, 2], ids=["without_history", "after_a_rollback"])
def test_the_durable_step_that_a_running_job_resumed_from_cannot_be_removed(
    run_dirs: RunDirs, files: WatchedFiles, resumed: int
) -> None:
    def remove() -> None:
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            operator.request(RemoveRequest(job=JOB, step=KEPT), RemoveReply)
            if resumed != KEPT - 1:
                operator.request(RestoreRequest(job=JOB, step=resumed), RestoreReply)
            with start_of(run_dirs, 2, "a" * 32) as ranks:
                train(ranks, resumed + 1, resumed + 3)
                with pytest.raises(TryAgain, match=f"it still needs step {resumed}"):
                    operator.request(RemoveRequest(job=JOB, step=resumed), RemoveReply)
                operator.request(RemoveRequest(job=JOB, step=1), RemoveReply)
        kept = [found.checkpoint.step for found in DirectoryTier(run_dirs.durable, node="node-a").list(JOB)]
        assert min(kept) == 2
        assert resumed in kept

    with_daemon(run_dirs, files, remove)


@pytest.mark.parametrize("tells_coordinator", [True, False], ids=["current", "restored_by_an_earlier_release"])
def test_the_newest_durable_step_cannot_be_removed_after_a_rollback_is_undone(
    run_dirs: RunDirs, files: WatchedFiles, monkeypatch: pytest.MonkeyPatch, tells_coordinator: bool
) -> None:
    older, newest = KEPT + 1, KEPT + 2
    if not tells_coordinator:
        monkeypatch.setattr(_selection.Selection, "_is_selected_step_durable", Mock(return_value=False))

    def roll_back() -> None:
        for step, attempt in ((older, "a"), (newest, "b")):
            with start_of(run_dirs, 2, attempt * 32) as ranks:
                train(ranks, step, step)
                together(ranks, methodcaller("finish", step))
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            operator.request(RestoreRequest(job=JOB, step=older), RestoreReply)

    def undo_and_remove() -> None:
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            operator.request(RestoreRequest(job=JOB, step=newest), RestoreReply)
            with start_of(run_dirs, 2, "c" * 32) as ranks:
                train(ranks, newest + 1, newest + 5)
                with pytest.raises(TryAgain, match=f"it still needs step {newest}"):
                    operator.request(RemoveRequest(job=JOB, step=newest), RemoveReply)

    with_daemon(run_dirs, files, roll_back)
    with_daemon(run_dirs, files, undo_and_remove)  # This daemon's journal has `older` as the newest durable step.


def test_a_rollback_to_a_durable_step_shows_it_as_durable(run_dirs: RunDirs, files: WatchedFiles) -> None:
    def roll_back() -> None:
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            operator.request(RestoreRequest(job=JOB, step=2), RestoreReply)
            with start_of(run_dirs, 2, "a" * 32) as ranks:
                train(ranks, 3, 4)
                (job,) = operator.request(StatusRequest(job=JOB), StatusReply).jobs
        assert job.committed == {"memory": 4, "durable": 2}
        kept = [found.checkpoint.step for found in DirectoryTier(run_dirs.durable, node="node-a").list(JOB)]
        assert sorted(kept) == list(range(1, KEPT + 1))

    with_daemon(run_dirs, files, roll_back)


@pytest.mark.parametrize("is_quarantined", [False, True])
def test_a_step_selected_in_memory_is_durable_only_if_its_files_are_usable(
    run_dirs: RunDirs, files: WatchedFiles, monkeypatch: pytest.MonkeyPatch, is_quarantined: bool
) -> None:
    confirm = _selection.Selection._confirm

    async def quarantine_and_confirm(selection: _selection.Selection) -> None:
        coordinator = selection._context.coordinator
        history = await coordinator.history(JOB)
        damaged = BadSource(selection.plan.checkpoint, 1, "durable", "", "its checksum differs")
        await coordinator.source_failed(JOB, history.token, damaged)
        await confirm(selection)
        assert not selection.plan.is_durable

    def select() -> None:
        assert resumed_step(run_dirs) == KEPT  # This loads the step into memory.
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            assert operator.request(RestoreRequest(job=JOB, step=KEPT, force=True), RestoreReply).step == KEPT
            with start_of(run_dirs, 2, "b" * 32) as ranks:
                train(ranks, KEPT + 1, KEPT + 1)
                assert shown_durable_step(operator) == (KEPT - 1 if is_quarantined else KEPT)

    if is_quarantined:
        monkeypatch.setattr(_selection.Selection, "_confirm", quarantine_and_confirm)
    with_daemon(run_dirs, files, select)


@pytest.mark.parametrize("has_finished", [False, True], ids=["running", "finished"])
def test_status_follows_the_quarantine_of_the_newest_durable_step(
    run_dirs: RunDirs, files: WatchedFiles, has_finished: bool
) -> None:
    newest = KEPT + 1

    def damage_and_repair(operator: WireRank) -> None:
        (shard,) = (run_dirs.durable / JOB).glob(f"step-*{newest}.e2/rank-00001.safetensors")
        assert shown_durable_step(operator) == newest
        for expected in (KEPT, newest, KEPT):
            flip_last_byte(shard)
            operator.request(VerifyRequest(job=JOB, step=newest), VerifyReply)
            assert shown_durable_step(operator) == expected

    def work() -> None:
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            with start_of(run_dirs, 2, "a" * 32) as ranks:
                train(ranks, newest, newest)
                if has_finished:
                    together(ranks, methodcaller("finish", newest))
                else:
                    together(
                        ranks, lambda rank: rank.request(Save(token=rank.token, rank=rank.rank, step=newest), Saved)
                    )
                    damage_and_repair(operator)
            if has_finished:
                damage_and_repair(operator)

    with_daemon(run_dirs, files, work)


def test_status_drops_a_removed_step_of_a_finished_job(run_dirs: RunDirs, files: WatchedFiles) -> None:
    def remove() -> None:
        with start_of(run_dirs, 2, "a" * 32) as ranks:
            train(ranks, KEPT + 1, KEPT + 1)
            together(ranks, methodcaller("finish", KEPT + 1))
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            for step in (KEPT + 1, KEPT):
                assert shown_durable_step(operator) == step
                operator.request(RemoveRequest(job=JOB, step=step), RemoveReply)
            assert shown_durable_step(operator) == KEPT - 1

    with_daemon(run_dirs, files, remove)


def test_lost_steps_leave_out_an_abandoned_branch(run_dirs: RunDirs, files: WatchedFiles) -> None:
    def roll_back() -> None:
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            operator.request(RestoreRequest(job=JOB, step=2), RestoreReply)
            with start_of(run_dirs, 2, "a" * 32) as ranks:
                train(ranks, 3, 4)
                newest = operator.request(RestoreRequest(job=JOB, dry_run=True), RestoreReply)
                older = operator.request(RestoreRequest(job=JOB, step=1, dry_run=True), RestoreReply)
        assert (newest.step, newest.lost_steps) == (4, 0)
        assert (older.step, older.lost_steps) == (1, 3)

    with_daemon(run_dirs, files, roll_back)


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_lost_node_is_named_only_if_a_wanted_step_is_skipped(
    run_dirs: RunDirs, files: WatchedFiles, monkeypatch: pytest.MonkeyPatch, is_rolled_back: bool
) -> None:
    def resume() -> None:
        if is_rolled_back:
            with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
                operator.request(RestoreRequest(job=JOB, step=KEPT - 1), RestoreReply)
        else:
            (manifest,) = (run_dirs.durable / JOB).glob(f"step-*{KEPT}.e1/rank-*1.manifest")
            manifest.write_bytes(b"damaged")
        monkeypatch.setattr(Restorer, "unreachable_nodes", AsyncMock(return_value=["node-x"]))
        with start_of(run_dirs, 2, "a" * 32) as ranks:
            plan = ranks[0].plan
        assert plan.step == KEPT - 1
        assert any("may hold newer steps: node-x" in line for line in plan.passed_over) != is_rolled_back

    with_daemon(run_dirs, files, resume)


def test_a_step_without_a_checkpoint_points_to_at_most(run_dirs: RunDirs, files: WatchedFiles) -> None:
    def select() -> None:
        refused = pytest.raises(NothingRestorable, match="`baftd restore --at-most 99`")
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator, refused:
            operator.request(RestoreRequest(job=JOB, step=99), RestoreReply)

    with_daemon(run_dirs, files, select)


@pytest.mark.parametrize("selection", [{"step": 2}, {"at_most": 2}])
def test_a_selection_also_abandons_the_scripts_later_checkpoints(
    run_dirs: RunDirs, files: WatchedFiles, selection: dict[str, int]
) -> None:
    def select() -> None:
        with closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator:
            operator.request(RestoreRequest(job=JOB, **selection), RestoreReply)
        with start_of(run_dirs, 2, "a" * 32) as ranks:
            plan = ranks[0].plan
        assert choose_checkpoint(KEPT, plan.step, plan.rollback) == "rolled_back"

    with_daemon(run_dirs, files, select)


def test_a_selection_is_not_applied_if_the_step_to_return_to_vanishes(
    run_dirs: RunDirs, files: WatchedFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def preserve_and_lose(*args: Any) -> Abandoned:
        abandoned = await preserve(*args)
        shutil.rmtree(directory(run_dirs, KEPT))
        return abandoned

    def select() -> None:
        with (
            closing(WireRank(run_dirs, 0, 2, "0" * 32)) as operator,
            pytest.raises(TryAgain, match=f"a part of step {KEPT} became unavailable"),
        ):
            operator.request(RestoreRequest(job=JOB, step=2), RestoreReply)
        assert resumed_step(run_dirs) == KEPT - 1

    monkeypatch.setattr(_selection, "preserve", preserve_and_lose)
    with_daemon(run_dirs, files, select)
