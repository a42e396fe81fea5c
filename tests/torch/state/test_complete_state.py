"""A checkpoint holds the complete state, and the first run reports what a restart could not load."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any
from uuid import uuid4

import pytest
import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn
from torch.optim import SGD, Adam, Optimizer, lr_scheduler

from baft_torch._state.aux_state import from_tree, to_tree
from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.errors import UnsupportedTensor, UsageError
from scripts.harness.daemon import Daemon
from tests.support.fakes.torch_process_group import saved_of, state_of
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


@pytest.fixture
def job() -> str:
    return uuid4().hex


class Lookahead:
    """Keeps slow weights and a counter in attributes, and aliases the inner parameter groups."""

    def __init__(self, inner: Optimizer) -> None:
        self.inner, self.param_groups, self.count = inner, inner.param_groups, 0
        self.slow: dict[torch.Tensor, torch.Tensor] = {}

    def slow_weight(self, param: torch.Tensor) -> torch.Tensor:
        return self.slow.setdefault(param, param.clone())

    @torch.no_grad()
    def step(self) -> None:
        self.inner.step()
        self.count += 1
        self.param_groups[0]["lr"] *= 0.9
        for param in self.param_groups[0]["params"]:
            slow = self.slow_weight(param)
            if self.count % 2 == 0:
                param.copy_(slow.lerp_(param, 0.5))

    def zero_grad(self) -> None:
        self.inner.zero_grad()


class LookaheadOptimizer(Lookahead, Optimizer):
    """Keeps slow weights in its own `state`, and has its own `state_dict()` format."""

    def __init__(self, inner: Optimizer) -> None:
        super().__init__(inner)
        self.state = defaultdict(dict)

    def slow_weight(self, param: torch.Tensor) -> torch.Tensor:
        return self.state[param].setdefault("slow", param.clone())

    def state_dict(self) -> dict[str, Any]:
        return {"inner": self.inner.state_dict(), "count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.inner.load_state_dict(state["inner"])
        self.count = state["count"]


class Container(Optimizer):
    def __init__(self, params: list[Any]) -> None:
        super().__init__(params, {})
        self.optimizers = [Adam(params[:2]), SGD(params[2:], 0.1, 0.9)]

    def step(self, closure: None = None) -> None:
        for each in self.optimizers:
            each.step()


class SharedStateContainer(Container):
    def __init__(self, params):
        super().__init__(params)
        for each in self.optimizers:
            each.state = self.state


class MergedStateContainer(Container):
    def __init__(self, params):
        super().__init__(params)
        self.param_groups = [each.param_groups[0] for each in self.optimizers]

    state = property(lambda self: {k: v for each in self.optimizers for k, v in each.state.items()}, lambda *_: None)

    def load_state_dict(self, saved):
        for each, group in zip(self.optimizers, saved["param_groups"], strict=True):
            each.load_state_dict({"state": {i: saved["state"][i] for i in group["params"]}, "param_groups": [group]})


class Decaying(Optimizer):
    """Adds an entry to `state_dict()` that `load_state_dict()` requires."""

    def __init__(self, params: list[Any]) -> None:
        super().__init__(params, {})
        self.count = 0

    @torch.no_grad()
    def step(self) -> None:
        self.count += 1
        for param in self.param_groups[0]["params"]:
            param -= 0.1 * param.grad / self.count

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state.pop("count")
        super().load_state_dict(state)


class Uninitialized(Optimizer):
    """Never calls `Optimizer.__init__()`, so torch fires no hooks for it."""

    step = Decaying.step

    def __init__(self, params: list[Any]) -> None:
        self.param_groups, self.state, self.count = [{"params": params}], {}, 0

    def zero_grad(self) -> None:
        for param in self.param_groups[0]["params"]:
            param.grad = None

    def state_dict(self) -> dict[str, Any]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state["count"]


class SparseEmbedding(nn.Embedding):
    def __init__(self) -> None:
        super().__init__(10, 3, sparse=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + super().forward(torch.randint(10, (len(x),)))


class RunningSum(nn.Module):
    """Saves a tensor that is neither a parameter nor a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.total = torch.zeros(3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.total = self.total + x.mean(0)
        return x + self.total

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        destination[f"{prefix}total"] = self.total.clone()

    def _load_from_state_dict(self, state: Any, prefix: str, *args: Any) -> None:
        self.total = state[f"{prefix}total"]


NOT_RESHARDABLE = ("own_state", "shared_state")
SETUPS: dict[str, tuple[Callable[[], nn.Module], Callable[[list[Any]], Any]]] = {
    "sparse_momentum": (SparseEmbedding, lambda params: SGD(params, 0.01, 0.9)),
    "custom_module": (RunningSum, Adam),
    "custom_optimizer": (nn.Identity, Decaying),
    "uninitialized": (nn.Identity, Uninitialized),
    "accelerate": (nn.Identity, lambda params: Accelerator(cpu=True).prepare(Adam(params))),
    "attributes": (nn.Identity, lambda params: Lookahead(Adam(params))),
    "own_state": (nn.Identity, lambda params: LookaheadOptimizer(Adam(params))),
    "nested": (nn.Identity, lambda params: Accelerator(cpu=True).prepare(Container(params))),
    "container": (nn.Identity, Container),
    "shared_state": (nn.Identity, SharedStateContainer),
    "merged_state": (nn.Identity, MergedStateContainer),
}


@pytest.mark.parametrize("reshard", [False, True])
def test_container_saved_as_one_optimizer_resumes(daemon, job, monkeypatch, reshard):
    """Simulate release 0.1.0, which neither unwrapped optimizers nor recorded hyperparameters."""
    saved, loaded = make_model(), make_model(1)
    optimizers = [MergedStateContainer(list(model.parameters())) for model in (saved, loaded)]
    with monkeypatch.context() as release:
        release.setattr("baft_torch._state.unwrap.inner_optimizers", lambda _: ())
        with attach(daemon, job, saved, optimizers[0]) as ckpt:
            capture = ckpt._capture_aux_state
            release.setattr(
                ckpt,
                "_capture_aux_state",
                lambda why: {k: v for k, v in capture(why).items() if k != "hyperparameters"},
            )
            ckpt.resume()
            update(saved, optimizers[0])
            ckpt.step()
            ckpt.save(durable=False)
    update(saved, optimizers[0])
    with attach(daemon, job, loaded, optimizers[1]) as ckpt:
        assert ckpt.resume(reshard=reshard) == 1
        update(loaded, optimizers[1])
    assert weights(loaded) == weights(saved)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "reshard"),
    [(kind, reshard) for kind in SETUPS for reshard in (False, True) if not (reshard and kind in NOT_RESHARDABLE)],
)
@pytest.mark.sample(7)
def test_resume_is_exact(
    daemon: Daemon, job: str, kind: str, reshard: bool, caplog: pytest.LogCaptureFixture, monkeypatch: Any
) -> None:
    def build(seed: int) -> tuple[nn.Module, Any]:
        body = make_model(seed)
        model = nn.Sequential(SETUPS[kind][0](), body)
        return model, SETUPS[kind][1](list(model.parameters()))

    monkeypatch.setattr(
        "baft_torch._restore.resume.ResumeRunner._matches_layout", lambda *_: False
    )  # reshard even though the layout is equal
    reference, optimizer = build(0)
    for _ in range(9):
        update(reference, optimizer)
    for run in range(3):
        model, optimizer = build(run)
        with attach(daemon, job, model, optimizer, strict=True) as ckpt:
            assert ckpt.resume(reshard=reshard) == ckpt.updates == 3 * run
            for _ in range(3):
                update(model, optimizer)
                ckpt.step()
            ckpt.save(durable=False)
    assert weights(model) == weights(reference)
    events = {each.msg.name for each in caplog.records if "torch" in each.name}
    # torch's own state_dict() fails on an optimizer whose state has a sibling's parameters.
    assert events == ({"state_not_checked"} if kind == "shared_state" else set())


def test_grad_scaler_of_a_wrapper_is_saved(daemon: Daemon, job: str) -> None:
    Accelerator(cpu=True)
    for expected in (2.0, 4.0):
        model, scaler = make_model(), torch.amp.GradScaler("cpu", init_scale=1.0, growth_interval=1)
        optimizer = AcceleratedOptimizer(Adam(model.parameters()), scaler=scaler)
        with attach(daemon, job, model, optimizer) as ckpt:
            ckpt.resume()
            scaler.scale(model(torch.ones(3))).backward()
            optimizer.step()
            ckpt.step()
            ckpt.save(durable=False)
        assert scaler.get_scale() == expected


@pytest.mark.filterwarnings("ignore:Sparse .* beta")
@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr, torch.sparse_csc])
def test_sparse_round_trip(layout: torch.layout) -> None:
    tensor = torch.arange(6.0).view(2, 3).to_sparse(layout=layout)
    torch.testing.assert_close(from_tree(decode(encode(to_tree(tensor)))), tensor, rtol=0, atol=0)


def test_failed_walk_keeps_failing_until_the_state_is_savable() -> None:
    model = make_model()
    optimizer = Adam(model.parameters())
    state = state_of(model, [optimizer])
    update(model, optimizer)
    optimizer.state[model[0].weight]["bad"] = torch.empty(1, device="meta")
    for _ in range(3):
        with pytest.raises(UnsupportedTensor, match="bad"):
            state.refresh()
    del optimizer.state[model[0].weight]["bad"]
    assert saved_of(state) == saved_of(state_of(model, [optimizer]))


@pytest.mark.parametrize("change", ["state", "module", "parameter"])
def test_replaced_objects_are_followed(change: str) -> None:
    model = make_model()
    model[2].bias = None
    optimizer = Adam(model.parameters())
    update(model, optimizer)
    state = state_of(model, [optimizer])
    if change == "state":
        optimizer.state.clear()
    elif change == "module":
        model[0] = nn.Linear(3, 8)
    else:
        model[2].bias = nn.Parameter(torch.ones(1))
    update(model, optimizer)
    assert saved_of(state) == saved_of(state_of(model, [optimizer]))


class LazyAverage:
    """Can load its state only after the first step."""

    def __init__(self) -> None:
        self.value: Any = None

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.value.copy_(state["value"])


@pytest.mark.usefixtures("established_jobs")
def test_first_run_reports_restart_problems(daemon: Daemon, job: str, caplog: pytest.LogCaptureFixture) -> None:
    model, average = make_model(), LazyAverage()
    model.register_buffer("late", None)
    optimizer = Adam(model[0].parameters())
    plateau = lr_scheduler.ReduceLROnPlateau(optimizer)
    extra = {"average": average, "misc": {}, "frozen": plateau.state_dict()}
    with attach(daemon, job, model, optimizer, extra=extra) as ckpt:
        ckpt.resume()
        scheduler = lr_scheduler.StepLR(optimizer, 1)
        update(model, optimizer)
        scheduler.step()
        extra["misc"]["rng"] = torch.Generator()
        model.late = average.value = torch.ones(2)
        optimizer.add_param_group({"params": model[2].parameters()})
        ckpt.step()
    assert re.search("ReduceLROnPlateau `plateau`.* drives.*\n.*StepLR `scheduler`.* drives", caplog.text)
    assert "model.late: absent -> F32[2]" in caplog.text
    assert "param_groups[1]: absent" in caplog.text
    assert "LazyAverage.load_state_dict() raises AttributeError" in caplog.text
    assert "extra.misc.rng is a Generator" in caplog.text


def test_attach_refuses_what_cannot_resume(daemon: Daemon, job: str) -> None:
    class WriteOnly(nn.Linear):
        def get_extra_state(self) -> int:
            return 1

    class Opaque(Optimizer):
        def __init__(self) -> None:
            pass

    model = WriteOnly(1, 1)
    optimizer = Adam(model.parameters())
    with pytest.raises(UsageError, match="set_extra_state"):
        attach(daemon, job, model, optimizer)
    for wrong in (Opaque(), lr_scheduler.StepLR(optimizer, 1)):
        with pytest.raises(UsageError, match="fires no hook"):
            attach(daemon, job, make_model(), wrong)
