"""A job whose updates are all skipped goes back to before its last one. Other overflows are healthy."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, framework_path
from tests.support.overflows import LAST_UPDATE, STEPS, STUCK, resumed_step

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

PROGRAM = "tests.support.programs.jax_overflow_job"
STORIES = {
    "dynamic scale": ("1 step", {"overflows": STUCK, "save_at": 3}, LAST_UPDATE - 1),
    "guard": ("1 step", {"overflows": STUCK, "save_at": 3, "is_fixed": True}, LAST_UPDATE - 1),
    "rare snapshots": ("5 steps", {"overflows": list(range(9, 201)), "steps": 200}, 5),
    "guard with rare snapshots": ("5 steps", {"overflows": STUCK, "is_fixed": True}, 5),
    "warm-up": ("1 step", {"overflows": list(range(1, 60)), "scale": 2.0**70}, STEPS),
    "skipped batches": ("1 step", {"overflows": [9], "skips": STUCK[1:]}, STEPS),
    "guard skips batches": ("1 step", {"overflows": [9], "skips": STUCK[1:], "is_fixed": True}, STEPS),
    "guard recovers": ("5 steps", {"overflows": [*STUCK[:-10], *STUCK[-8:]], "is_fixed": True}, STEPS),
}


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    with Zygote(PROGRAM, path=[framework_path("jax")]) as running:
        yield running


@pytest.mark.sample("dynamic scale")
@pytest.mark.parametrize("name", STORIES)
def test_resumed_step(zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs, name: str) -> None:
    interval, story, expected = STORIES[name]
    run_dirs.more |= {"interval": interval, "strict": "true", "durable_dir": str(run_dirs.durable)}
    with Daemon(run_dirs, zygote=node_zygote):
        assert resumed_step(Jobs(zygote, PROGRAM, run_dirs), **story) == expected
