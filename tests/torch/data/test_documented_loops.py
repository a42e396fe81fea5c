"""The loops in docs/pytorch.md end with the same weights after a SIGKILL."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Zygote
from tests.support.check import assert_exact
from tests.support.framework_jobs import Jobs, Run
from tests.support.torch_versions import IS_TORCH_2_6

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PROGRAM = "tests.support.programs.documented_loop"
on_cpu = pytest.mark.skipif(IS_TORCH_2_6, reason="FSDP1 on the CPU is tested with newer versions of torch only")


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM) as running:
        yield running


def attempts(zygote: Zygote, *configs: dict[str, Any]) -> Run:
    """Run the attempts of one job on a new daemon, and return the last. All others must be killed."""
    with closing(RunDirs()) as dirs, Daemon(dirs):
        jobs = Jobs(zygote, PROGRAM, dirs)
        for config in configs[:-1]:
            jobs.run(**config).check_killed()
        return jobs.run(**configs[-1]).check()


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("config", "kill"),
    [
        pytest.param({"loop": "prefetch"}, 7, id="prefetch"),
        pytest.param({"loop": "epoch-start"}, 7, id="epoch-start", marks=pytest.mark.full),
        pytest.param({"loop": "epoch-start"}, 10, id="epoch-end", marks=pytest.mark.full),
        pytest.param({"loop": "batch-index"}, 3, id="batch-index", marks=pytest.mark.full),
        pytest.param({"loop": "fabric", "world": 2}, 7, id="fabric"),
        pytest.param({"loop": "fsdp1", "world": 2}, 7, id="fsdp1", marks=on_cpu),
        pytest.param({"loop": "fabric"}, 5, id="fabric-single", marks=pytest.mark.full),
        pytest.param(
            {"loop": "fsdp1", "world": 2, "use_orig_params": True}, 7, id="fsdp1-orig", marks=[on_cpu, pytest.mark.full]
        ),
    ],
)
def test_loop_resumes_exactly(zygote: Zygote, config: dict[str, Any], kill: int) -> None:
    expected = attempts(zygote, config)
    resumed = attempts(zygote, {**config, "kill": kill}, config)
    assert resumed.reports == [{**each, "steps": each["steps"][kill:]} for each in expected.reports]
    assert not re.search("inexact|not_restorable|rng_used|unsaved_state", expected.output + resumed.output)


@pytest.mark.full
def test_fabric_loop_reshards(zygote: Zygote) -> None:
    resumed = attempts(zygote, {"loop": "fabric", "world": 2, "kill": 7}, {"loop": "fabric"})
    assert resumed.reports[0]["steps"] == list(range(8, 16))
    assert "the data-parallel degree changed from 2 to 1, so epoch 1 continues" in resumed.output


@pytest.mark.full
@pytest.mark.parametrize(
    ("loop", "world"), [("prefetch", 1), ("batch-index", 1), ("fabric", 2), pytest.param("fsdp1", 2, marks=on_cpu)]
)
def test_baftd_check_says_exact(loop: str, world: int, tmp_path: Path) -> None:
    launcher = ["-m", "torch.distributed.run", f"--nproc-per-node={world}", f"--master-port={free_port()}"]
    command = [sys.executable, *(launcher if world > 1 else []), "-m", PROGRAM, json.dumps({"loop": loop})]
    assert_exact(command, options=("--steps", "12", "--kill-after", "7" if world > 1 else "3"), cwd=tmp_path)
