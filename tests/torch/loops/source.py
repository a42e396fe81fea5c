"""Write the source of a case's script, as a user would have typed it.

The script's globals also have `attach`, which may be a stand-in, `reached(step, place)`, which may end the launch, and
`record(key, *values)`.
"""

from __future__ import annotations

from collections.abc import Iterator
from textwrap import indent

from tests.torch.loops.cases import EPOCHS, STEPS, STEPS_PER_EPOCH, Case

_HEAD = """\
import copy
import itertools

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader


def forever(loader):
    while True:
        yield from loader


def features(samples):
    return (samples[:, None] * torch.arange(1, 5) / 7).sin()

"""


def write_script(case: Case) -> str:
    lines = [_HEAD, *_setup(case), *_loop(case)]
    lines.append("record('weights', [weight.tolist() for weight in model.parameters()])")
    if case.average != "absent":
        lines.append("record('average', [weight.tolist() for weight in average.parameters()])")
    return "\n".join(lines) + "\n"


def _setup(case: Case) -> Iterator[str]:
    yield f"torch.manual_seed({case.seed})"
    yield "model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1))"
    if case.second_optimizer == "absent":
        yield "optimizer = torch.optim.AdamW(model.parameters(), 0.01)"
    else:
        yield "optimizer = torch.optim.AdamW(model[0].parameters(), 0.01)"
        yield "second_optimizer = torch.optim.Adam(model[2].parameters(), 0.02)"

    options = f"shuffle={case.shuffles or case.loader == 'redrawn'}"
    if case.loader == "own":  # Skipping batches must not draw from the global generator.
        options += ", generator=torch.Generator().manual_seed(1)"
    yield f"loader = DataLoader(range({3 * STEPS_PER_EPOCH * case.accumulation}), 3, {options})"
    if case.second_loader != "absent":
        yield f"second_loader = DataLoader(range(100, 122), 2, shuffle={case.shuffles})"
    if case.validation == "pass":
        yield "validation = DataLoader(range(200, 208), 2)"
    elif case.validation != "absent":
        yield "validation = forever(DataLoader(range(200, 230), 2, generator=torch.Generator()))"

    if case.scheduler != "absent":
        yield "scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step / len(loader)))"
    if case.scaler != "absent":
        yield "scaler = torch.amp.GradScaler('cpu', init_scale=4.0, growth_interval=5)"
    if case.average != "absent":
        yield "average = copy.deepcopy(model).requires_grad_(False)"
    if case.noise != "absent":
        yield "noise = np.random.default_rng(0)"
    if case.has_teacher:
        yield "teacher = nn.Linear(4, 1).requires_grad_(False)"


def _loop(case: Case) -> Iterator[str]:
    optimizers = "[optimizer, second_optimizer]" if case.second_optimizer == "saved" else "optimizer"
    saved = [name for name in ("scheduler", "scaler", "average", "noise") if getattr(case, name) == "saved"]
    extra = ", ".join(f"{name!r}: {name}" for name in saved)
    yield f"with attach(model, {optimizers}, extra={{{extra}}}) as ckpt:"
    yield indent("\n".join([*_after_resume(case), *_iteration(case)]), "    ")


def _after_resume(case: Case) -> Iterator[str]:
    yield "start = ckpt.resume()"
    if case.scheduler == "own":
        yield "for _ in range(start):\n    scheduler.step()"
    if case.loader == "iterate":
        yield "batches = ckpt.iterate(loader)"
    elif case.loader == "cycled":
        yield "batches = forever(loader)"
    elif case.loader == "own":
        yield f"batches = itertools.islice(forever(loader), start * {case.accumulation}, None)"
    if case.second_loader == "iterate":
        yield "second_batches = ckpt.iterate(second_loader, name='second')"
    elif case.second_loader == "cycled":
        yield "second_batches = forever(second_loader)"


def _iteration(case: Case) -> Iterator[str]:
    forward, update = "\n".join(_forward_and_backward(case)), "\n".join(_update(case))
    if case.loader in ("batches", "epochs"):
        body = f"step = ckpt.steps + 1\n{forward}\nif (ckpt.batch_index + 1) % {case.accumulation} == 0:\n"
        body += indent(update, "    ")
        if case.loader == "batches":
            yield f"for samples in ckpt.batches(loader, {EPOCHS}):\n" + indent(body, "    ")
        else:
            yield f"for epoch in range(ckpt.epoch, {EPOCHS}):"
            yield "    for samples in ckpt.batches(loader, epoch + 1):\n" + indent(body, " " * 8)
        return
    yield f"for step in range(start + 1, {STEPS + 1}):"
    yield "    length = torch.randint(2, 4, ()).item()"
    yield f"    for _ in range({case.accumulation}):"
    yield f"        samples = next({'iter(loader)' if case.loader == 'redrawn' else 'batches'})[:length]"
    yield indent(forward, " " * 8)
    yield indent(update, "    ")


def _forward_and_backward(case: Case) -> Iterator[str]:
    yield "reached(step, 'top')"
    if case.validation == "before":
        yield "with torch.no_grad():\n    model(features(next(validation)))"
    if case.second_loader != "absent":
        yield "samples = torch.cat([samples, next(second_batches)])"
    yield "inputs = features(samples)"
    if case.noise == "own":
        yield "noise = np.random.default_rng(step)"
    if case.noise != "absent":
        yield "inputs = inputs + noise.normal()"
    yield f"loss = (model(inputs) - {'teacher(inputs)' if case.has_teacher else 1}).square().mean()"
    yield "scaler.scale(loss).backward()" if case.scaler != "absent" else "loss.backward()"
    yield "reached(step, 'backward')"


def _update(case: Case) -> Iterator[str]:
    yield "record(step, samples.tolist(), optimizer.param_groups[0]['lr'], loss.item())"
    for name in ["optimizer"] if case.second_optimizer == "absent" else ["optimizer", "second_optimizer"]:
        yield f"scaler.step({name})" if case.scaler != "absent" else f"{name}.step()"
        yield f"{name}.zero_grad()"
    if case.scaler != "absent":
        yield "scaler.update()"
        yield "record('scale', scaler.get_scale())"
    if case.scheduler != "absent":
        yield "scheduler.step()"
    yield "reached(step, 'update')"
    if case.average != "absent":
        yield f"if step % {case.average_every} == 0:"
        yield "    for mean, weight in zip(average.parameters(), model.parameters()):"
        yield "        mean.lerp_(weight.detach(), 0.1)"
    if case.validation == "pass":
        yield "if step % 5 == 0:\n    for held_out in validation:\n        model(features(held_out))"
    elif case.validation == "after":
        yield "held_out = next(validation)\nwith torch.no_grad():\n    model(features(held_out))"
    yield "ckpt.step()"
