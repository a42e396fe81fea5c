"""A module in `extra` is saved as tensors, like the model."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.optim import Adam
from torch.optim.swa_utils import AveragedModel

from baft_torch._layout.layout import JobLayout
from baft_torch._restore.reshard.plan import plan_reshard
from baft_torch._state.models import ModelTree
from baft_torch._state.training_state import TrainingState
from baftd.checkpoint.sharding.mesh import ParallelDescription
from baftd.errors import ModelMismatch, UsageError
from scripts.harness.daemon import Daemon
from tests.support.fakes.torch_process_group import fake_ranks, holder, numbered
from tests.support.torch_image import snapshot
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights
from tests.support.torch_layouts import MemoryShards


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


@pytest.fixture
def job() -> str:
    return uuid4().hex


def _events(caplog: pytest.LogCaptureFixture) -> set[str]:
    return {each.msg.name for each in caplog.records if "torch" in each.name}


def _one_step(daemon: Daemon, job: str, extra: dict[str, Any], optional: Any = None, **options: Any) -> None:
    model = make_model(0)
    optimizer = Adam(model.parameters())
    with attach(daemon, job, model, optimizer, extra=extra, strict=True) as ckpt:
        ckpt._optional_modules = optional or {}
        ckpt.resume(**options)
        update(model, optimizer)
        ckpt.step()
        ckpt.save(durable=False)


@pytest.mark.parametrize("reshard", [False, True])
def test_averaged_and_trained_modules_resume_exactly(
    daemon: Daemon, job: str, reshard: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("baft_torch._restore.resume.ResumeRunner._matches_layout", lambda *_: False)

    def run(name: str, seed: int, steps: int) -> Any:
        model, head = make_model(seed), make_model(seed + 10)
        average, optimizer = AveragedModel(model), Adam([*model.parameters(), *head.parameters()])
        with attach(daemon, name, model, optimizer, extra={"ema": average, "head": head}, strict=True) as ckpt:
            for _ in range(ckpt.resume(reshard=reshard), steps):
                sum(param.square().sum() for param in head.parameters()).backward()
                update(model, optimizer)
                average.update_parameters(model)
                ckpt.step()
            ckpt.save(durable=False)
            assert ckpt._aux_state(None)["extra"] == {}
        return [weights(each) for each in (model, head, average)]

    run(job, 0, 2)
    assert run(job, 1, 4) == run(f"{job}-reference", 0, 4)
    assert not _events(caplog)


def test_shared_parameters_are_saved_once() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    state = TrainingState(ModelTree(model, extra={"ref": nn.Sequential(model[0], nn.Linear(2, 2, bias=False))}), [])
    entries = {item.entry.name: item.entry.aliases for item in state.items}
    assert entries["model.0.weight"] == ("extra.ref.0.weight",)
    assert [name for name in entries if name.startswith("extra.")] == ["extra.ref.1.weight"]


@pytest.mark.parametrize(("degrees", "replicated"), [("dp=2", True), ("pp=2", False)])
def test_pipeline_stages_are_not_taken_for_replicas(degrees: str, replicated: bool) -> None:
    layout = JobLayout(0, 2, ParallelDescription.parse(degrees))
    state = TrainingState(ModelTree(nn.Linear(2, 2), layout=layout, extra={"ema": nn.Linear(2, 2)}), [])
    assert state.by_name()["extra.ema.weight"].spec.registered is replicated


def test_sharded_module_is_resharded_with_its_optimizer_state() -> None:
    def state_of(weight: Any, rank: int, world: int) -> TrainingState:
        head = holder(weight=nn.Parameter(weight))
        optimizer = Adam(head.parameters())
        head.weight.grad = weight.clone()
        optimizer.step()
        tree = ModelTree(nn.Identity(), layout=JobLayout(rank, world), extra={"head": head})
        return TrainingState(tree, [optimizer])

    images = {}
    with fake_ranks() as become:
        for rank, part in enumerate(numbered(4, 2).chunk(2)):
            become(rank, 2)
            weight = DTensor.from_local(part.clone(), init_device_mesh("cpu", (2,)), [Shard(0)])
            images[rank] = snapshot(state_of(weight, rank, 2), extra={}, rng={})
    shards, loaded = MemoryShards(images), state_of(torch.ones(4, 2), 0, 1)
    plan_reshard(shards, shards.aux_states, loaded, rank=0).apply(loaded)
    assert snapshot(loaded).data == snapshot(state_of(numbered(4, 2), 0, 1)).data


def test_ambiguous_names_are_refused() -> None:
    extra = {"a": nn.ModuleDict({"b": nn.Linear(2, 2)}), "a.b": nn.Linear(2, 2)}
    with pytest.raises(UsageError, match=r"extra\.a\.b\.weight"):
        ModelTree(nn.Linear(2, 2), extra=extra)


@pytest.mark.parametrize("reshard", [False, True])
def test_module_can_join_a_job_but_not_leave_it(
    daemon: Daemon, job: str, reshard: bool, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = make_model(1), make_model(2)
    _one_step(daemon, job, {})
    _one_step(daemon, job, {"ema": first}, reshard=reshard)
    assert _events(caplog) == {"state_not_loaded"}
    _one_step(daemon, job, {"ema": second}, reshard=reshard)
    assert weights(second) == weights(make_model(1))
    with pytest.raises(ModelMismatch, match=r"extra\.ema\..* was saved"):
        _one_step(daemon, job, {}, reshard=reshard)


@pytest.mark.parametrize("reshard", [False, True])
def test_module_loads_what_a_wrapper_saved_as_auxiliary_state(
    daemon: Daemon, job: str, reshard: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Releases 0.1.0 and 0.2.0 accepted a module in `extra` only inside such a wrapper."""
    monkeypatch.setattr("baft_torch._restore.resume.ResumeRunner._matches_layout", lambda *_: False)
    saved, loaded = make_model(1), make_model(2)
    _one_step(daemon, job, {"ema": SimpleNamespace(state_dict=saved.state_dict, load_state_dict=saved.load_state_dict)})
    _one_step(daemon, job, {"ema": loaded}, reshard=reshard)
    assert weights(loaded) == weights(saved)
    assert not _events(caplog)


def test_optional_module_is_loaded_once_it_was_added(
    daemon: Daemon, job: str, caplog: pytest.LogCaptureFixture
) -> None:
    model, added, loaded = make_model(0), make_model(1), make_model(2)
    optimizer = Adam(model.parameters())
    _one_step(daemon, job, {}, {"ref": added})
    with attach(daemon, job, model, optimizer, strict=True) as ckpt:
        ckpt._optional_modules = {"ref": added}
        ckpt.resume()
        assert not ckpt._state.models.extra_modules
        update(model, optimizer)
        ckpt.step()
        update(model, optimizer)
        ckpt._add_module("ref", added)
        ckpt.step()
        ckpt.save(durable=False)
    _one_step(daemon, job, {}, {"ref": loaded})
    assert weights(loaded) == weights(added)
    assert not _events(caplog)
