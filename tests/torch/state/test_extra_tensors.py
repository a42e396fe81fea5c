"""What is specific to PyTorch about nested objects and large tensors in `extra`. See also tests/coordination."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.optim import SGD
from torch.optim.lr_scheduler import StepLR

from baft_client.adapter import _large_tensors
from baft_client.adapter.extra import ExtraState
from baft_torch._state.aux_state import TorchWalker, check_data, from_tree
from baftd.cli.main import main
from baftd.errors import StateTreeError
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.device.torch_build import build_backend
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs
from tests.support.programs.values_job import ELEMENTS, Holder, lower_limits
from tests.support.torch_jobs import attach, make_model, update, weights

PROGRAM = "tests.support.programs.torch_average_job"


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with closing(RunDirs()) as dirs, Daemon(dirs, interval="1000 steps", durable_dir=str(dirs.durable)) as running:
        yield running


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    build_backend()
    with make_torch_zygote(PROGRAM) as running:
        yield running


@pytest.fixture(autouse=True)
def limits(monkeypatch: pytest.MonkeyPatch) -> None:
    lower_limits(monkeypatch)


def export(daemon: Daemon, job: str, to: Path, *options: str) -> int:
    return main(["export", "--job", job, "--run-dir", str(daemon.dirs.run), "--to", str(to), *options])


def test_nested_objects_resume_exactly(daemon: Daemon, caplog: pytest.LogCaptureFixture) -> None:
    def train(job: str, stop: int, seed: int) -> Any:
        model, average, noise = make_model(seed), make_model(seed), torch.Generator().manual_seed(seed)
        optimizer = SGD(model.parameters(), 0.1)
        scheduler = StepLR(optimizer, 2)
        extra = {"parts": {"schedulers": [scheduler], "noise": noise}, "ema": Holder(average)}
        with attach(daemon, job, model, optimizer, extra=extra, strict=True) as ckpt:
            for _ in range(ckpt.resume(), stop):
                update(model, optimizer, torch.randn(4, 3, generator=noise))
                scheduler.step()
                average[0].weight.detach().lerp_(model[0].weight.detach(), 0.5)
                ckpt.step()
            ckpt.save(durable=False)
        return weights(model), weights(average)

    train("nested", 3, seed=0)
    assert train("nested", 6, seed=1) == train("nested-reference", 6, seed=0)
    assert not [each.getMessage() for each in caplog.records if "torch" in each.name and each.levelname == "WARNING"]


def test_a_nested_optimizer_is_refused(daemon: Daemon) -> None:
    model = make_model()
    with pytest.raises(StateTreeError, match=r"extra\.x\.other is an optimizer"):
        attach(daemon, "refused", model, SGD(model.parameters()), extra={"x": {"other": SGD(model.parameters())}})


@pytest.mark.full
def test_a_growing_tensor_does_not_reallocate_the_slots_at_every_step(daemon: Daemon) -> None:
    model, history = make_model(), Holder(torch.zeros(ELEMENTS // 4))
    optimizer = SGD(model.parameters())
    with attach(daemon, "growing", model, optimizer, extra={"history": history}, strict=True) as ckpt:
        for step in range(ckpt.resume(), 5):
            update(model, optimizer)
            history.value = torch.cat([history.value, torch.tensor([step])])
            ckpt.step()
            ckpt.save(durable=False)
        assert ckpt.counters.declares == 2
    history.value = None
    with attach(daemon, "growing", model, optimizer, extra={"history": history}) as ckpt:
        ckpt.resume()
    assert history.value[-5:].tolist() == [0, 1, 2, 3, 4]


@pytest.mark.sample("hidden")
@pytest.mark.parametrize("write", ["none", "visible", "hidden"])
def test_finish_after_a_break_with_tensors_that_are_too_large_to_keep(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, write: str
) -> None:
    monkeypatch.setattr(_large_tensors, "MAX_KEPT_BYTES", 0)
    model, state, loop = make_model(), {"bank": torch.zeros(ELEMENTS), "writes": 0}, {"fetched": 0}
    optimizer, extra = SGD(model.parameters()), {"state": state, "loop": loop}
    with attach(daemon, write, model, optimizer, extra=extra, strict=True) as ckpt:
        ckpt.resume()
        for _ in ckpt.batches(range(9), 1):
            loop["fetched"] += 1
            if ckpt.steps == 2:
                break
            update(model, optimizer)
            ckpt.step()
        if write != "none":
            (state["bank"].data if write == "hidden" else state["bank"])[77] = state["writes"] = 1
        ckpt.finish()
    state.clear()
    with attach(daemon, write, model, optimizer, extra=extra) as ckpt:
        assert ckpt.resume() == 2
    assert state["bank"][77] == state["writes"] == (write != "none")
    assert (loop["fetched"], "late_state" in caplog.text) == ((3, True) if write == "visible" else (2, False))


def test_integrations_check_and_record_values_without_their_large_tensors(monkeypatch: pytest.MonkeyPatch) -> None:
    check_data({"shadow": [torch.zeros(ELEMENTS)]})
    with pytest.raises(StateTreeError, match=r"shadow\[1\]: object"):
        check_data({"shadow": [torch.zeros(ELEMENTS), object()]})
    monkeypatch.setattr("baft_client.adapter.extra.MAX_KEPT_BYTES", ELEMENTS)
    medium = torch.zeros(ELEMENTS // 4)
    extra = ExtraState({"large": Holder(torch.zeros(ELEMENTS)), "medium": Holder(medium)}, walker=TorchWalker)
    kept, summary = extra.small_values(), extra.summary()
    medium[77] = 1
    assert list(kept) == ["medium"]
    assert not from_tree(kept)["medium"]["value"].any()
    assert [name for name, value in extra.summary().items() if value != summary[name]] == ["medium"]


def test_an_adapter_may_pass_its_own_converters() -> None:
    value = {"n": 1}
    extra = ExtraState(
        {"x": value}, to_tree=lambda each, path: [path, each["n"]], from_tree=lambda tree: {"n": tree[1]}
    )
    assert extra.state() == {"x": ["extra.x", 1]}
    extra.load({"x": ["extra.x", 2]})
    assert value == {"n": 2}


@pytest.mark.full
@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_averaged_weights_are_exported(daemon: Daemon, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model, ema = make_model(0), make_model(1)
    shadow = {"weight": torch.randn(64, ELEMENTS // 64).t(), "bias": torch.randn(3), "empty": torch.zeros(0, 2)}
    optimizer = SGD(model.parameters())
    with attach(daemon, "export", model, optimizer, extra={"ema": ema, "average": Holder(shadow)}) as ckpt:
        ckpt.resume()
        update(model, optimizer)
        ckpt.step()
        ckpt.save()
    rounded = {key: each.bfloat16() for key, each in shadow.items()}
    for module, options, expected in (
        ("ema", (), ema.state_dict()),
        ("average.value", (), shadow),
        ("extra.average.value", ("--dtype", "bf16"), rounded),
    ):
        assert export(daemon, "export", tmp_path / module, "--format", "huggingface", "--module", module, *options) == 0
        torch.testing.assert_close(load_file(tmp_path / module / "model.safetensors"), expected, rtol=0, atol=0)
    assert export(daemon, "export", tmp_path / "dcp", "--format", "dcp") == 0
    dcp_to_torch_save(tmp_path / "dcp", tmp_path / "dcp.pt")
    torch.testing.assert_close(torch.load(tmp_path / "dcp.pt")["extra"]["average"]["value"], shadow, rtol=0, atol=0)
    assert export(daemon, "export", tmp_path / "none", "--format", "huggingface", "--module", "other") != 0
    assert "average, ema" in capsys.readouterr().err


@pytest.mark.full
@pytest.mark.timeout(300)
def test_resharding_and_export_compare_the_ranks_tensors(daemon: Daemon, zygote: Zygote, tmp_path: Path) -> None:
    jobs = Jobs(zygote, PROGRAM, daemon.dirs)
    jobs.run(scenario="ranks", world=2).check()
    assert export(daemon, "ranks", tmp_path / "all") == 0
    tensors = load_file(tmp_path / "all" / "model.safetensors")
    assert {name: float(each[77]) for name, each in tensors.items() if name.endswith("value.0")} == {
        "extra.shared.value.0": 5, "rank0.extra.own.value.0": 1, "rank1.extra.own.value.0": 2,
    }  # fmt: skip
    assert export(daemon, "ranks", tmp_path / "dcp", "--format", "dcp") == 0
    assert export(daemon, "ranks", tmp_path / "own", "--format", "huggingface", "--module", "own") != 0
    for reshard in (False, True):
        reports = jobs.run(scenario="ranks", world=2, reshard=reshard).check().reports
        assert reports == [{"shared": 5, "own": own, "lost": []} for own in (1, 2)]
    assert jobs.run(scenario="ranks", reshard=True).check().reports == [{"shared": 5, "own": 0, "lost": ["extra.own"]}]


@pytest.mark.full
@pytest.mark.timeout(300)
@pytest.mark.parametrize("flavor", ["cuda", "npu", "other"])
def test_device_tensors_are_saved_as_of_the_step_boundary(zygote: Zygote, run_dirs: RunDirs, flavor: str) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), interval="1 step"):
        run = Jobs(zygote, PROGRAM, run_dirs).run(scenario="device", flavor=flavor).check()
    assert ("stale_state" in run.output) == (flavor != "other")


@pytest.mark.full
def test_finish_saves_device_tensors_of_a_step_without_a_snapshot(daemon: Daemon, zygote: Zygote) -> None:
    Jobs(zygote, PROGRAM, daemon.dirs).run(scenario="last_step").check()
