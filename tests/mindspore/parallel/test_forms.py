"""Kill and resume the forms of MindSpore's tutorials: a step under `mindspore.jit`, and `mindspore.data_sink`."""

from __future__ import annotations

from typing import Any

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.auto_parallel import GraphJobs, assert_resumes, assert_same_steps, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

FORMS: dict[str, dict[str, Any]] = {
    "pipeline": {"world": 2, "stages": 2},
    "sharded_optimizer": {"world": 2, "shard_optimizer": True},
    "compiled_network": {"world": 2, "shards": 2, "compiles": "network"},
    "carried_state": {"world": 2, "shards": 2, "carries": True},
    "carried_in_a_pipeline": {"world": 2, "stages": 2, "carries": True, "saves_sums": True},
    "sinking": {"world": 1, "sink_size": 2},
    "sinking_shards": {"world": 2, "shards": 2, "sink_size": 1},
}


@pytest.fixture
def forms(graphs: Zygote, daemon: Daemon) -> GraphJobs:
    return GraphJobs(graphs, daemon.dirs, program="tests.support.programs.mindspore_forms_job")


@pytest.mark.sample("sinking")
@pytest.mark.parametrize("form", FORMS)
def test_resumes_bit_for_bit(forms: GraphJobs, form: str) -> None:
    _, restart = assert_resumes(forms, kill=9, **FORMS[form])
    assert "begins_anew" not in restart.output


@pytest.mark.full
def test_a_script_may_switch_from_compiling_the_network_to_compiling_the_step(forms: GraphJobs) -> None:
    options: dict[str, Any] = {"world": 2, "shards": 2}
    forms.run(job="job", kill=6, compiles="network", **options).check_killed()
    assert_same_steps(forms.run(job="job", **options).check(), forms.run(**options).check())


@pytest.mark.full
def test_a_checkpoint_that_lacks_the_step_and_the_sums_loads(forms: GraphJobs) -> None:
    options: dict[str, Any] = {"job": "job", "world": 2, "shards": 2, "carries": True}
    forms.run(kill=6, compiles="network", omits=True, env={"BAFTD_ACCEPT": "unsaved_state"}, **options).check_killed()
    restart = forms.run(**options).check()
    assert min(steps_of(restart)) == 6
    warning = next(line for line in restart.output.splitlines() if "begins_anew" in line)
    assert all(name in warning for name in ("accu_grads.", "global_step", "hidden_cache"))


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"world": 1, "sink_size": 1, "positions": False}, "ckpt.data_sink(train_step, data, sink_size)"),
        ({"world": 2, "stages": 2, "carries": True}, "extra={'accu_grads': cell.accu_grads}"),
    ],
    ids=["data_sink", "accumulators"],
)
def test_a_job_that_would_lose_state_is_stopped(forms: GraphJobs, options: dict[str, Any], advice: str) -> None:
    output = forms.run(job="job", **options).output
    assert "NotResumable" in output
    assert advice in output
