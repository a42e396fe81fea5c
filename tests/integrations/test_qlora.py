"""QLoRA with the real bitsandbytes on the CPU and on the simulated device."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from baftd.run.auto_attach import AutoAttach
from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.cli import Cli
from tests.support.framework_jobs import Jobs, framework_path
from tests.support.logs import unexpected_warnings
from tests.support.transformers_jobs import Trainers

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

PROGRAM = "tests.support.programs.qlora_job"
FULL = pytest.mark.full
ON_DEMAND = {"BAFTD_INTERVAL": "1000 steps"}


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM, path=[framework_path("quantization"), framework_path("trl")]) as server:
        yield server


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


@pytest.fixture
def trainers(jobs: Jobs) -> Trainers:
    return Trainers(jobs, "qlora")


@pytest.fixture
def cli(daemon: Daemon, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Cli:
    return Cli(daemon.dirs, capsys, monkeypatch)


@pytest.mark.parametrize(
    ("quantization", "world"),
    [("nf4-double", 1), *(pytest.param(*each, marks=FULL) for each in [("fp4", 1), ("int8", 1), ("nf4-double", 2)])],
)
def test_trainer_resumes_exactly_and_exports_its_adapter(
    trainers: Trainers, cli: Cli, quantization: str, world: int
) -> None:
    run = trainers.check_resume([3], quantization=quantization, world=world)
    assert unexpected_warnings(run.output) == []

    export = ("restore", "--job", "gpt", "--format", "huggingface", "--to")
    code, document = cli.json(*export, "adapter")
    assert (code, len(document["notes"])) == (0, 1), document
    loaded = trainers.finish(quantization=quantization, adapter="adapter")
    assert loaded["adapter"] == run.reports[0]["result"]["adapter"]

    code, document = cli.json(*export, "full", "--module", "base_model.model")
    assert code != 0
    assert "cannot export quantized weights" in str(document)


@FULL
def test_two_ranks_resume_as_one(trainers: Trainers) -> None:
    trainers.run(quantization="nf4-double", world=2, kill=3).check_killed()
    config: Any = {"enable": {"reshard": True}, "args": {"per_device_train_batch_size": 4}}
    assert trainers.finish(quantization="nf4-double", **config)["starts"] == [3]


@FULL
@pytest.mark.parametrize("trl", [False, True])
def test_resumes_under_auto_attach(trainers: Trainers, daemon: Daemon, trl: bool) -> None:
    auto = AutoAttach("gpt", daemon.dirs.base / "records")
    trainers.check_resume([3], quantization="nf4-double", trl=trl, enable={"auto": True}, env=auto.environment({}))
    assert auto.report().attached == ["gpt"]


@pytest.mark.full
@pytest.mark.parametrize("check", ["other_base_models", "tables_in_auxiliary_state"])
def test_a_resume_is_exact_or_refused(jobs: Jobs, check: str) -> None:
    jobs.run(check=check, env=ON_DEMAND).check()


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"kinds": ["nf4", "nf4-double", "int8"]}, id="cpu"),
        pytest.param({"kinds": ["nf4-double"], "device": "cuda"}, id="simulated-skip-frozen", marks=FULL),
        pytest.param({"kinds": ["nf4"], "device": "cuda", "skips": False}, id="simulated-default", marks=FULL),
    ],
)
def test_bytes_moved_in_steady_state(jobs: Jobs, options: dict[str, Any]) -> None:
    jobs.run(check="steady_state", **options, env=ON_DEMAND, timeout=300).check()
