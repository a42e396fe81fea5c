"""Resume, reshard and export real data-parallel jobs whose ranks keep state of their own."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from baft_torch._restore.resume import load_tensors
from baftd.cli.main import main
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Zygote
from tests.support.check import assert_exact
from tests.support.fakes.torch_process_group import state_of
from tests.support.framework_jobs import Jobs, Run, digest
from tests.support.torch_image import snapshot
from tests.support.torch_versions import needs_fsdp2_on_cpu

PROGRAM = "tests.support.programs.replicas_job"
OWN = {"model.*": "own"}
WARMUP = 4

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
with_and_without_deduplication = pytest.mark.parametrize("jobs", ["always", "never"], indirect=True)


def full(*arguments: Any) -> Any:
    return pytest.param(*arguments, marks=pytest.mark.full)


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, run_dirs: RunDirs, request: pytest.FixtureRequest) -> Iterator[Jobs]:
    with Daemon(run_dirs, deduplicate=getattr(request, "param", "auto"), durable_dir=str(run_dirs.durable)):
        yield Jobs(zygote, PROGRAM, run_dirs)


def values(run: Run, key: str) -> list[Any]:
    return [each[key] for each in run.check().reports]


def assert_resumes(jobs: Jobs, stops: Sequence[int], *, start: int = 0, layout: Any = None, **job: Any) -> Run:
    """Restart at each stop, every second time with `reshard=True`. Return the uninterrupted run that it equals."""
    job.setdefault("world", 2)
    for number, stop in enumerate(stops):
        run = jobs.run(stop=stop, layout=layout, reshard=bool(number % 2), **job)
        assert set(values(run, "start")) == {start}
        assert "communication hook" not in run.output
        start = stop
    reference = jobs.run(scenario="uninterrupted", stop=start, **job)
    assert values(run, "final") == values(reference, "final")
    return reference


def assert_not_resharded(jobs: Jobs, tensor: str, **job: Any) -> None:
    for report in jobs.run(stop=20, reshard=True, **job).check().reports:
        assert report["untouched"]
        assert tensor in report["refused"]
        assert "resume with the saved layout" in report["refused"]


def export(jobs: Jobs, name: str, *options: str) -> int:
    target = str(jobs.dirs.base / name)
    return main(["export", "--job", "replicas", "--run-dir", str(jobs.dirs.run), "--to", target, *options])


def exported_weights(jobs: Jobs) -> str:
    assert export(jobs, "weights", "--format", "huggingface") == 0
    return digest(load_file(jobs.dirs.base / "weights" / "model.safetensors"))


def printed(capsys: pytest.CaptureFixture[str]) -> str:
    return " ".join("".join(capsys.readouterr()).split())


@pytest.mark.sample(1)
@with_and_without_deduplication
def test_per_rank_momentum_needs_no_edit(jobs: Jobs, capsys: pytest.CaptureFixture[str]) -> None:
    reference = assert_resumes(jobs, [3, 5, 7], kind="momentum")
    assert exported_weights(jobs) == reference.reports[0]["whole"]
    assert export(jobs, "refused", "--format", "dcp") != 0
    assert "--weights-only" in printed(capsys)
    assert export(jobs, "dcp", "--format", "dcp", "--weights-only") == export(jobs, "all") == 0
    names = [name for name in load_file(jobs.dirs.base / "all" / "model.safetensors") if "3.bias.momentum" in name]
    assert sorted(name.partition(".")[0] for name in names) == ["rank0", "rank1"]
    assert_not_resharded(jobs, "0.weight.momentum", kind="momentum")


@pytest.mark.sample(1)
@with_and_without_deduplication
def test_post_local_sgd_resumes_after_the_advised_edit(jobs: Jobs, capsys: pytest.CaptureFixture[str]) -> None:
    jobs.run(kind="local_sgd", world=2, stop=WARMUP - 1).check()
    reference = assert_resumes(jobs, [WARMUP, WARMUP + 2, 10], start=WARMUP - 1, kind="local_sgd", layout=OWN)
    assert exported_weights(jobs) == reference.reports[0]["whole"] != reference.reports[1]["whole"]
    assert "the first rank's were exported" in printed(capsys)
    assert_not_resharded(jobs, "model.0.weight", kind="local_sgd", layout=OWN)


@pytest.mark.full
@with_and_without_deduplication
def test_post_local_sgd_is_told_the_edit(jobs: Jobs) -> None:
    job = {"kind": "local_sgd", "world": 2, "stop": 10}
    jobs.run(**job | {"stop": 2}).check()
    assert 'layout={"model.*": "own"}' in jobs.run(**job).output
    resumed = jobs.run(**job, layout=OWN)
    assert 2 <= values(resumed, "start")[0] <= WARMUP
    assert values(resumed, "final") == values(jobs.run(**job, scenario="uninterrupted"), "final")


@pytest.mark.full
def test_post_local_sgd_in_subgroups_resumes_at_every_step(jobs: Jobs) -> None:
    assert_resumes(jobs, range(1, 10), kind="local_sgd", layout=OWN, world=4)


@pytest.mark.full
def test_own_tensors_are_resharded_while_they_are_equal(jobs: Jobs) -> None:
    job = {"kind": "local_sgd", "layout": OWN, "stop": 3}
    saved = jobs.run(**job, world=2)
    loaded = jobs.run(**job, reshard=True)
    assert values(loaded, "final") == values(saved, "final")[:1]
    assert "communication hook" not in loaded.output


@pytest.mark.parametrize(
    ("kind", "ddp"),
    [
        ("power_sgd", {}),
        full("by_param", {}),
        full("two_dtypes", {}),
        full("by_bucket", {"bucket_cap_mb": 0.01, "gradient_as_bucket_view": True}),
        full("by_bucket", {"bucket_cap_mb": 0.01, "static_graph": True}),
        full("by_bucket", {"bucket_cap_mb": 0.01, "find_unused_parameters": True}),
    ],
)
def test_error_feedback_resumes_exactly(jobs: Jobs, kind: str, ddp: dict[str, Any]) -> None:
    assert_resumes(jobs, [1, 4, 6, 8], kind=kind, ddp=ddp)


@pytest.mark.full
@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ("plain", {"kind": "by_bucket"}, "the checkpoint has none"),
        ("by_bucket", {"kind": "plain"}, "is not registered"),
        ("by_bucket", {"kind": "by_bucket", "ddp": {"bucket_cap_mb": 0.01}}, "gradient buckets differ"),
        ("power_sgd", {"kind": "power_sgd", "world": 1, "reshard": True}, "starts with its initial state"),
    ],
)
def test_hook_state_that_does_not_fit_is_reported(jobs: Jobs, before: str, after: dict[str, Any], message: str) -> None:
    jobs.run(kind=before, world=2, stop=4).check()
    run = jobs.run(**{"world": 2, **after}, stop=8)
    assert set(values(run, "start")) == {4}
    assert message in run.output


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "remedy"),
    [
        ("closure", "the state that you pass to register_comm_hook()"),
        full("not_data", "Return only tensors and plain data"),
        full("late_hook", "register_comm_hook() before resume()"),
        full("averager", "Let PostLocalSGDOptimizer call it"),
    ],
)
def test_unsaved_state_is_reported(jobs: Jobs, kind: str, remedy: str) -> None:
    run = jobs.run(kind=kind, stop=4)
    assert remedy in run.output
    if kind in ("closure", "averager"):
        assert "NotResumable" in run.output
    else:
        run.check(forgets_state=True)


@pytest.mark.full
@needs_fsdp2_on_cpu
@with_and_without_deduplication
@pytest.mark.parametrize(
    ("kind", "layout"), [("hsdp_momentum", None), ("hsdp_momentum", {"optim.*": "own"}), ("hsdp_weights", OWN)]
)
def test_hybrid_sharding(jobs: Jobs, kind: str, layout: Any) -> None:
    jobs.run(kind=kind, world=4, stop=2, layout=layout if layout == OWN else None).check()
    reference = assert_resumes(jobs, [3, 5], start=2, kind=kind, layout=layout, world=4)
    assert exported_weights(jobs) == reference.reports[0]["whole"]
    assert_not_resharded(jobs, "0.weight", kind=kind, layout=layout, world=2)


@pytest.mark.full
@pytest.mark.parametrize(("key", "distributed"), [("optimizer", False), full("optim", True)])
def test_dcp_returns_optimizer_state_only_to_its_rank(jobs: Jobs, key: str, distributed: bool) -> None:
    job = {"scenario": "through_dcp", "key": key, "distributed": distributed}
    for _ in range(2):
        assert values(jobs.run(**job, world=2), "value") == [0, 1]
    assert export(jobs, "dcp", "--format", "dcp") != 0
    refused = jobs.run(**job)
    assert refused.codes == [1]
    assert f"'{key}.value' [0:8] of rank 0: the replicas of ranks 0 and 1 differ" in refused.output


class FakeDion(torch.optim.Optimizer):
    """Has the private methods of Microsoft's Dion, which chooses how to synchronize only when it creates its state."""

    compresses = False

    def _init_opt_state_dion(self, param: Any, state: Any, rank_fraction: float, rank_multiple_of: int) -> None:
        self.compresses, state["Q"] = rank_fraction < 1, torch.randn(2)
        self._replicate_mesh_broadcast(state["Q"])

    def _replicate_mesh_broadcast(self, tensor: torch.Tensor) -> None:
        raise AssertionError("loading must not wait for other ranks")


@pytest.mark.full
def test_dion_is_configured_for_its_restored_state() -> None:
    model = torch.nn.Linear(2, 2)
    saved, loaded = (FakeDion(model.parameters(), {"rank_fraction": 0.5, "rank_multiple_of": 1}) for _ in range(2))
    saved.state[model.weight]["Q"] = torch.ones(2)
    image = snapshot(state_of(model, [saved]))
    load_tensors(image, state_of(model, [loaded]), image.small)
    assert loaded.compresses
    assert loaded.state[model.weight]["Q"].tolist() == [1, 1]


@pytest.mark.full
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("kind", ["local_sgd", "power_sgd"])
def test_check_passes(kind: str) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"]
    assert_exact([*torchrun, "-m", PROGRAM, "--checked", kind], options=("--steps", "10", "--kill-after", "6"))
