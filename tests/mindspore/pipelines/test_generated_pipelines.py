"""Generated data pipelines yield the batches of a run without baftd, or a warning says what differs."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from contextlib import closing

import pytest

from scripts.harness.daemon import RunDirs
from tests.mindspore.pipelines.cases import Case, Stage, draw_case
from tests.mindspore.pipelines.oracle import UNVERIFIED
from tests.mindspore.pipelines.runner import Runner, open_runner

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.skipif(importlib.util.find_spec("mindspore") is None, reason="MindSpore is not installed"),
]

LATE = ((1, "late"),)
PER_EPOCH = {"loop": "by_epoch", "operations": ("shuffle",), "failures": LATE}
EXACT = {
    "plain_source": (Case(failures=LATE), set()),
    "plain_filter": (Case(operations=("filter",), collator=Stage("plain"), failures=LATE), set()),
    "relabeled_workers": (Case(workers="processes", change="array", **PER_EPOCH), set()),
    "sinking_stream": (Case(loop="sink", source="stream", order="counted", failures=LATE), {UNVERIFIED}),
    "rewritten_files": (Case(source="files", change="data", **PER_EPOCH), set()),
    "rows_changed_for_next_epoch": (
        Case(loop="by_epoch", source="slices", change="data", failures=((1, "last"),)),
        set(),
    ),
    "changed_operation": (Case(change="operation", **PER_EPOCH), set()),
    "reseeded_epochs": (Case(change="reseed", transform=Stage("numpy_rng"), **PER_EPOCH), {UNVERIFIED}),
    "stream_at_epoch_end": (Case(source="stream", order="counted", failures=((1, "last"),)), set()),
}
"""Cases that must be exact, with the warnings of their resume."""


@pytest.fixture(scope="module")
def runner() -> Iterator[Runner]:
    with closing(RunDirs()) as dirs, open_runner(dirs) as opened:
        yield opened


@pytest.mark.sample("relabeled_workers", "sinking_stream")
@pytest.mark.parametrize("name", EXACT)
def test_an_exact_case(runner: Runner, name: str) -> None:
    case, claims = EXACT[name]
    outcomes = runner.run(case)
    assert (outcomes["healthy"].is_exact, outcomes["healthy"].claims) == (True, set()), outcomes
    assert (outcomes["resumed"].is_exact, outcomes["resumed"].claims) == (True, claims), outcomes


@pytest.mark.sample("1", "4", "16", "18")
@pytest.mark.parametrize("seed", range(40))
def test_a_generated_case(runner: Runner, seed: int) -> None:
    case = draw_case(seed)
    assert not [fault for outcome in runner.run(case).values() for fault in outcome.faults], case
