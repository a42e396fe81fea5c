"""Kill and resume MindFormers' own Llama and Qwen3 on several ranks. A run has two epochs of 6 steps.

Only Llama runs as a pipeline. MindSpore's CPU backend refuses `lazy_inline`, and without it the front end fails on the
`Morph` operators of Qwen3's micro-batches.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from baft_mindspore.integrations import mindformers as integration
from baftd.supervision.environment import GRAPH_CACHE_VARIABLE, RUN_ID_VARIABLE
from scripts.harness.auto_parallel import environment
from scripts.harness.daemon import ROOT, Daemon
from scripts.harness.zygote import Zygote
from tests.support.auto_parallel import GraphJobs, assert_resumes, assert_same_steps, graph_zygote, losses_of, steps_of
from tests.support.framework_jobs import Run, framework_path

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]

PROGRAM = "tests.support.programs.mindformers_parallel_job"
COMMON: dict[str, Any] = {"epochs": 2, "env": {"REGISTER_PATH": str(Path(integration.__file__).parent)}}


@pytest.fixture(scope="module")
def zygote(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Zygote]:
    path = [framework_path("mindformers-2.0"), framework_path("mindformers")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LOCAL_DEFAULT_PATH", str(tmp_path_factory.mktemp("mindformers")))  # for its log files
        running = graph_zygote(PROGRAM, plugins=["scripts.harness.auto_parallel.transformer_kernels"], path=path)
    with running:
        yield running


@pytest.fixture
def trainer(zygote: Zygote, daemon: Daemon) -> GraphJobs:
    return GraphJobs(zygote, daemon.dirs, program=PROGRAM)


def assert_learns(run: Run) -> None:
    losses = list(losses_of(run).values())
    assert not any(step["overflow"] for step in steps_of(run).values())
    assert losses[-1] < 0.99 * losses[0]


@pytest.mark.full
def test_a_pipeline_resumes_and_continues_from_an_import(trainer: GraphJobs) -> None:
    """The trainer calls `Model.build` for its own checkpoint of step 6, which the restart then does not load."""
    options = {**COMMON, "world": 2, "stages": 2, "micro_batches": 2, "sink_size": 2}
    reference = trainer.run(**options).check()
    assert_learns(reference)
    assert_same_steps(trainer.run(job="job", kill=10, **options).check_killed(), reference)

    output = trainer.dirs.base / "output-job"
    command = [sys.executable, "-m", "baftd.cli.main", "import", str(output), "--job", "imported"]
    subprocess.run(command, env=trainer.dirs.environ(), cwd=ROOT, timeout=120, check=True)
    imported = trainer.run(job="imported", **options).check()
    assert list(steps_of(imported)) == [8, 10, 12]
    assert_same_steps(imported, reference)

    own_resume = {"load_checkpoint": str(output / "checkpoint"), "resume_training": True}
    restart = trainer.run(job="job", config=own_resume, **options).check()
    assert list(steps_of(restart)) == [10, 12]
    assert restart.output.count("which was not loaded") >= 2
    assert_same_steps(restart, reference)


@pytest.mark.full
@pytest.mark.parametrize("section", ["trainer", "callbacks"])
def test_a_replaced_node_lacks_its_own_files(trainer: GraphJobs, section: str) -> None:
    config = {"trainer.auto_register": "baft.BaftCheckpoint"} if section == "trainer" else {}
    options = {**COMMON, "world": 2, "stages": 2, "micro_batches": 2, "sink_size": 1}
    reference = trainer.run(**options).check()
    options |= {"job": "job", "has_local_disks": True, "config": config}
    trainer.run(kill=9, **options).check_killed()
    shutil.rmtree(trainer.dirs.base / "rank-1/output")
    restart = trainer.run(**options).check()
    assert "load_checkpoint_unusable" in restart.output
    assert min(steps_of(restart)) > 6
    assert_same_steps(restart, reference)


@pytest.mark.full
def test_a_node_lacks_the_newest_of_its_own_files(trainer: GraphJobs) -> None:
    options = {**COMMON, "world": 2, "stages": 2, "micro_batches": 2, "sink_size": 1, "epochs": 3}
    reference = trainer.run(**options).check()
    options |= {"job": "job", "has_local_disks": True, "config": {"trainer.auto_register": "baft.BaftCheckpoint"}}
    trainer.run(kill=15, **options).check_killed()
    (newest,) = trainer.dirs.base.glob("rank-1/output/checkpoint/rank_1/*-12_1.safetensors")
    newest.unlink()
    restart = trainer.run(**options).check()
    assert "the ranks have found different steps" in restart.output
    assert min(steps_of(restart)) > 12
    assert_same_steps(restart, reference)


@pytest.mark.full
def test_the_last_files_of_the_ranks_are_unusable(trainer: GraphJobs) -> None:
    options = {**COMMON, "world": 2, "stages": 2, "micro_batches": 2, "sink_size": 1}
    reference = trainer.run(**options).check()
    options |= {"job": "job", "config": {"trainer.auto_register": "baft.BaftCheckpoint"}}
    trainer.run(kill=9, **options).check_killed()
    options["arguments"] = {"resume_from_checkpoint": True, "resume_training": True}
    intact = trainer.run(kill=11, **options).check_killed()  # MindFormers refuses to resume from a single file
    shutil.rmtree(trainer.dirs.base / "output-job/checkpoint/rank_1")
    replaced = trainer.run(**options).check()
    for restart in (intact, replaced):
        assert "load_checkpoint_unusable" in restart.output
        assert min(steps_of(restart)) > 6
        assert_same_steps(restart, reference)


@pytest.mark.full
def test_all_stages_go_back_after_a_verdict_of_the_first(trainer: GraphJobs) -> None:
    options = {**COMMON, "world": 2, "stages": 2, "micro_batches": 2, "sink_size": 1, "epochs": 3}
    reference = trainer.run(**options).check()
    options |= {"job": "job", "abnormal": 12, "config": {"use_checkpoint_health_monitor": True}}
    trainer.run(kill=16, **options).check_killed()
    restart = trainer.run(**options).check()
    assert min(steps_of(restart)) == 7
    assert_same_steps(restart, reference)


@pytest.mark.full
def test_mindformers_resumes_a_pipeline_from_an_export(trainer: GraphJobs) -> None:
    options = {**COMMON, "world": 2, "stages": 2, "micro_batches": 2, "sink_size": 1}
    reference = trainer.run(**options).check()
    trainer.run(job="job", kill=9, **options).check_killed()
    export = trainer.dirs.base / "export"
    command = [sys.executable, "-m", "baftd.cli.main", "export", "--job", "job", "--to", str(export)]
    command += ["--format", "mindspore", "--files", "safetensors"]
    subprocess.run(command, env=trainer.dirs.environ(), cwd=ROOT, timeout=120, check=True)
    resumed = trainer.run(config={"load_checkpoint": str(export), "resume_training": True}, **options).check()
    remaining = list(losses_of(resumed).values())
    assert 3 <= len(remaining) <= 5
    assert remaining == list(losses_of(reference).values())[-len(remaining) :]


@pytest.mark.full
def test_a_pipeline_copies_in_its_bubbles_and_resumes_bit_for_bit(trainer: GraphJobs) -> None:
    env = {**COMMON["env"], **environment(trainer.dirs.base / "sockets", threads=2), "BAFTD_LAUNCH_CALLBACK": "true"}
    _, restart = assert_resumes(trainer, world=2, stages=2, micro_batches=2, sink_size=1, epochs=3, kill=9, env=env)
    for stage in restart.reports:
        assert stage["torn"] == 0
        assert len(stage["gaps"]) >= 3
        for snapshot in stage["gaps"]:
            assert snapshot["gate"] == "launch_callback"
            assert snapshot["in_windows"] == snapshot["bytes"] > 0


@pytest.mark.full
def test_resumes_with_data_and_tensor_parallelism_and_a_sharded_optimizer(trainer: GraphJobs) -> None:
    layout: dict[str, Any] = {"world": 4, "shards": 2, "shard_optimizer": True}
    reference, restart = assert_resumes(trainer, model="qwen3", sink_size=1, kill=9, **layout, **COMMON)
    assert_learns(reference)
    name = "adam_m.decoder.layers.0.mlp.linear_fc1.weight"
    assert len({steps_of(restart, rank)[12]["state"][name] for rank in range(4)}) == 4
    assert "other_draws" not in restart.output


@pytest.mark.sample("llama")
@pytest.mark.parametrize(
    "layout", [{"stages": 2, "micro_batches": 2}, {"model": "qwen3", "shards": 2}], ids=["llama", "qwen3"]
)
def test_a_restart_loads_the_graph(trainer: GraphJobs, layout: dict[str, Any]) -> None:
    env = {**COMMON["env"], GRAPH_CACHE_VARIABLE: "graphs", RUN_ID_VARIABLE: "run"}
    _, restart = assert_resumes(trainer, world=2, sink_size=1, epochs=2, kill=9, env=env, **layout)
    assert [line for line in restart.output.splitlines() if "graph_not_cached" in line] == []
    assert [report["is_cached"] for report in restart.reports] == [True, True]


@pytest.mark.full
def test_the_base_weights_of_lora_come_from_the_checkpoint(trainer: GraphJobs) -> None:
    lora = {"pet_type": "lora", "lora_rank": 2, "lora_alpha": 4, "lora_dropout": 0.0, "target_modules": ".*wq|.*wv"}
    config = {"model.model_config.pet_config": lora | {"param_init_type": "float32", "compute_dtype": "float32"}}
    options = {**COMMON, "world": 2, "sink_size": 1}
    reference = trainer.run(config=config, **options).check()
    assert any("lora" in name for name in steps_of(reference)[1]["state"])
    trainer.run(job="job", kill=9, config=config, **options).check_killed()
    other_weights = config | {"model.model_config.init_method_std": 0.5}
    assert_same_steps(trainer.run(job="job", config=other_weights, **options).check(), reference)


@pytest.mark.full
def test_resumes_gradient_accumulation_without_sinking(trainer: GraphJobs) -> None:
    reference, _ = assert_resumes(trainer, world=2, micro_batches=2, tied=True, kill=9, **COMMON)
    assert_learns(reference)
