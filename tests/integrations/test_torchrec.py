"""Kill, resume and reshard jobs that use the real TorchRec and FBGEMM's CPU kernels."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from safetensors.torch import load_file

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.cli import Cli
from tests.support.framework_jobs import Jobs, digest, framework_path

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PROGRAM = "tests.support.programs.torchrec_job"


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    with Zygote(PROGRAM, path=[framework_path("torchrec")]) as server:
        yield server


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


def test_a_dlrm_resumes_exactly_reshards_and_exports(jobs: Jobs, cli: Cli) -> None:
    same, moved = "all-rowwise-scheduled", "all-adagrad"
    killed = jobs.run(mode="crash", cases=[same, moved], world=2).check_killed()
    resumed = jobs.run(mode="resume", cases=[same], world=2).check()
    assert resumed.reports == [{same: each[same]} for each in killed.reports]
    assert "state_not_" not in killed.output + resumed.output

    (alone,) = jobs.run(mode="reshard", cases=[moved], alone=True).check().reports
    assert alone[moved]["saved"] == killed.reports[0][moved]["saved"]
    assert sum(name.endswith("momentum1") for name in alone[moved]["saved"]) == 6

    target = jobs.dirs.base / "exported"
    code, _, errors = cli(
        "export", "--job", same, "--weights-only", "--to", str(target), "--durable-dir", str(jobs.dirs.durable)
    )
    assert code == 0, errors
    (file,) = target.glob("*.safetensors")
    exported = {name.removeprefix("model."): digest({"": each}) for name, each in load_file(file).items()}
    assert exported == {name: each for name, each in killed.reports[0][same]["final"].items() if "/" not in name}


@pytest.mark.full
@pytest.mark.parametrize(
    "case",
    ["one-sgd", "rows-adagrad-warmup", "sequence-adagrad", "grid-rowwise", "rows-rowwise-half", "all-adagrad-nested"],
)
def test_other_models_resume_exactly(jobs: Jobs, case: str) -> None:
    killed = jobs.run(mode="crash", cases=[case], world=2).check_killed()
    resumed = jobs.run(mode="resume", cases=[case], world=2).check()
    assert resumed.reports == killed.reports
    assert "state_not_" not in killed.output + resumed.output


@pytest.mark.full
def test_per_row_state_reshards_unless_the_columns_change(jobs: Jobs) -> None:
    cases = ["rows-rowwise-warmup", "all-rowwise"]
    saved = jobs.run(mode="crash", cases=cases, world=2).check_killed().reports[0]
    (loaded,) = jobs.run(mode="reshard", cases=cases, alone=True).check().reports
    assert loaded[cases[0]]["saved"] == saved[cases[0]]["saved"]
    assert "cannot reshard" in loaded[cases[1]]
    assert "column.weight.sum" in loaded[cases[1]]


@pytest.mark.full
def test_one_rank_reshards_to_two(jobs: Jobs) -> None:
    case = "all-adagrad"
    (saved,) = jobs.run(mode="crash", cases=[case], alone=True).check_killed().reports
    for loaded in jobs.run(mode="reshard", cases=[case], world=2).check().reports:
        assert loaded[case]["saved"] == saved[case]["saved"]


@pytest.mark.full
def test_every_rank_refuses_what_cannot_be_saved(jobs: Jobs) -> None:
    reasons = {
        "one-sgd-cached": "compute kernel is 'fused_uvm_caching'",
        "rows-rowwise-ema": "changes weights during the forward pass",
        "one-sgd-processed": "it is a ShardedFeatureProcessedEmbeddingBagCollection",
        "one-sgd-fully": "FULLY_SHARDED",
        "one-sgd-wrapped": "unknown kind of KeyedOptimizer",
    }
    for errors in jobs.run(mode="resume", cases=list(reasons), world=2).check().reports:
        for case, reason in reasons.items():
            assert reason in errors[case]
