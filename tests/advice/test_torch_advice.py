"""Each edit that a warning of the PyTorch adapter suggests leads to an exact resume.

Only `baftd check` logs `unfenced_update`, so its case is in `tests/tools/check/test_scripts.py`. The cases of
auto-attach are in `tests/integrations/test_auto_attach.py`.
"""

from __future__ import annotations

import copy
import enum
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from itertools import chain, pairwise
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, RandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import baft_torch
from baft_client.engine.base import EngineState
from baft_torch._state.training_state import LARGE_BUFFER
from baftd.scheduling.events import EventKind
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.advice import Case, Counter, Table
from tests.support.engines import soon
from tests.support.torch_jobs import make_model, update, weights

DATA = torch.arange(24.0).view(8, 3) / 24
CASES = Table()
Phase = enum.Enum("Phase", "WARMUP DECAY")


def build(kind: Any = torch.optim.Adam) -> tuple[Any, Any]:
    model = make_model()
    return model, kind(model.parameters(), lr=0.01)


def train(
    job: str,
    model: Any,
    optimizer: Any,
    before: Callable[[Any], object] = id,
    after: Callable[[Any], object] = id,
    *,
    loader: Any = None,
    **options: Any,
) -> Any:
    """Train three epochs of four batches. `before` and `after` get the checkpointer around each `step()`."""
    with baft_torch.attach(model, optimizer, job=job, **options) as ckpt:
        ckpt.resume()
        batches = ckpt.batches(DataLoader(DATA, 2, shuffle=True) if loader is None else loader, 3)
        while (batch := next(batches, None)) is not None:  # unlike `for`, this ends each step at `step()`
            update(model, optimizer[0] if isinstance(optimizer, list) else optimizer, batch)
            before(ckpt)
            ckpt.step()
            after(ckpt)
    return weights(model)


@torch.no_grad()
def average(tensors: Any, model: nn.Module) -> None:
    for tensor, param in zip(tensors, model.parameters(), strict=True):
        tensor.lerp_(param, 0.1)


# ---------------------------------------------------------------- state that is not saved


@CASES.add("unsaved_state", "Add it to extra")
def averaged_model(job: str, edit: str) -> object:
    model, optimizer = build()
    ema = copy.deepcopy(model)
    train(job, model, optimizer, lambda _: average(ema.parameters(), model), extra={"ema": ema} if edit else {})
    return weights(ema)


@CASES.add("unsaved_state", "Keep these tensors in a module")
def averaged_list(job: str, edit: str) -> object:
    model, optimizer = build()
    extra = {"ema": copy.deepcopy(model)} if edit else {}
    shadow = list(extra["ema"].parameters()) if edit else [each.detach().clone() for each in model.parameters()]
    train(job, model, optimizer, lambda _: average(shadow, model), extra=extra)
    return [each.tolist() for each in shadow]


@CASES.add("unsaved_state", "Add it to extra")
def nested_average(job: str, edit: str) -> object:
    class Average:
        def __init__(self) -> None:
            self.shadow, self.updates = torch.zeros(1 << 16), Counter()

        def state_dict(self) -> dict[str, Any]:
            return dict(vars(self))

        def load_state_dict(self, state: dict[str, Any]) -> None:
            vars(self).update(state)

    ema = Average()
    train(job, *build(), lambda _: ema.shadow.add_(ema.updates.advance()), extra={"ema": ema} if edit else {})
    return ema.shadow.unique().tolist()


@CASES.add("unsaved_state", "Add it to extra")
def stateful_object(job: str, edit: str) -> object:
    counter = Counter()
    train(job, *build(), lambda _: counter.advance(), extra={"counter": counter} if edit else {})
    return counter.count


@CASES.add("unsaved_state", "Add it to extra", stop=9)
def generators(job: str, edit: str) -> object:
    host, noise = np.random.default_rng(0), torch.Generator()

    def draw(_: object) -> float:
        return host.random() + torch.rand(1, generator=noise).item()

    train(job, *build(), draw, extra={"host": host, "noise": noise} if edit else {})
    return draw(None)


@CASES.add("scheduler_not_saved", "Add it to extra")
def scheduler(job: str, edit: str) -> object:
    model, optimizer = build()
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 4)
    return train(job, model, optimizer, lambda _: schedule.step(), extra={"schedule": schedule} if edit else {})


@CASES.add("unsaved_state", "in the list of optimizers")
def second_optimizer(job: str, edit: str) -> object:
    model, optimizer = build()
    second = torch.optim.Adam(model.parameters())
    return train(job, model, [optimizer, second] if edit else optimizer, lambda _: update(model, second))


class Warmup(Counter):
    def __init__(self, optimizer: Any) -> None:
        super().__init__()
        self.optimizer = optimizer

    def step(self) -> None:
        self.optimizer.param_groups[0]["lr"] = self.advance() / 1000
        self.optimizer.step()

    def zero_grad(self) -> None:
        self.optimizer.zero_grad()


@CASES.add("unsaved_state", "instead of the optimizer that it wraps")
def wrapped_optimizer(job: str, edit: str) -> object:
    model, optimizer = build()
    wrapper = Warmup(optimizer)
    with baft_torch.attach(model, wrapper if edit else optimizer, job=job) as ckpt:
        for _ in range(ckpt.resume(), 12):
            update(model, wrapper)
            ckpt.step()
    return weights(model)


@CASES.add("state_not_saved", "tensors in the optimizer's `state`")
def optimizer_attribute(job: str, edit: str) -> object:
    class Momentum(torch.optim.SGD):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self.slots: dict[object, Any] = {}

        def step(self) -> None:
            for index, param in enumerate(self.param_groups[0]["params"]):
                slot = self.state[param] if edit else self.slots.setdefault(frozenset([index]), {})
                param.data.sub_(slot.setdefault("velocity", torch.zeros_like(param)).lerp_(param.grad, 0.1), alpha=0.1)

    return train(job, *build(Momentum))


@CASES.add("state_not_saved", "store their contents in buffers")
def opaque_entry(job: str, edit: str) -> object:
    model, optimizer = build()
    seen = torch.zeros(())
    if edit:
        model.register_buffer("seen", seen)
    else:
        model._register_state_dict_hook(lambda module, state, *_: state.update(seen=seen.item))
    train(job, model, optimizer, lambda _: seen.add_(1))
    return seen.item()


@CASES.add("large_buffer", "pass stable=[pattern]")
def large_buffer(job: str, edit: str) -> object:
    model, optimizer = build()
    model.register_buffer("table", torch.ones(LARGE_BUFFER + 1, dtype=torch.uint8))
    return train(job, model, optimizer, stable=["*table"] if edit else [])


@CASES.add("large_custom_state", "Register them as buffers")
def large_custom_state(job: str, edit: str) -> object:
    model, optimizer = build()
    bank = torch.zeros(LARGE_BUFFER + 1, dtype=torch.uint8)
    if edit:
        model.register_buffer("bank", bank)
    else:
        model._register_state_dict_hook(lambda module, state, *_: state.update(bank=bank))
    train(job, model, optimizer, lambda ckpt: bank[ckpt.steps].add_(1), stable=["*bank"] if edit else [])
    return bank[:12].tolist()


# ---------------------------------------------------------------- state that a restart cannot load


@CASES.add("structure_changed", "Create these tensors and groups up front")
def added_group(job: str, edit: str) -> object:
    model: Any = make_model()
    optimizer = torch.optim.Adam(model[2].parameters())
    group = {"params": list(model[0].requires_grad_(False).parameters())}
    if edit:
        optimizer.add_param_group(group)

    def thaw(ckpt: Any) -> None:
        if ckpt.steps == 2:
            model.requires_grad_(True)
            if not edit:
                optimizer.add_param_group(group)

    return train(job, model, optimizer, thaw)


@CASES.add("structure_changed", "persistent=False")
def cache(job: str, edit: str) -> object:
    model, optimizer = build()
    return train(job, model, optimizer, lambda _: model.register_buffer("mask", torch.ones(2), persistent=not edit))


@CASES.add("state_not_saved", "in the constructor", stop=20)
def late_helper(job: str, edit: str) -> object:
    class Meter:
        total = 0.0

    class Average(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.meter = Meter() if edit else None

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            self.meter = self.meter or Meter()
            self.meter.total += x.mean().item()
            return x - self.meter.total

    model, optimizer = build()
    model.append(Average())
    return train(job, model, optimizer, loader=DataLoader(DATA, 1, shuffle=True))


@CASES.add("extra_not_restorable", "restore the result of state_dict()")
def broken_load(job: str, edit: str) -> object:
    class Forgetful(Counter):
        def load_state_dict(self, state: dict[str, int]) -> None:
            self.count = state["count"] if edit else 0

    counter = Forgetful()
    train(job, *build(), lambda _: counter.advance(), extra={"counter": counter})
    return counter.count


@CASES.add("extra_not_restorable", "Create it before attach()")
def nested_defaultdict(job: str, edit: str) -> object:
    values: dict[str, Any] = {"seen": defaultdict(lambda: [0])} if edit else {}

    def note(ckpt: Any) -> None:
        values.setdefault("seen", defaultdict(lambda: [0]))[ckpt.steps].append(1)

    train(job, *build(), note, extra={"values": values})
    return values


@CASES.add("extra_not_restorable", "Create it before attach()")
def late_generator(job: str, edit: str) -> object:
    values = {"noise": torch.Generator()} if edit else {}

    def draw(_: object) -> float:
        return torch.rand(1, generator=values.setdefault("noise", torch.Generator())).item()

    train(job, *build(), draw, extra={"values": values})
    return draw(None)


@CASES.add("extra_not_restorable", "a member as its initial value", "store member.value")
def nested_enum(job: str, edit: str) -> object:
    values = {"phase": Phase.WARMUP if "initial" in edit else None}
    decay = Phase.DECAY.value if "store" in edit else Phase.DECAY
    return train(job, *build(), lambda ckpt: ckpt.steps or values.update(phase=decay), extra={"values": values}), values


@CASES.add("extra_not_restorable", "Register it in an attached module")
def nested_parameter(job: str, edit: str) -> object:
    model, optimizer = build()
    temperature = nn.Parameter(torch.ones(()))
    if edit:
        model.temperature = temperature
    values: dict[str, Any] = {}
    extra = {} if edit else {"values": values}
    train(job, model, optimizer, lambda _: values.setdefault("t", temperature).data.mul_(0.5), extra=extra)
    return temperature.item()


# ---------------------------------------------------------------- code in the wrong place


class Prefetcher:
    def __init__(self, source: Any) -> None:
        self.source = source

    def __iter__(self) -> Iterator[Any]:
        return (batch for batch, _ in pairwise(chain(self.source, [None])))


@CASES.add("batches_read_ahead", "pass that to ckpt.batches()", "start the data at the step")
def reading_ahead(job: str, edit: str) -> object:
    model, optimizer = build()
    data = DATA.split(2) * 3
    with baft_torch.attach(model, optimizer, job=job) as ckpt:
        start = ckpt.resume()
        if "pass that" in edit:
            batches: Any = ckpt.batches(Prefetcher(data), 1)
        else:
            batches = Prefetcher(data[start:] if edit else ckpt.batches(data, 1))
        for batch in batches:
            update(model, optimizer, batch)
            ckpt.step()
    return weights(model)


@CASES.add("rng_used_after_step", "Move that code before ckpt.step()")
def validation(job: str, edit: str) -> object:
    return train(job, *build(), **{"before" if edit else "after": lambda _: list(DataLoader(DATA))})


def train_steps(
    job: str, model: Any, optimizer: Any, before: Callable[[Any], object] = id, after: Callable[[Any], object] = id
) -> Any:
    """Like `train`, in a loop whose step ends at `step()`."""
    with baft_torch.attach(model, optimizer, job=job) as ckpt:
        for _ in range(ckpt.resume(), 12):
            update(model, optimizer)
            before(ckpt)
            ckpt.step()
            after(ckpt)
    return weights(model)


def clipping(job: str, edit: str, *, fence: bool = False, untracked: bool = False) -> object:
    model, optimizer = build()

    @torch.no_grad()
    def clip(ckpt: Any) -> None:
        if fence:
            ckpt.fence()
        for param in model.parameters():
            (param.data if untracked else param).mul_(0.9)

    return train_steps(job, model, optimizer, **{"before" if edit else "after": clip})


@CASES.add("write_after_fence", "move it before ckpt.step()")
def fenced_clipping(job: str, edit: str) -> object:
    return clipping(job, edit, fence=True)


@CASES.add("skipped", "before ckpt.step()")
def untracked_clipping(job: str, edit: str) -> object:
    return clipping(job, edit, untracked=True)


@CASES.add("late_write", "Make ckpt.step() the last statement")
def tracked_clipping(job: str, edit: str) -> object:
    return clipping(job, edit)


@CASES.add("late_write", "with ckpt.paused():")
def swapped_weights(job: str, edit: str) -> object:
    model, optimizer = build()

    def evaluate(ckpt: Any) -> None:
        with ckpt.paused() if edit else nullcontext(), torch.no_grad():
            model[0].weight.neg_().neg_()

    return train_steps(job, model, optimizer, after=evaluate)


@CASES.add("untracked_write", "before ckpt.step()", "with ckpt.paused():", stop=9)
def untracked_swap(job: str, edit: str) -> object:
    model, optimizer = build()

    def evaluate(ckpt: Any) -> None:
        session = ckpt._session
        if ckpt._since_resume <= 1:
            session.windows.register("test")  # copies run only in the window below
        with ckpt.paused() if "paused" in edit else nullcontext():
            model[0].weight.detach().numpy()[:] *= -1
            with session.windows.waiting(EventKind.WAIT_RECV):
                if writer := session._layout.writer:
                    soon(lambda: writer.gate.state not in (EngineState.WAITING, EngineState.COPYING), "the copy")
            model[0].weight.detach().numpy()[:] *= -1

    return train_steps(job, model, optimizer, **{"before" if "before" in edit else "after": evaluate})


@CASES.add("late_write", "call ckpt.fence() before it")
def manual_update(job: str, edit: str) -> object:
    model: Any = make_model()
    with baft_torch.attach(model, [], job=job) as ckpt, torch.no_grad():
        for _ in range(ckpt.resume(), 12):
            if edit:
                ckpt.fence()
            model[0].weight.add_(torch.rand(1))
            ckpt.step()
            model.zero_grad()
    return weights(model)


@CASES.add("skipped", "call ckpt.step() after zero_grad()")
def accumulation(job: str, edit: str) -> object:
    model, optimizer = build()
    with baft_torch.attach(model, optimizer, job=job) as ckpt:
        ckpt.resume()
        for batch in ckpt.batches(DataLoader(DATA, 1), 3):
            model(batch).sum().backward()
            if ckpt.batch_index % 2:
                optimizer.step()
                optimizer.zero_grad()
            if ckpt.batch_index % 2 or not edit:
                ckpt.step()
    return weights(model)


@CASES.add("always_offloaded", "call ckpt.step() before offloading")
def offloading(job: str, edit: str) -> object:
    model, optimizer = build()
    weight = model[0].weight
    with baft_torch.attach(model, optimizer, job=job) as ckpt:
        for step in range(ckpt.resume(), 12):
            update(model, optimizer)
            if early := edit or step > 3:
                ckpt.step()
            offloaded = weight.detach().clone()
            weight.untyped_storage().resize_(0)
            if not early:
                ckpt.step()
            weight.untyped_storage().resize_(offloaded.nbytes)
            weight.data.copy_(offloaded)
    return weights(model)


@CASES.add("stale_state", "update the metric before ckpt.step()")
def best_checkpoint(job: str, edit: str) -> object:
    metrics = {"evaluations": 0}

    def evaluate(ckpt: Any) -> None:
        with ckpt.paused():
            metrics["evaluations"] += 1

    def pin(ckpt: Any) -> None:
        if not edit:
            evaluate(ckpt)
        if ckpt.steps == 3:
            ckpt.save(pin="best")

    return train(job, *build(), evaluate if edit else id, pin, extra={"metrics": metrics}), metrics


# ---------------------------------------------------------------- epochs and data


def epoch_loop(job: str, mistake: str) -> object:
    """Train with work at both ends of each epoch."""
    model, optimizer = build()
    decay, loader = {"rate": 1.0}, DataLoader(DATA, 2, shuffle=True)
    with baft_torch.attach(model, optimizer, job=job, extra={"decay": decay}) as ckpt:
        ckpt.resume()
        for epoch in range(0 if mistake == "from zero" else ckpt.epoch, 3):
            if mistake == "unguarded" or not ckpt.epoch_started:
                decay["rate"] *= 0.9
            if mistake == "shrinks" or (mistake == "guarded" and not ckpt.epoch_started):
                ckpt.fence()
                model[0].weight.data.mul_(0.9)
            for batch in ckpt.batches(loader, 1 if mistake == "one epoch" else epoch + 1):
                update(model, optimizer, batch * decay["rate"])
                if mistake == "end_epoch" and ckpt.batch_index == 2:
                    ckpt.end_epoch()
                ckpt.step()
                if mistake == "break" and ckpt.batch_index == 2:
                    break
            if mistake == "save first":
                ckpt.save(durable=False)
            decay["rate"] *= 0.5
            ckpt.save(durable=False)
    return weights(model)


@CASES.add("put_back", "start the loop at ckpt.epoch", at_resume=True)
def from_zero(job: str, edit: str) -> object:
    return epoch_loop(job, "" if edit else "from zero")


@CASES.add("epoch_start_repeated", "if not ckpt.epoch_started:", at_resume=True)
def unguarded_write(job: str, edit: str) -> object:
    return epoch_loop(job, "guarded" if edit else "shrinks")


@CASES.add("changed_after_save", "Put start-of-epoch work under")
def unguarded(job: str, edit: str) -> object:
    return epoch_loop(job, "" if edit else "unguarded")


@CASES.add("changed_after_save", "Call ckpt.save() last")
def save_first(job: str, edit: str) -> object:
    return epoch_loop(job, "" if edit else "save first")


@CASES.add("epoch_not_finished", "Call ckpt.end_epoch()")
def capped_epoch(job: str, edit: str) -> object:
    return epoch_loop(job, "end_epoch" if edit else "break")


@CASES.add("no_batches", "epochs is the job's total", saves=False)
def one_epoch(job: str, edit: str) -> object:
    return epoch_loop(job, "" if edit else "one epoch")


def direct_loop(job: str, edit: str, loader: Any) -> object:
    """Iterate over an attached loader, or after the edit over `ckpt.batches()`."""
    model, optimizer = build()
    if edit:
        return train(job, model, optimizer, loader=loader, dataloader=loader)
    with baft_torch.attach(model, optimizer, job=job, dataloader=loader) as ckpt:
        ckpt.resume()
        while ckpt.steps < 12:
            for batch in loader:
                update(model, optimizer, batch)
                ckpt.step()
    return weights(model)


@CASES.add("dataloader_not_resumable", "ckpt.batches(loader, epochs)")
def stateless_sampler(job: str, edit: str) -> object:
    return direct_loop(job, edit, StatefulDataLoader(DATA, 2, sampler=RandomSampler(DATA)))


@CASES.add("dataloader_not_resumable", "ckpt.batches(loader, epochs)")
def stateless_stream(job: str, edit: str) -> object:
    class Stream(IterableDataset[Any]):
        def __iter__(self) -> Iterator[Any]:
            return iter(DATA[torch.randperm(8)])

    return direct_loop(job, edit, StatefulDataLoader(Stream(), 2))


@CASES.add("resumed_at_epoch_end", "ckpt.batches(loader, epochs)", at_resume=True, stop=4)
def last_batch(job: str, edit: str) -> object:
    torch.manual_seed(0)
    return direct_loop(job, edit, StatefulDataLoader(DATA, 2, shuffle=True))


@CASES.add("random_numbers", "Pass it as attach(dataloader=)")
def loader_in_extra(job: str, edit: str) -> object:
    (model, optimizer), loader = build(), StatefulDataLoader(DATA)
    options: dict[str, Any] = {"dataloader": loader} if edit else {"extra": {"loader": loader}}
    with baft_torch.attach(model, optimizer, job=job, **options) as ckpt:
        ckpt.resume()
        for batch in loader:
            update(model, optimizer, batch)
            ckpt.step()
    return weights(model)


@CASES.add("dataloader_inexact", "Set it to True")
def unordered_workers(job: str, edit: str) -> object:
    return train(job, *build(), loader=DataLoader(DATA, 2, num_workers=2, in_order=bool(edit)))


@CASES.add("dataloader_inexact", "Derive such state from the set_epoch()", at_resume=True)
def curriculum(job: str, edit: str) -> object:
    class Curriculum(Dataset[Any]):
        scale = 0.0

        def set_epoch(self, epoch: int) -> None:
            if edit:
                self.scale = 8.0 * epoch

        def __len__(self) -> int:
            return 8

        def __getitem__(self, index: int) -> torch.Tensor:
            self.scale += 1
            return DATA[index] * self.scale

    return train(job, *build(), loader=DataLoader(Curriculum(), 2))


@pytest.fixture(scope="module")
def environ() -> Iterator[dict[str, str]]:
    with closing(RunDirs()) as dirs, Daemon(dirs, durable_dir=str(dirs.durable), durable_every="1 h") as daemon:
        yield daemon.environ()


QUICK = (averaged_model, added_group)


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [pytest.param(each, marks=() if each.script in QUICK else pytest.mark.full) for each in CASES], ids=str
)
def test_edit_gives_an_exact_resume(case: Case, environ: dict[str, str]) -> None:
    with mock.patch.dict(os.environ, environ):
        case.check()
