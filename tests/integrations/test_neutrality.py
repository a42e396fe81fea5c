"""A run with baftd has the same losses, final RNG state and errors as a run without it.

Each case compares a snapshot at every step, standby snapshots, and a run whose own code fails.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, framework_path

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PROGRAMS = "tests.support.programs"
OBSERVER = f"{PROGRAMS}.neutrality_job"
FAILING_LOSS = 6


@dataclass(frozen=True)
class Program:
    """A test program, the packages that it needs, and the modules to import before it."""

    name: str
    frameworks: tuple[str, ...] = ()
    preload: tuple[str, ...] = ()


@dataclass(frozen=True)
class Case:
    """The program's `arguments`, and those that turn baftd on and off. "JOB" stands for a unique name."""

    flavor: str
    arguments: Any
    on: Any = field(default_factory=lambda: {"job": "JOB"})
    off: Any = field(default_factory=dict)
    has_standby: bool = True


LOOP = Program("torch_neutrality_loop", preload=("torch._dynamo",))
TRAINER = Program("transformers_job")
ACCELERATE = Program("accelerate_job")
LIGHTNING = Program("lightning_job")
DEEPSPEED = Program("deepspeed_job", ("deepspeed",))
MEGATRON = Program("megatron_job", ("megatron",))
TITAN = Program("torchtitan_job", ("torchtitan",), ("torch._dynamo",))
MINDSPORE = Program("mindspore_job")
MINDFORMERS = Program("mindformers_job", ("mindformers-2.0", "mindformers"), ("scripts.harness.mindformers_deepseek4",))


def mindspore_case(flavor: str, kind: str) -> Case:
    arguments = ["--kind", kind, "--out", ".", "--steps", "12"]
    return Case(flavor, arguments, ["--job", "JOB"], ["--no-baft"], has_standby=flavor == "cpu")


CASES = {
    "torch-cuda-offload": (LOOP, Case("cuda", {"device": "cuda", "offload": True})),
    "torch-cpu-offload": (LOOP, Case("cpu", {"offload": True})),
    **{f"torch-{each}": (LOOP, Case(each, {"device": each})) for each in ("cpu", "cuda", "npu", "other")},
    **{
        f"dcp-{each}": (LOOP, Case(each, {"device": each, "through_dcp": True}, has_standby=False))
        for each in ("cpu", "cuda", "npu")
    },
    "trainer-cpu": (TRAINER, Case("cpu", {"output": "output"})),
    "trainer-cuda": (TRAINER, Case("cuda", {"output": "output", "args": {"use_cpu": False}})),
    "accelerate-cpu": (ACCELERATE, Case("cpu", {})),
    "accelerate-cuda": (ACCELERATE, Case("cuda", {})),
    "lightning-cpu": (LIGHTNING, Case("cpu", {})),
    "lightning-cuda": (LIGHTNING, Case("cuda", {"trainer": {"accelerator": "cuda", "devices": 1}})),
    "deepspeed-cpu": (DEEPSPEED, Case("cpu", {"stage": 2})),
    "megatron-cpu": (MEGATRON, Case("cpu", {})),
    **{
        f"{name}-cuda": (replace(LOOP, frameworks=(name,)), Case("cuda", {"framework": name}))
        for name in ("deepspeed", "megatron")
    },
    "torchtitan-cpu": (TITAN, Case("cpu", {}, {"job": "JOB", "folder": "JOB"}, {"baftd": False}, has_standby=False)),
    "torchtitan-cuda": (TITAN, Case("cuda", {}, {"job": "JOB", "folder": "JOB"}, {"baftd": False}, has_standby=False)),
    **{
        f"mindspore-{flavor}-{kind}": (MINDSPORE, mindspore_case(flavor, kind))
        for flavor in ("cpu", "Ascend")
        for kind in ("loop", "pynative", "graph")
    },
    "mindformers-cpu": (MINDFORMERS, Case("cpu", {"mode": 1})),
    "mindformers-Ascend": (MINDFORMERS, Case("Ascend", {"mode": 1}, has_standby=False)),
}  # fmt: skip


@pytest.fixture(scope="module")
def program(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture(scope="module")
def zygote(program: Program, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Zygote]:
    path = [framework_path(name) for name in program.frameworks]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LOCAL_DEFAULT_PATH", str(tmp_path_factory.mktemp("logs")))  # MindFormers' log files
        running = Zygote(*program.preload, f"{PROGRAMS}.{program.name}", OBSERVER, path=path)
    with running:
        yield running


@pytest.mark.parametrize(("program", "case"), CASES.values(), ids=CASES, indirect=["program"], scope="module")
@pytest.mark.sample(1)
def test_baftd_does_not_change_a_run(
    program: Program, case: Case, zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs
) -> None:
    jobs, env = Jobs(zygote, OBSERVER, run_dirs), {}
    if program is MINDFORMERS:
        command = [sys.executable, "-m", "baft_mindspore.integrations.mindformers"]
        env["REGISTER_PATH"] = subprocess.check_output(command, text=True, timeout=60).strip()

    def run(job: str, fail_at: int = 0) -> Any:
        more = case.on if job else case.off
        if isinstance(more, list):
            arguments: Any = [*case.arguments, *(each.replace("JOB", job) for each in more)]
        else:
            arguments = case.arguments | {name: job if value == "JOB" else value for name, value in more.items()}
        ended = jobs.run(
            program=f"{PROGRAMS}.{program.name}", flavor=case.flavor, arguments=arguments, fail_at=fail_at,
            env=env, timeout=200,
        )  # fmt: skip
        return ended.check().reports[0]

    expected, failed = run(""), run("", fail_at=FAILING_LOSS)
    assert len(expected["losses"]) > FAILING_LOSS
    assert expected.pop("snapshots") == []
    assert failed["error"] is not None
    for kind, interval in (("scheduled", "1 step"), ("standby", "1000 steps"))[: 1 + case.has_standby]:
        with Daemon(run_dirs, zygote=node_zygote, interval=interval, durable_dir=str(run_dirs.durable)):
            actual = run(kind)
            assert kind in actual.pop("snapshots")
            assert actual == expected, kind
            if kind == "scheduled":
                actual = run("failing", fail_at=FAILING_LOSS)
                assert (actual["losses"], actual["error"]) == (failed["losses"], failed["error"])
