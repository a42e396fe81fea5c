"""Test the launch callback in an executed pipeline, whose Send and Receive nodes come from MindSpore's partitioner."""

from __future__ import annotations

import os

import pytest

from baft_mindspore._launch.build import build_library
from baft_mindspore._versions import installed_version
from scripts.harness.auto_parallel import environment
from scripts.harness.auto_parallel.build import find_mindspore
from scripts.harness.daemon import Daemon
from tests.support.auto_parallel import GraphJobs, assert_resumes, graph_zygote, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PROGRAM = "tests.support.programs.mindspore_graph_gaps_job"
RECEIVES = 2
"""Per stage and step: one for each micro-batch."""


@pytest.mark.sample("False")
@pytest.mark.parametrize("overflow", [False, True])
def test_a_pipeline_copies_in_its_receive_gaps_and_resumes_bit_for_bit(overflow: bool, daemon: Daemon) -> None:
    with graph_zygote(PROGRAM) as zygote:
        build_library(find_mindspore(), installed_version("mindspore"), os.environ)
        env = environment(daemon.dirs.base / "sockets", threads=2) | {"BAFTD_LAUNCH_CALLBACK": "true"}
        jobs = GraphJobs(zygote, daemon.dirs, program=PROGRAM)
        reference, restart = assert_resumes(jobs, env=env, world=2, stages=2, overflow=overflow, epochs=4, kill=8)
    assert "Memory leak detected" not in reference.output, "MindSpore has freed a constant; see handover.cc"
    assert any(step.get("overflow") for step in steps_of(restart).values()) == overflow
    for stage in restart.reports:
        assert stage["torn"] == 0
        assert len(stage["gaps"]) >= 3, "the daemon plans windows soon after a restart"
        for snapshot in stage["gaps"]:
            assert (snapshot["gate"], snapshot["windows"]) == ("launch_callback", RECEIVES)
            assert snapshot["in_windows"] == snapshot["after_receives"][-1] == snapshot["bytes"] > 0
