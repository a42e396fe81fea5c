"""At INFO, a healthy start and an ordinary restart each print at most three lines per node, and no warning.

A warm restart also prints the one line that the manual promises, about what it has skipped.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import ExitStack, closing
from importlib.util import find_spec

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon
from tests.support.framework_jobs import framework_path
from tests.support.programs import logging_job
from tests.support.supervised import SupervisedRun

pytestmark = [pytest.mark.slow, pytest.mark.timeout(700)]

ENV = {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "BAFTD_INTERVAL": "auto"}
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")


def assert_quiet(run: SupervisedRun) -> None:
    status = run.process.wait(600)
    print(run.output)
    assert status == 0
    assert not re.findall(r"baftd: (?:warning|error).*", run.output)
    start, _, restart = run.output.partition("has trained")
    assert "Restart 1" in restart
    restart, warm_lines = re.subn(r"baftd: warm restart: .*", "", restart)
    assert warm_lines == 1
    for part in (start, restart):
        lines = re.findall(r"\bbaftd: .*", part)
        assert len([line for line in lines if not re.search("the last step|is durable|has finished", line)]) <= 3, lines


@pytest.mark.full
@pytest.mark.parametrize("ranks", [2, pytest.param(8, marks=pytest.mark.full)])
def test_torchrun(ranks, launch, run_dirs):
    command = [*TORCHRUN, "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), interval="auto"):
        assert_quiet(launch([*command, logging_job.__file__, "torch"], "--max-restarts=1", env=ENV))


@pytest.mark.full
@pytest.mark.parametrize("framework", ["mindspore", "jax"])
def test_other_adapters(framework, launch, run_dirs, monkeypatch):
    if framework == "jax":
        monkeypatch.setenv("PYTHONPATH", str(framework_path("jax")), prepend=os.pathsep)
    elif find_spec(framework) is None:
        pytest.skip("MindSpore is not installed")
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), interval="auto"):
        assert_quiet(launch([sys.executable, logging_job.__file__, framework], "--max-restarts=1", env=ENV))


@pytest.mark.full
def test_two_nodes(node_zygote):
    command = [*TORCHRUN, "--nproc-per-node=2", logging_job.__file__, "torch"]
    flags = ("--job=demo", "--nnodes=2", "--max-restarts=1")
    with Cluster(2, zygote=node_zygote, interval="auto") as cluster, ExitStack() as stack:
        nodes = cluster.nodes.values()
        runs = [stack.enter_context(closing(SupervisedRun(one.dirs, command, *flags, env=ENV))) for one in nodes]
        for run in runs:
            assert_quiet(run)
            assert re.search(r"attempt 1 is over: .*rank 3.* On this node, .* Restart 1", run.output)
