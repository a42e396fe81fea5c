"""Kill and resume jobs that use the real torchao, or the optimizers of the real bitsandbytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, framework_path
from tests.support.logs import unexpected_warnings

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PROGRAM = "tests.support.programs.torchao_job"


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM, path=[framework_path("quantization")]) as server:
        yield server


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


def check_resume(jobs: Jobs, classes: dict[str, set[str]], **arguments: Any) -> None:
    """Check that each case ends like an uninterrupted run without baftd, and has tensors of these classes."""
    arguments |= {"cases": list(classes), "timeout": 250}
    expected = jobs.run(mode="reference", **arguments).check().reports
    killed = jobs.run(mode="crash", **arguments).check_killed()
    resumed = jobs.run(mode="resume", **arguments).check()
    assert resumed.reports == expected
    assert {case: set(found[1]) - {"Tensor"} for case, found in expected[0].items()} == classes
    assert unexpected_warnings(killed.output + resumed.output) == []


def test_int8_weights_and_an_8_bit_optimizer(jobs: Jobs) -> None:
    check_resume(jobs, {"int8-AdamW8bit": {"Int8Tensor", "OptimState8bit"}})


@pytest.mark.full
def test_other_weights_and_optimizers(jobs: Jobs) -> None:
    check_resume(
        jobs,
        {
            "nf4-AdamW4bit": {"NF4Tensor", "OptimState4bit"},
            "fp8-AdamWFp8": {"Float8Tensor", "OptimStateFp8"},
            "int8_training-AdamW8bit": {"Int8QuantizedTrainingLinearWeight", "OptimState8bit"},
        },
    )


@pytest.mark.full
def test_fsdp2_and_ddp(jobs: Jobs) -> None:
    check_resume(
        jobs,
        {
            "uneven-AdamW8bit-fsdp": {"OptimState8bit"},
            "float8_training-AdamW-fsdp": {"WeightWithDynamicFloat8CastTensor"},
            "int8_training-AdamW4bit-fsdp": {"Int8QuantizedTrainingLinearWeight", "OptimState4bit"},
            "plain-AdamW8bit-ddp": {"OptimState8bit"},
        },
        world=2,
    )


@pytest.mark.full
def test_resharding(jobs: Jobs) -> None:
    cases = ["float8_training-AdamW-fsdp", "plain-AdamW8bit-ddp", "plain-AdamW8bit-fsdp"]
    saved = jobs.run(mode="crash", cases=cases, world=2).check_killed().reports[0]
    for loaded in jobs.run(mode="reshard", cases=cases, world=4).check().reports:
        assert "(OptimState8bit) cannot be resharded" in loaded.pop(cases[2])
        assert loaded == {case: saved[case] for case in cases[:2]}


@pytest.mark.full
def test_a_compiled_update(jobs: Jobs) -> None:
    check_resume(jobs, {"int8-AdamW8bit": {"Int8Tensor", "OptimState8bit"}}, compiled=True)


@pytest.mark.full
@pytest.mark.parametrize("bits", [8, 4])
def test_trainer(jobs: Jobs, bits: int) -> None:
    check_resume(jobs, {f"adamw_torch_{bits}bit": {f"OptimState{bits}bit"}}, trainer=True)


@pytest.mark.full
def test_bitsandbytes_optimizers(jobs: Jobs) -> None:
    """On a CPU, the paged ones use ordinary memory."""
    names = ("AdamW8bit", "PagedAdamW8bit", "PagedAdamW32bit", "Lion8bit", "AdEMAMix8bit")
    check_resume(jobs, {f"plain-bnb_{name}": set() for name in names})
