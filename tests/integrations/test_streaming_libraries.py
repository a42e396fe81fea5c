"""With the real streaming libraries, interrupted runs get the batches of a run without baftd."""

from __future__ import annotations

import json
import os
import sys
from itertools import pairwise, product
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.check import assert_exact
from tests.support.framework_jobs import Jobs, framework_path
from tests.support.torch_jobs import shared_daemon

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PROGRAM = "tests.support.programs.stream_job"
BATCHES = 120
LATE = 103
"""Beyond the batches that are always replayed, and no multiple of the number of workers."""
MAX_READS = 45
WORKERS = {"none": {}, "three": {"workers": 3}, "persistent": {"workers": 2, "persistent": True}}
STATEFUL = ("mosaic", "litdata")
OTHERS = ("litdata_combined", "mosaic_in_dataloader", "webdataset", "webdataset_resampled")
CASES = [
    *product(STATEFUL + OTHERS, ["batches", "lightning"], WORKERS),
    *product([*STATEFUL, "webdataset_resampled"], ["fabric"], WORKERS),  # Fabric rejects a WebLoader
    *product(["litdata_weighted"], ["batches", "lightning"], ["none", "three"]),
]


@pytest.fixture(scope="module")
def jobs(make_torch_zygote):
    with make_torch_zygote(PROGRAM, path=[framework_path("streams")]) as zygote, shared_daemon() as daemon:
        jobs = Jobs(zygote, PROGRAM, daemon.dirs)
        jobs.run().check()  # writes the datasets
        yield jobs


def remove_mosaic_memory(directory):
    """Remove the shared memory that killed processes have left for the datasets in `directory`."""
    for registry in Path("/dev/shm").glob("*_locals"):
        if os.fsencode(directory) in registry.read_bytes():
            for path in registry.parent.glob(registry.name.replace("locals", "*")):
                path.unlink(missing_ok=True)


def seen_in(run):
    return run.check().reports[0]["seen"]


def samples_in(run, epoch):
    steps = [step for report in run.check().reports for step in report["seen"] if step["epoch"] == epoch]
    return [sample for step in steps for sample in step["batch"]]


def check_resumes(jobs, reference, stops, **config):
    """Restart after each of these steps, and compare every rank with `reference`. Return the runs by first step."""
    job, runs = uuid4().hex, {}
    for start, stop in pairwise([0, *stops]):
        run = runs[start] = jobs.run(**config, job=job, stop=stop).check()
        for report, expected in zip(run.reports, reference.check().reports, strict=True):
            assert report["seen"] == expected["seen"][start:stop], f"resumed at step {start}\n{run.output}"
        assert "[dataloader_" not in run.output, f"resumed at step {start}\n{run.output}"
    return runs


def test_litdata_resumes_twice_under_lightning_and_then_with_another_batch_size(jobs):
    config = {"library": "litdata", "front_end": "lightning", "batch_size": 24}
    reference = jobs.run(**config)
    config["job"] = uuid4().hex
    for start, stop in pairwise([0, 13, 15, 24]):
        assert seen_in(jobs.run(**config, stop=stop)) == seen_in(reference)[start:stop], start
    regrouped = jobs.run(**config | {"batch_size": 48})
    assert sorted(samples_in(regrouped, 2)) == sorted(samples_in(reference, 2)[4 * 24 :])


@pytest.mark.full
@pytest.mark.parametrize(("library", "front_end", "workers"), CASES)
def test_repeated_resumes_are_exact(jobs, library, front_end, workers):
    # A replayed stream cannot share the training process's RNG with the model.
    is_random = library in STATEFUL or workers != "none"
    config = {"library": library, "front_end": front_end, "is_random": is_random, **WORKERS[workers]}
    reference = jobs.run(**config)
    epochs = [step["epoch"] for step in seen_in(reference)]
    second, third = epochs.index(1), epochs.index(2)
    late = min(LATE, second - 5)
    stops = [late, second, second + 1, second + late, second + late + 1, third - 1, third + 7, third + 12]
    runs = check_resumes(jobs, reference, stops, **config)
    assert library not in STATEFUL or runs[second + late].reports[0]["reads"] <= MAX_READS


@pytest.mark.full
@pytest.mark.parametrize("workers", WORKERS)
@pytest.mark.parametrize("library", [*STATEFUL, "mosaic_in_dataloader", "webdataset"])
def test_a_resume_between_epochs_is_exact(jobs, library, workers):
    config = {"library": library, "front_end": "batches", "is_random": True, **WORKERS[workers]}
    check_resumes(jobs, jobs.run(**config), [BATCHES, 2 * BATCHES, 3 * BATCHES], between_epochs=True, **config)


@pytest.mark.full
@pytest.mark.parametrize("workers", ["none", "three"])
@pytest.mark.parametrize("library", STATEFUL)
def test_an_attached_loader_keeps_its_position(jobs, library, workers):
    config = {"library": library, "front_end": "attached", **WORKERS[workers]}
    check_resumes(jobs, jobs.run(**config), [LATE, BATCHES, BATCHES + 7, BATCHES + 11, 2 * BATCHES + 3], **config)


@pytest.mark.full
@pytest.mark.parametrize("library", STATEFUL)
def test_two_ranks_resume_with_a_partial_last_batch(jobs, library):
    config = {"library": library, "front_end": "batches", "world": 2, "workers": 2, "batch_size": 7, "is_random": True}
    reference = jobs.run(**config)
    length = len(seen_in(reference)) // 3
    check_resumes(jobs, reference, [5, length, length + 1, 2 * length - 1, 2 * length + 3], **config)


@pytest.mark.full
@pytest.mark.parametrize("change", [{"world": 2}, {"batch_size": 4}, {"workers": 2}], ids=lambda change: min(change))
@pytest.mark.parametrize("front_end", ["batches", "lightning"])
@pytest.mark.parametrize("library", STATEFUL)
def test_another_layout_gets_the_samples_that_the_loaders_own_resume_gives(jobs, library, front_end, change):
    config, name = {"library": library, "front_end": "batches"}, uuid4().hex
    jobs.run(**config, stop=BATCHES + 40, own_state=name).check()
    expected = jobs.run(**config, **change, own_state=name)
    config |= {"front_end": front_end, "job": name}
    jobs.run(**config, stop=BATCHES + 40).check()
    runs = [jobs.run(**config, **change, stop=stop) for stop in (BATCHES + 45, BATCHES + 50, BATCHES + 76, None)]
    for epoch in (1, 2):
        samples = [sample for run in runs for sample in samples_in(run, epoch)]
        assert sorted(samples) == sorted(samples_in(expected, epoch - 1)), [run.output for run in runs]
    assert samples == samples_in(expected, 1)


@pytest.mark.full
@pytest.mark.parametrize("library", STATEFUL)
def test_a_job_continues_from_a_state_that_the_script_has_loaded(jobs, library):
    config, name = {"library": library, "front_end": "batches", "workers": 3}, uuid4().hex
    expected = [step["batch"] for step in seen_in(jobs.run(**config))]
    jobs.run(**config, stop=BATCHES + 7, own_state=name).check()
    for start, stop in pairwise([BATCHES + 7, BATCHES + 11, BATCHES + 50, 2 * BATCHES + 3]):
        run = jobs.run(**config, job=name, own_state=name, stop=stop)
        assert [step["batch"] for step in seen_in(run)] == expected[start:stop], start


@pytest.mark.full
def test_a_mixture_in_persistent_workers_resumes_as_it_does_itself_and_is_reported(jobs):
    """Only the workers know which of their datasets have finished an epoch."""
    config, name = {"library": "litdata_weighted", "front_end": "batches", **WORKERS["persistent"]}, uuid4().hex
    jobs.run(**config, stop=150, own_state=name).check()
    jobs.run(**config, stop=150, job=name).check()
    run = jobs.run(**config, job=name)
    assert samples_in(run, 1) == samples_in(jobs.run(**config, own_state=name), 0)
    assert "dataloader_inexact" in run.output


@pytest.mark.full
@pytest.mark.parametrize("library", STATEFUL)
def test_check_says_exact(jobs, library):
    config = {"library": library, "front_end": "batches", "workers": 2, "batch_size": 40, "job": "job"}
    command = [sys.executable, "-c", f"from {PROGRAM} import main; main()", json.dumps(config), "report.json", "600"]
    env = {**os.environ, "PYTHONPATH": str(framework_path("streams"))}
    try:
        assert_exact(command, options=("--steps", "14", "--kill-after", "9"), env=env, cwd=jobs.dirs.base)
    finally:
        remove_mosaic_memory(jobs.dirs.base)


@pytest.mark.full
def test_a_shuffle_that_is_seeded_from_the_clock_is_reported(jobs):
    config = {"library": "webdataset_unseeded", "front_end": "batches", "batch_size": 12, "job": uuid4().hex}
    jobs.run(**config, stop=5).check()
    assert "dataloader_inexact" in jobs.run(**config, stop=8).check().output


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("library", "front_end", "package", "name"),
    [
        ("litdata", "batches", "litdata", "_worker_idx"),
        ("litdata", "lightning", "litdata", "_elastic_drop_first"),
        ("mosaic", "attached", "streaming", "_resume_shm"),
        ("webdataset_resampled", "fabric", "lightning", "_num_iter_calls"),
    ],
)
def test_a_release_without_a_private_name_is_refused(jobs, library, front_end, package, name):
    run = jobs.run(library=library, front_end=front_end, job=uuid4().hex, missing_name=[package, name])
    remove_mosaic_memory(jobs.dirs.base)
    assert (run.codes, run.reports) == ([1], [None])
    assert f"has no {name}, which an exact resume" in run.output
