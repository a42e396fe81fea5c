"""Updates during the backward pass get their staging barrier in time, or are refused."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.optim import _apply_optimizer_in_backward

import baft_torch
from baftd.errors import Degraded, TornSnapshot, UsageError
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.held_copies import held_copies
from tests.support.torch_watch import group_of_one

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(autouse=True)
def held_job() -> Iterator[None]:
    with group_of_one(), held_copies():
        yield


class Training:
    """A table of which each step changes one row, too little for the mutation check's samples."""

    def __init__(self, set_up: Callable[[Training], None], seed: int = 0) -> None:
        torch.manual_seed(seed)
        self.model: Any = nn.Sequential(nn.Embedding(20_000, 4), nn.Linear(4, 1))
        self.table = self.model[0].weight
        self.stepped = [torch.optim.Adam(self.model[1].parameters())]
        self.others: list[Any] = []
        self.rate, self.accumulate = 0.0, 1
        set_up(self)

    def attach(self, daemon: Daemon, **options: Any) -> baft_torch.Checkpointer:
        settings = daemon.dirs.settings(**daemon.more)
        return baft_torch.attach(self.model, self.stepped + self.others, job="job", settings=settings, **options)

    def backward(self, step: int) -> None:
        self.rate = 0.01 * step  # a warm-up, in which the first update changes nothing
        self.model(torch.tensor([7777])).square().sum().backward()

    def train(self, steps: range, ckpt: baft_torch.Checkpointer | None = None) -> Training:
        for step in steps:
            self.backward(step)
            for optimizer in self.stepped if (step + 1) % self.accumulate == 0 else ():
                optimizer.step()
                optimizer.zero_grad()
            if ckpt:
                assert ckpt._session.settle(30)
                ckpt.step()
        return self

    def equals(self, other: Training) -> bool:
        return all(map(torch.equal, self.model.parameters(), other.model.parameters()))


def applied(training: Training) -> None:
    _apply_optimizer_in_backward(torch.optim.Adam, [training.table], {"fused": True})


def applied_to_all(training: Training) -> None:
    _apply_optimizer_in_backward(torch.optim.Adam, training.model.parameters(), {})
    training.stepped = []


def applied_while_accumulating(training: Training) -> None:
    applied(training)
    training.accumulate = 2


def optimizer_per_parameter(training: Training) -> None:
    optimizers = {param: torch.optim.Adam([param]) for param in training.model.parameters()}

    def update(param: torch.Tensor) -> None:
        optimizers[param].step()
        optimizers[param].zero_grad()

    for param in optimizers:
        param.register_post_accumulate_grad_hook(update)
    training.stepped, training.others = [], list(optimizers.values())


def lomo(training: Training) -> None:
    """Update through `.data` and free the gradient, on behalf of an optimizer whose `step()` is never called."""

    def update(*_: Any) -> None:
        training.table.data.sub_(training.table.grad, alpha=training.rate)
        training.table.grad = None

    training.model[1].requires_grad_(False)
    training.model.accumulator = torch.autograd.graph.get_gradient_edge(training.table).node
    training.model.accumulator.register_hook(update)
    training.stepped, training.others = [], [torch.optim.SGD([training.table])]


def tensor_hook(training: Training) -> None:
    def update(grad: torch.Tensor) -> None:
        training.table.data.sub_(grad, alpha=training.rate)

    training.table.register_hook(update)


def ordinary(training: Training) -> None:
    training.stepped = [torch.optim.Adam(training.model.parameters())]
    training.table.register_hook(lambda grad: grad.clamp(-1, 1))


def decay_in_a_hook(training: Training) -> None:
    def decay(param: torch.Tensor) -> None:
        param.data.mul_(0.99)

    ordinary(training)
    training.table.register_post_accumulate_grad_hook(decay)


def ddp_hook(training: Training, optimizer: type = torch.optim.SGD) -> None:
    training.model = nn.parallel.DistributedDataParallel(training.model)
    with pytest.warns(DeprecationWarning, match="`TorchScript` support"):  # PyTorch overrides any filter for it
        training.model._register_fused_optim(optimizer, 0.01)
    training.model.register_forward_pre_hook(lambda model, _: model.zero_grad())
    training.stepped = []


def resumes_exactly(daemon: Daemon, set_up: Callable[[Training], None]) -> bool:
    first = Training(set_up)
    with suppress(InterruptedError), first.attach(daemon, strict=True, audit=1) as ckpt:
        first.train(range(ckpt.resume(), 3 + first.accumulate), ckpt).backward(5)
        ckpt.fence()
        assert ckpt._session.settle(30)
        raise InterruptedError
    second = Training(set_up, seed=1)
    with second.attach(daemon) as ckpt:
        assert ckpt.resume() == 4
        return second.train(range(4, 6), ckpt).equals(Training(set_up).train(range(6)))


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "set_up",
    [
        applied,
        applied_to_all,
        applied_while_accumulating,
        optimizer_per_parameter,
        lomo,
        tensor_hook,
        decay_in_a_hook,
        ddp_hook,
    ],
)
def test_the_barrier_precedes_the_update(daemon: Daemon, set_up: Callable[[Training], None]) -> None:
    assert resumes_exactly(daemon, set_up)


@pytest.mark.full
@pytest.mark.parametrize("compiled_autograd", [False, pytest.param(True, marks=pytest.mark.full)])
@pytest.mark.parametrize("set_up", [decay_in_a_hook, pytest.param(ordinary, marks=pytest.mark.full)])
def test_a_compiled_step(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch, set_up: Callable[[Training], None], compiled_autograd: bool
) -> None:
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)  # the compiler would leave its thread running
    torch._dynamo.reset()
    with torch._dynamo.config.patch(compiled_autograd=compiled_autograd):
        monkeypatch.setattr(Training, "backward", torch.compile(Training.backward, backend="aot_eager"))
        assert resumes_exactly(daemon, set_up)


def test_a_held_copy_reveals_a_late_barrier(daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(baft_torch.Checkpointer, "_watches_backward", False)
    with pytest.raises(TornSnapshot, match="audit"):
        resumes_exactly(daemon, tensor_hook)


def test_other_jobs_still_copy_during_the_backward_pass(daemon: Daemon) -> None:
    training, original = Training(ordinary), torch.autograd._engine_run_backward
    with training.attach(daemon) as ckpt:
        training.train(range(ckpt.resume(), 2), ckpt).backward(2)
        assert ckpt._begun
        assert torch.autograd._engine_run_backward is original


def test_a_hook_that_is_added_later_is_found_after_a_torn_snapshot(daemon: Daemon) -> None:
    training = Training(lambda _: None)
    with training.attach(daemon) as ckpt:
        training.train(range(ckpt.resume(), 2), ckpt)
        training.table.register_hook(lambda grad: grad + 0 * training.table.detach().mul_(0.9))
        training.train(range(2, 8), ckpt)
        assert ckpt.counters.torn == 2


def test_a_ddp_hook_with_state_is_refused_at_the_first_step(daemon: Daemon) -> None:
    training = Training(lambda each: ddp_hook(each, torch.optim.Adam))
    with pytest.raises(UsageError, match="communication hook"), training.attach(daemon) as ckpt:
        training.train(range(ckpt.resume(), 1), ckpt)


@pytest.mark.parametrize(("in_backward", "expected"), [(False, 3), (True, 1)])
def test_a_step_without_a_snapshot_is_savable_until_the_next_backward_pass(
    run_dirs: RunDirs, in_backward: bool, expected: int
) -> None:
    first, second = Training(tensor_hook), Training(tensor_hook, seed=1)
    with Daemon(run_dirs, interval="50 steps") as daemon:
        with suppress(InterruptedError), first.attach(daemon) as ckpt:
            first.train(range(ckpt.resume(), 1), ckpt)
            ckpt.save(durable=False)
            first.train(range(1, 3), ckpt)
            if in_backward:
                first.backward(3)
                with pytest.raises(Degraded):
                    ckpt.save(durable=False)
            raise InterruptedError
        with second.attach(daemon) as ckpt:
            assert ckpt.resume() == expected
    assert second.equals(Training(tensor_hook).train(range(expected)))
