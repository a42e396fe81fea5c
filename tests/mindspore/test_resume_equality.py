"""A killed and restarted run has the same losses as an uninterrupted one: Model.train, custom loops and two ranks.

The tests use real processes, a real daemon, and SIGKILL in the middle of a shuffled epoch. Losses are compared as
hexadecimal floats. There is no dropout, because MindSpore's CPU random operations ignore seeds.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon
from tests.support.rank_launch import Ended, Launcher, losses, weights

STEPS, KILLED = 18, 13
CASES = [
    ("graph", "adamw", 1), ("pynative", "adam", 1), ("loop", "momentum", 1), ("compiled", "sgd", 1),
    ("graph", "adam", 2),
]  # fmt: skip


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("kind", "optimizer", "world"),
    [pytest.param(*case, marks=[] if index else [pytest.mark.smoke]) for index, case in enumerate(CASES)],
)
@pytest.mark.sample(1)
def test_losses_after_a_kill_are_those_of_the_uninterrupted_run(
    kind: str, optimizer: str, world: int, daemon: Daemon, launcher: Launcher, tmp_path: Path
) -> None:
    def run(start: str, **more: str) -> Ended:
        env = daemon.environ()
        return launcher.run(kind, world, STEPS, tmp_path, env=env, start=start, optimizer=optimizer, **more)

    run("ref", no_baft="").check()
    assert -9 in run("1", kill=str(KILLED)).codes
    again = run("2").check()
    assert all(" torn 0 " in text for text in again.outputs), again.outputs
    (first,) = set(again.first_steps)
    assert first in (KILLED - 2, KILLED - 1)
    for rank in range(world):
        expected = {step: loss for step, loss in losses(tmp_path, "ref", rank).items() if step >= first}
        assert len(expected) == STEPS - first
        assert losses(tmp_path, "2", rank) == expected, f"rank {rank}"


@pytest.mark.full
@pytest.mark.timeout(240)
def test_data_parallel_ranks_come_and_go(daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    """Two ranks, one, two: weights and moments are those that were saved, and moving averages are some rank's."""
    before = ""
    for start, world, kill in (("a", 2, "7"), ("b", 1, "11"), ("c", 2, "15")):
        ended = launcher.run(
            "pynative", world, STEPS, tmp_path, env=daemon.environ(), start=start, kill=kill, reshard=""
        )  # fmt: skip
        assert -9 in ended.codes, ended.outputs
        if before:
            first = min(weights(tmp_path, start, 0))
            saved = weights(tmp_path, before, 0)[first]
            assert [weights(tmp_path, start, rank)[first] for rank in range(world)] == [saved] * world
        before = start
