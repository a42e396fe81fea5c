"""Test the Megatron-Core integration on Megatron's real classes, which a test-only shim runs on a CPU over gloo."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, Run, framework_path

pytestmark = pytest.mark.slow

PROGRAM = "tests.support.programs.megatron_job"
OVERLAPPED = {"distributed": True, "overlap": True}
DEEP_FP16 = {"layers": 4, "dtype": "float16"}
LAYOUTS: dict[str, dict[str, Any]] = {
    "fp32": {},
    "fp16": {"dtype": "float16"},
    "tp2-bf16": {"world": 2, "tp": 2, "dtype": "bfloat16"},
    "tp2-average": {"world": 2, "tp": 2, "dtype": "bfloat16", "average": True},
    "pp2": {"world": 2, "pp": 2},
    "pp2-interleaved": {"world": 2, "pp": 2, "vpp": 2, "layers": 4, "dtype": "bfloat16", "distributed": True},
    "dp2-distributed": {"world": 2, "distributed": True},
    "dp2-overlapped-bf16": {"world": 2, "dtype": "bfloat16", **OVERLAPPED},
    "tp2-dp2-overlapped": {"world": 4, "tp": 2, **OVERLAPPED},
    "ep2": {"world": 2, "ep": 2, "experts": 4, "dtype": "bfloat16", "distributed": True},
}
FULL_LAYOUTS = ("fp32", "tp2-bf16", "dp2-distributed", "tp2-dp2-overlapped")
OPERATIONS = {
    "pp2": ["0F0 0F1 0B0 0B1", "1F0 1B0 1F1 1B1"],
    "pp2-interleaved": ["0F0 0F1 2F0 2F1 2B0 2B1 0B0 0B1", "1F0 1F1 3F0 3B0 3F1 3B1 1B0 1B1"],
}
"""Each rank's passes in one step, as stage, direction and micro-batch."""

_references: dict[str, Run] = {}


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM, path=[framework_path("megatron")]) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


def assert_equals_uninterrupted(jobs: Jobs, layout: str, run: Run) -> None:
    """Compare every rank's final state with that of a run without baftd."""
    if layout not in _references:
        _references[layout] = jobs.run(**LAYOUTS[layout]).check()
    assert [report["state"] for report in run.reports] == [report["state"] for report in _references[layout].reports]
    assert {(report["steps"], report["torn"]) for report in run.reports} == {(6, 0)}


def assert_pipeline_was_observed(layout: str, run: Run) -> None:
    """Check that the last step recorded every pass and opened one window for each transfer."""
    assert [" ".join(report["operations"]) for report in run.reports] == OPERATIONS[layout]
    windows = [[kind for kind in report["windows"] if kind != "WAIT_COLLECTIVE"] for report in run.reports]
    assert (windows[1][0], windows[0][-1], windows[1][-1]) == ("WAIT_RECV", "TAIL", "TAIL")
    if layout == "pp2":
        assert windows[0] == ["WAIT_SEND", "WAIT_MIXED", "WAIT_RECV", "TAIL"]
        assert windows[1] == ["WAIT_RECV", "WAIT_MIXED", "WAIT_SEND", "TAIL"]


def global_state(jobs: Jobs, name: str) -> dict[str, Any]:
    """Merge the global tensors that the ranks of a run dumped."""
    import torch

    merged: dict[str, Any] = {}
    for path in jobs.dirs.base.glob(f"{name}-*.pt"):
        for key, tensor in torch.load(path).items():
            other = merged.get(key, tensor)
            assert ((tensor == other) | tensor.isnan() | other.isnan()).all(), f"the replicas of {key} differ"
            merged[key] = torch.where(tensor.isnan(), other, tensor)
    assert merged
    return merged


def full(*arguments: Any) -> Any:
    return pytest.param(*arguments, marks=pytest.mark.full)


@pytest.mark.sample("pp2-interleaved")
@pytest.mark.parametrize("layout", [full(name) if name in FULL_LAYOUTS else name for name in LAYOUTS])
def test_kill_and_resume_is_bit_identical(jobs: Jobs, layout: str) -> None:
    jobs.run(job="gpt", kill=3, **LAYOUTS[layout]).check_killed()
    run = jobs.run(job="gpt", **LAYOUTS[layout]).check()
    assert {report["start"] for report in run.reports} == {3}
    assert_equals_uninterrupted(jobs, layout, run)
    assert "rank-local" not in run.output
    assert "state_not_saved" not in run.output
    if layout in OPERATIONS:
        assert_pipeline_was_observed(layout, run)
    if layout == "fp16":
        assert not _references[layout].reports[0]["updated"][2], "the checkpoint is meant to follow an overflow"


@pytest.mark.full
@pytest.mark.parametrize("env", [{"BAFTD_INTERVAL": "auto"}, full({})], ids=["auto", "every-step"])
def test_kill_without_waiting_for_the_commit(jobs: Jobs, env: dict[str, str]) -> None:
    options = {"job": "gpt", "env": env, **LAYOUTS["dp2-overlapped-bf16"]}
    jobs.run(kill=5, commit=False, save=2, **options).check_killed()
    run = jobs.run(reshard=True, **options).check()
    assert 2 <= run.reports[0]["start"] <= 5
    assert run.reports[0]["not_carried"] == []
    assert_equals_uninterrupted(jobs, "dp2-overlapped-bf16", run)


@pytest.mark.full
@pytest.mark.parametrize("layout", ["tp2-bf16", "dp2-distributed", "dp2-overlapped-bf16"])
def test_rank_local_can_be_added_between_runs(jobs: Jobs, layout: str) -> None:
    options = {"job": "gpt", **LAYOUTS[layout]}
    jobs.run(steps=2, **options).check()
    assert jobs.run(steps=4, rank_local=["model.*"], **options).check().reports[0]["start"] == 2
    assert_equals_uninterrupted(jobs, layout, jobs.run(rank_local=["model.*"], **options).check())


@pytest.mark.full
def test_frozen_weights_come_from_the_checkpoint(jobs: Jobs) -> None:
    layout = LAYOUTS["dp2-overlapped-bf16"]
    reference = jobs.run(frozen=1.0, **layout).check()
    jobs.run(job="gpt", kill=3, frozen=1.0, **layout).check_killed()
    run = jobs.run(job="gpt", frozen=0.0, **layout).check()
    assert [report["state"] for report in run.reports] == [report["state"] for report in reference.reports]


@pytest.mark.full
def test_finished_job_is_not_repeated_and_can_be_extended(jobs: Jobs) -> None:
    options = {"job": "gpt", "rank_local": ["model.embedding.position_*"], **LAYOUTS["dp2-distributed"]}
    assert "matches attach(rank_local=)" in jobs.run(steps=2, **options).check().output
    assert jobs.run(steps=2, **options).check().reports[0]["updated"] == []
    run = jobs.run(**options).check()
    assert run.reports[0]["start"] == 2
    assert_equals_uninterrupted(jobs, "dp2-distributed", run)


@pytest.mark.full
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"world": 2, "tp": 2, **DEEP_FP16}, {"world": 2, "pp": 2, "vpp": 2, **DEEP_FP16}),
        ({"world": 2, "pp": 2}, {"world": 2, **OVERLAPPED}),
        ({"world": 2, "pp": 2, "average": True}, {"world": 2, "tp": 2, "average": True}),
        full(LAYOUTS["dp2-overlapped-bf16"], {"world": 4, "tp": 2, "dtype": "bfloat16", "distributed": True}),
        ({**LAYOUTS["tp2-dp2-overlapped"], "factory": "split"}, {"factory": "split"}),
        (LAYOUTS["ep2"], {"experts": 4, "dtype": "bfloat16"}),
        full({"experts": 4, "dtype": "bfloat16"}, LAYOUTS["ep2"]),
    ],
    ids=["tp2-to-vpp2", "pp2-to-dp2", "average", "dp2-to-tp2-dp2", "tp2-dp2-to-one", "ep2-to-one", "one-to-ep2"],
)
def test_reshard_restores_the_global_state(jobs: Jobs, before: dict[str, Any], after: dict[str, Any]) -> None:
    saved = jobs.run(job="gpt", steps=3, dump="before", **before).check()
    run = jobs.run(job="gpt", steps=4, dump="after", reshard=True, **after).check()
    assert {(report["start"], report["steps"]) for report in run.reports} == {(3, 4)}
    assert all("rng.tracker" in report["not_carried"] for report in run.reports)
    state, previous = run.reports[0]["state"], saved.reports[0]["state"]
    assert (state["scheduler"], state["scale"]) == (previous["scheduler"] + 1, previous["scale"])
    expected, actual = global_state(jobs, "before"), global_state(jobs, "after")
    assert actual.keys() == expected.keys()
    assert {key.partition(".")[0] for key in actual} >= {"model", "main", "exp_avg", "exp_avg_sq"}
    assert [key for key in expected if not actual[key].equal(expected[key])] == []


@pytest.mark.full
def test_transformed_tensor_resumes_but_does_not_reshard(jobs: Jobs) -> None:
    options = {"job": "gpt", "factory": "copy"}
    assert "saved as rank-local" in jobs.run(steps=3, **options, **LAYOUTS["dp2-distributed"]).check().output
    refused = jobs.run(reshard=True, **options)
    assert all(refused.codes)
    assert "cannot be resharded: sharded_state_dict() transforms it" in refused.output
    run = jobs.run(**options, **LAYOUTS["dp2-distributed"]).check()
    assert run.reports[0]["start"] == 3
    assert_equals_uninterrupted(jobs, "dp2-distributed", run)


@pytest.mark.full
def test_entries_that_only_the_sharded_state_dict_has_are_named(jobs: Jobs) -> None:
    output = jobs.run(job="gpt", factory="added", steps=0).check().output
    assert "2 entries that the model adds" in output
    assert "decoder.layers.1.self_attention.linear_qkv.history" in output


@pytest.mark.full
def test_changed_data_parallel_size_keeps_the_rng_tracker(jobs: Jobs) -> None:
    jobs.run(job="gpt", steps=1, **LAYOUTS["dp2-distributed"]).check()
    report = jobs.run(job="gpt", steps=2, reshard=True).check().reports[0]
    assert report["start"] == 1
    assert "rng.tracker" not in report["not_carried"]


@pytest.mark.full
def test_incompatible_layouts_are_refused(jobs: Jobs) -> None:
    jobs.run(job="gpt", steps=1, **LAYOUTS["dp2-overlapped-bf16"]).check()
    other_buckets = jobs.run(job="gpt", **{**LAYOUTS["dp2-overlapped-bf16"], "bucket": 700})
    assert all(other_buckets.codes)
    assert "resume(reshard=True)" in other_buckets.output
    padded = jobs.run(job="gpt", reshard=True, vocabulary=64, **LAYOUTS["tp2-bf16"])
    assert all(padded.codes)
    assert "saved as BF16 [32, 16] but is loaded as BF16 [64, 16]" in padded.output


@pytest.mark.sample(1)
@pytest.mark.parametrize(("own", "baftd"), [full(2, 0), (2, 4), (4, 2)])
def test_the_newer_of_megatrons_and_baftds_checkpoints_wins(jobs: Jobs, own: int, baftd: int) -> None:
    jobs.run(steps=own, save_own=own).check()
    if baftd:
        jobs.run(job="gpt", steps=baftd).check()
    run = jobs.run(job="gpt", load_own=True, steps=5).check()
    assert (run.reports[0]["start"], run.reports[0]["steps"]) == (max(own, baftd), 5)
    assert ("newer_checkpoint" in run.output) == bool(baftd)
    assert "hyperparameters_overridden" not in run.output
    run = jobs.run(job="gpt").check()
    assert run.reports[0]["start"] == 5
    assert_equals_uninterrupted(jobs, "fp32", run)


@pytest.mark.full
def test_scheduler_override_applies_a_new_learning_rate(jobs: Jobs) -> None:
    jobs.run(job="gpt", steps=2).check()
    env = {"BAFTD_ACCEPT": "other_experiment"}  # no step is left, so that the rate is the one at the end of the warm-up
    for override, expected in ((False, 1e-2), (True, 5e-3)):
        run = jobs.run(job="gpt", steps=2, lr=5e-3, override=override, env=env).check()
        groups = run.reports[0]["state"]["groups"]
        assert [lr for lr, _ in groups] == pytest.approx([expected] * 2)


@pytest.mark.full
def test_plain_attach_restores_the_rng_tracker(jobs: Jobs) -> None:
    first, second = (jobs.run(plain=True).check().reports[0] for _ in range(2))
    assert second == {"start": 2, "draw": first["draw"]}


@pytest.mark.full
def test_unsupported_uses_are_refused_before_the_first_step(jobs: Jobs) -> None:
    messages = jobs.run(refusals=True).check().reports[0]
    expected = {
        "plain attach": "Use baft_torch.integrations.megatron.attach(",
        "torch optimizer": "unsupported optimizer AdamW",
        "torch model": "expected a module with sharded_state_dict()",
        "other model": "in none of the model chunks",
        "no scheduler": "attach(scheduler=)",
        "keep": "override_opt_param_scheduler=True",
        "pattern": "matches no tensor",
    }
    for name in (
        "optimizer_cpu_offload", "use_precision_aware_optimizer", "fp8_param_gather", "use_megatron_fsdp",
        "use_custom_fsdp", "reuse_fp32_param", "swap_optimizer", "fp4_param_gather", "optimizer_cuda_graph",
    ):  # fmt: skip
        expected[name] = f"{name}=True is not supported"
    for name, text in expected.items():
        assert text in messages.get(name, "not refused"), name
