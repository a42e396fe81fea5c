"""Optimizers that keep state in attributes, or convert it in `state_dict()`, resume exactly or say what is missing.

The optimizers are small stand-ins for the behavior of apex, Transformer Engine and others.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.optim import Optimizer

from baft_torch._restore.reshard.plan import plan_reshard
from baft_torch._state import custom_state, optimizer_attributes
from baft_torch._state.optimizer_attributes import AttributeScan, OptimizerAttributes
from baftd.errors import ModelMismatch
from scripts.harness.daemon import Daemon
from tests.support.fakes.torch_process_group import state_of
from tests.support.torch_image import snapshot
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights
from tests.support.torch_layouts import MemoryShards, as_rank


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the tensors of a tiny model count as large."""
    monkeypatch.setattr(custom_state, "LARGE_BUFFER", 8)
    monkeypatch.setattr(optimizer_attributes, "MAX_AUX_BYTES", 8)


class Base(Optimizer):
    """Has an empty group between two others. Subclasses update one parameter at a time."""

    def __init__(self, params: list[Any]) -> None:
        super().__init__([{"params": params[:1]}, {"params": []}, {"params": params[1:]}], {})
        self.params = params
        self.set_up()

    def set_up(self) -> None:
        pass

    def begin(self) -> None:
        pass

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        self.begin()
        for g, group in enumerate(self.param_groups):
            for i, param in enumerate(group["params"]):
                self.update(param, g, i)

    def update(self, param: torch.Tensor, g: int, i: int) -> None:
        param -= 0.1 * param.grad


class Masters(Base):
    """Like apex's FusedAdam: computes the weights from copies made by the constructor, and reads an old flag."""

    def set_up(self) -> None:
        self.param_groups_master = self.copy_weights()
        self.flag = torch.zeros(1, dtype=torch.int)

    def copy_weights(self) -> list[Any]:
        return [{"params": [p.detach().double() for p in group["params"]]} for group in self.param_groups]

    def begin(self) -> None:
        self.flag.copy_(1 - self.flag)

    def update(self, param: torch.Tensor, g: int, i: int) -> None:
        assert len(self.param_groups_master[1]["params"]) == 0
        param.copy_(self.param_groups_master[g]["params"][i].sub_(0.1 * param.grad * (1 + self.flag)))


class LazyMasters(Masters):
    """Like apex's FusedMixedPrecisionLamb: copies the weights in the first update."""

    def set_up(self) -> None:
        self.param_groups_master, self.flag = [], torch.zeros(1, dtype=torch.int)

    def begin(self) -> None:
        self.param_groups_master += [] if self.param_groups_master else self.copy_weights()


class FlatMaster(Base):
    def set_up(self) -> None:
        self.master = nn.utils.parameters_to_vector(self.params).detach().double()

    def update(self, param: torch.Tensor, g: int, i: int) -> None:
        part = self.master.split([each.numel() for each in self.params])[i + bool(g)].view_as(param)
        param.copy_(part.sub_(0.1 * param.grad))


class Views(FlatMaster):
    """Updates through views, and reads the buffer behind them."""

    def set_up(self) -> None:
        super().set_up()
        parts = self.master.split([each.numel() for each in self.params])
        self.views = tuple(part.view_as(param) for part, param in zip(parts, self.params, strict=True))

    def update(self, param: torch.Tensor, g: int, i: int) -> None:
        param.copy_(self.views[i + bool(g)].sub_(param.grad / self.master.norm()))


class Scaled(Base):
    """Like Transformer Engine's FusedAdam: stores float16 moments, with scales that `state_dict()` applies."""

    def set_up(self) -> None:
        self._scales: dict[Any, Any] = {}

    def read(self, param: torch.Tensor) -> torch.Tensor:
        return self.state[param]["m"].float() * self._scales[param]["m"]

    def write(self, param: torch.Tensor, moment: torch.Tensor) -> None:
        scale = self._scales.setdefault(param, {}).setdefault("m", torch.ones(1)).copy_(moment.norm() / 30000)
        self.state[param].setdefault("m", moment.half()).copy_(moment / scale)

    def update(self, param: torch.Tensor, g: int, i: int) -> None:
        self.write(param, param.grad + (0.9 * self.read(param) if self.state[param] else 0))
        param -= 0.1 * self.read(param)

    def state_dict(self) -> dict[str, Any]:
        state = {i: {"m": self.read(param)} for i, param in enumerate(self.params) if param in self.state}
        return {**super().state_dict(), "state": state}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        super().load_state_dict({**saved, "state": {}})
        for i, state in saved["state"].items():
            self.write(self.params[i], state["m"].float())


class ScaledWithCount(Scaled):
    """Its `load_state_dict()` has to run, and rounds the moments."""

    count = 0

    def begin(self) -> None:
        self.count += 1
        self.params[0].grad.mul_(self.count)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "count": self.count}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        super().load_state_dict(saved)
        self.count = saved["count"]


class Renaming(Base):
    """Its `load_state_dict()` rejects the contents of `state`."""

    def update(self, param: torch.Tensor, g: int, i: int) -> None:
        param -= 0.1 * self.state[param].setdefault("m", torch.zeros_like(param)).add_(param.grad)

    def state_dict(self) -> dict[str, Any]:
        saved = super().state_dict()
        return {**saved, "state": {i: {"negated": -each["m"]} for i, each in saved["state"].items()}}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        super().load_state_dict({**saved, "state": {i: {"m": -each["negated"]} for i, each in saved["state"].items()}})


class ById(Base):
    """Replaces its tensors in every update, and keeps a counter next to them."""

    def set_up(self) -> None:
        self.history: dict[int, Any] = {}
        self.norm: Any = None

    def update(self, param: torch.Tensor, g: int, i: int) -> None:
        count, total = self.history.get(id(param), (0, 0))
        self.history[id(param)] = count, total = count + 1, total + param.grad
        self.norm = total.norm() + (0 if self.norm is None else self.norm)
        param -= total / count / self.norm


class Hooked(Base):
    """Writes to its buffers during the backward pass, while snapshots are copied."""

    def set_up(self) -> None:
        self.sums = {param: torch.zeros_like(param) for param in self.params}
        for param in self.params:
            param.register_post_accumulate_grad_hook(self.accumulate)

    def accumulate(self, param: torch.Tensor) -> None:
        self.sums[param].add_(param.grad)

    def update(self, param: torch.Tensor, g: int, i: int) -> None:
        param -= 0.1 * self.sums[param]


class Scratch(Hooked):
    """Has only attributes that need no saving."""

    def begin(self) -> None:
        self.norms = [torch.ones(()) for _ in range(100)]
        self.template = torch.empty(100, device="meta")
        self.views = [param.detach().view(-1) for param in self.params]

    def update(self, param: torch.Tensor, g: int, i: int) -> None:
        super().update(param, g, i)
        self.sums[param].zero_()


def build(kind: type[Base], seed: int = 0) -> tuple[nn.Module, Any]:
    model = make_model(seed)
    return model, kind(list(model.parameters()))


def run(daemon: Daemon, job: str, kind: type[Base], stop: int, *, seed: int = 0, **options: Any) -> nn.Module:
    model, optimizer = build(kind, seed)
    with attach(daemon, job, model, optimizer, strict=True) as ckpt:
        for _ in range(ckpt.resume(**options), stop):
            update(model, optimizer)
            ckpt.step()
        ckpt.save(durable=False)
    return model


def uninterrupted(kind: type[Base], stop: int) -> nn.Module:
    model, optimizer = build(kind)
    for _ in range(stop):
        update(model, optimizer)
    return model


def logged(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if "torch" in each.name and each.levelname == "WARNING"]


KINDS = [Masters, LazyMasters, FlatMaster, Views, Scaled, ScaledWithCount, Renaming, ById, Hooked, Scratch]
DEFAULT = [(Masters, True, False), (LazyMasters, True, True), (Scaled, True, False)]
CASES = [(kind, is_large, reshard) for kind in KINDS for is_large in (False, True) for reshard in (False, True)]


@pytest.mark.parametrize(
    ("kind", "is_large", "reshard"),
    [
        pytest.param(*case, marks=() if case in DEFAULT else pytest.mark.full if case[2] else pytest.mark.slow)
        for case in CASES
        if case[:2] != (Hooked, True) and case != (FlatMaster, True, True)
    ],
)
def test_resume_is_exact(daemon, request, monkeypatch, caplog, kind, is_large, reshard):
    if is_large:
        request.getfixturevalue("large")
    monkeypatch.setattr("baft_torch._restore.resume.ResumeRunner._matches_layout", lambda *_: False)
    job = uuid4().hex
    for attempt in range(3):
        model = run(daemon, job, kind, 3 * (attempt + 1), seed=attempt, reshard=reshard)
    assert weights(model) == weights(uninterrupted(kind, 9))
    if not (kind is Renaming and is_large):  # nothing shows that its converted state follows from the saved one
        assert logged(caplog) == []


@pytest.mark.slow
def test_flat_buffer_is_not_resharded(daemon, large, monkeypatch):
    monkeypatch.setattr("baft_torch._restore.resume.ResumeRunner._matches_layout", lambda *_: False)
    run(daemon, job := uuid4().hex, FlatMaster, 1)
    with pytest.raises(ModelMismatch, match=r"@master.* has no single parameter"):
        run(daemon, job, FlatMaster, 2, reshard=True)


class WithCompanion(LazyMasters):
    def begin(self) -> None:
        if not self.param_groups_master:
            self.stream = object()
        super().begin()
        assert self.stream


@pytest.mark.parametrize(
    ("kind", "message"),
    [(Hooked, "`sums` of Hooked is not saved: it is large and changes between"), (WithCompanion, "as is `stream`")],
)
@pytest.mark.slow
def test_first_step_names_what_is_not_saved(daemon, large, caplog, kind, message):
    run(daemon, job := uuid4().hex, kind, 1)
    assert any("[state_not_saved]" in each and "step 1:" in each and message in each for each in logged(caplog))
    run(daemon, job, kind, 2)


class Untracked(Hooked):
    def accumulate(self, param: torch.Tensor) -> None:
        self.sums[param].data.add_(param.grad)


@pytest.mark.slow
def test_untracked_write_between_updates_costs_one_snapshot(daemon):
    model, optimizer = build(Untracked)
    with attach(daemon, uuid4().hex, model, optimizer) as ckpt:
        for _ in range(ckpt.resume(), 3):
            update(model, optimizer)
            ckpt.step()
            ckpt._boundary(force=True)
            model(torch.ones(3)).backward()
            ckpt.fence()
        assert (ckpt.counters.torn, ckpt.counters.sealed) == (1, 2)


def save_as_release(daemon: Daemon, kind: type[Base]) -> tuple[str, nn.Module]:
    """Save three steps as release 0.2.0 did, which ignored attributes and conversions."""
    with pytest.MonkeyPatch.context() as release:
        release.setattr(OptimizerAttributes, "scan", lambda _: AttributeScan())
        release.setattr(custom_state.CustomState, "_check_conversion", lambda _, name, entries, omitted: omitted)
        return (job := uuid4().hex), run(daemon, job, kind, 3)


@pytest.mark.usefixtures("established_jobs")
@pytest.mark.parametrize("kind", [Masters, FlatMaster])
def test_older_checkpoint_does_not_return_to_the_initial_weights(daemon, caplog, kind):
    job, saved = save_as_release(daemon, kind)
    model, optimizer = build(kind, seed=1)
    with attach(daemon, job, model, optimizer) as ckpt:
        assert ckpt.resume() == 3
        for param in model.parameters():
            param.grad = torch.zeros_like(param)
        optimizer.step()
    assert weights(model) == weights(saved)
    assert "master weights were set to the restored weights" in caplog.text


@pytest.mark.slow
def test_older_checkpoint_with_converted_state_resumes(daemon):
    job, _ = save_as_release(daemon, Scaled)
    resumed, reference = run(daemon, job, Scaled, 5, seed=1), uninterrupted(Scaled, 5)
    torch.testing.assert_close(resumed.state_dict(), reference.state_dict(), rtol=0, atol=1e-3)


def test_older_checkpoint_without_scales_is_refused(daemon, large):
    job, _ = save_as_release(daemon, Scaled)
    with pytest.raises(ModelMismatch, match="no `_scales` of Scaled"):
        run(daemon, job, Scaled, 4)


def test_unchanged_attributes_are_not_scanned_again(monkeypatch):
    model, optimizer = build(Masters)
    optimizer.unused = [{"params": [None] * len(group["params"])} for group in optimizer.param_groups]
    state = state_of(model, [optimizer])
    with monkeypatch.context() as patch:
        patch.setattr(OptimizerAttributes, "scan", lambda _: pytest.fail("scanned again"))
        update(model, optimizer)
        assert len(state.refresh()) == 8
    optimizer.unused[0]["params"][0] = torch.ones(8, 3)
    assert "optim.0.0.weight.@unused/#group/params/#index" in [each.entry.name for each in state.refresh()]


@pytest.mark.slow
def test_sharded_masters_follow_their_parameters():
    def sharded(world: int, seed: int, rank: int) -> tuple[Any, Any]:
        torch.manual_seed(seed)
        model = fully_shard(nn.Linear(3, 5), mesh=init_device_mesh("cpu", (world,)))
        optimizer = Masters(list(model.parameters()))
        return optimizer, state_of(model, [optimizer], rank=rank, world=world)

    images = {}
    for rank in range(2):
        with as_rank(rank, 2):
            images[rank] = snapshot(sharded(2, 0, rank)[1], extra={}, rng={})
    for rank in range(3):
        with as_rank(rank, 3):
            shards, (optimizer, state) = MemoryShards(images), sharded(3, 1, rank)
            master = optimizer.param_groups_master[0]["params"][0]
            plan_reshard(shards, shards.aux_states, state, rank=rank).apply(state)
            assert optimizer.param_groups_master[0]["params"][0] is master
            assert snapshot(state).data == snapshot(sharded(3, 0, rank)[1]).data
