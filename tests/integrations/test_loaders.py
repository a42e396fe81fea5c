"""One table of loaders against every PyTorch front end: interrupted runs get the batches of a run without baftd."""

from __future__ import annotations

from itertools import pairwise
from uuid import uuid4

import pytest

from tests.support.framework_jobs import Jobs
from tests.support.loaders import ATTACHABLE, BATCHES, LOADERS, REPLAYED
from tests.support.torch_jobs import shared_daemon

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAM = "tests.support.programs.loader_job"
STOPS = (19, 20, BATCHES, BATCHES + 1, BATCHES + 21)
"""Late in an epoch, right after a seek, at the epoch's end, before all workers have delivered, and in a later epoch."""
MAX_READS = 15
"""Batches that may be read before the first step. That includes those which workers and wrappers load ahead."""
QUICK = {
    "batches": "prefetcher",
    "attached": "persistent",
    "accelerate": "history",
    "lightning": "own_generators_persistent",
    "transformers": "persistent",
}
CASES = [
    pytest.param(front_end, loader, marks=[] if loader == quick else [pytest.mark.full])
    for front_end, quick in QUICK.items()
    for loader in (ATTACHABLE if front_end == "attached" else LOADERS)
]


@pytest.fixture(scope="module")
def jobs(make_torch_zygote):
    with make_torch_zygote(PROGRAM) as zygote, shared_daemon() as daemon:
        yield Jobs(zygote, PROGRAM, daemon.dirs)


@pytest.mark.sample("transformers-persistent")
@pytest.mark.parametrize(("front_end", "loader"), CASES)
def test_loader_resumes_exactly(jobs, front_end, loader):
    config, job = {"front_end": front_end, "loaders": [loader]}, uuid4().hex
    expected = jobs.run(**config).check().reports[0]["seen"]
    assert len(expected) == 3 * BATCHES
    stops = list(STOPS)
    if (front_end, loader) == ("attached", "stateful_stream"):
        stops[3] += 1  # its workers' RNGs are restored only once the pass has a probe
    for start, stop in pairwise([0, *stops, 3 * BATCHES]):
        # A generator in the training process still belongs in `extra`, for checkpoints between epochs.
        run = jobs.run(**config, job=job, stop=stop).check(forgets_state=loader == "own_generators")
        assert run.reports[0]["seen"] == expected[start:stop], f"resumed at step {start}\n{run.output}"
        assert "dataloader_" not in run.output
        assert loader in REPLAYED or run.reports[0]["reads"] <= MAX_READS, f"resumed at step {start}\n{run.output}"


@pytest.mark.full
@pytest.mark.parametrize("front_end", QUICK)
def test_persistent_validation_workers_continue_their_random_transforms(jobs, front_end):
    config, job = {"front_end": front_end, "loaders": ["no_workers"], "validates": True}, uuid4().hex
    expected = jobs.run(**config).check().reports[0]["seen"]
    assert expected[10][2] not in (None, expected[20][2])
    for start, stop in pairwise([0, 5, 13, 16, 45]):
        assert jobs.run(**config, job=job, stop=stop).check().reports[0]["seen"] == expected[start:stop], start


@pytest.mark.full
def test_one_rank_replays_while_another_seeks(jobs):
    """Accelerate begins each pass with a collective, which the second attempt of one rank must not repeat."""
    config = {"front_end": "accelerate", "loaders": ["counter", "first_sample"], "world": 2}
    expected = jobs.run(**config, stop=30).check().reports
    jobs.run(**config, job="ranks", stop=22).check()
    run = jobs.run(**config, job="ranks", stop=30).check()
    assert [each["seen"] for each in run.reports] == [each["seen"][22:] for each in expected]
    assert run.output.count("so all 10 are read again") == 1
