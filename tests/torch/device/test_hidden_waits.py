"""Which jobs on the simulated device say that their compute times cannot be measured."""

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.device.torch_build import build_backend
from tests.support.framework_jobs import Jobs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAM = "tests.support.programs.torch_hidden_waits_job"
EXPECTED = {("ddp", 1): False, ("awaited", 1): False, ("blocking", 1): True, ("blocking", 2): False, ("fsdp", 1): True}
"""By the kind of model and the ranks per node."""


def test_fsdp_and_blocking_collectives_between_nodes_hide_waits(make_torch_zygote, node_zygote, run_dirs):
    build_backend()
    with make_torch_zygote(PROGRAM) as zygote, Daemon(run_dirs, zygote=node_zygote):
        run = Jobs(zygote, PROGRAM, run_dirs).run(world=2, cases=list(EXPECTED)).check()
    assert [report["found"] for report in run.reports] == [list(EXPECTED.values())] * 2
