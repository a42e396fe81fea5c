"""Train a few steps, do long work between two of them without `paused()`, and write all results to JOB.txt.

Usage: healthy_job.py PROGRAM JOB SECONDS. The work takes at least that long, and its results do not depend on it.
The programs in `STUCK` only look busy for that long.
"""

import os
import sys
import time
from pathlib import Path

STEPS, WORK_STEP = 8, 5
ITEMS = 100

program, job, seconds = sys.argv[1], sys.argv[2], float(sys.argv[3])


def write(value):
    with Path(f"{job}.txt").open("a") as file:
        print(value, file=file)


def pace():
    time.sleep(seconds / ITEMS)


def train_torch(work, forward=lambda model, inputs, step: model(inputs)):
    import torch

    import baft_torch

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with baft_torch.attach(model, optimizer, job=job) as ckpt:
        for step in range(ckpt.resume() + 1, STEPS + 1):
            loss = forward(model, torch.ones(4), step).square().sum()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            write(loss.item())
            time.sleep(0.3)
            ckpt.step()
            if step == WORK_STEP:
                with torch.no_grad():
                    work(torch, model)


def validation(torch, model):
    """Only the batches show progress, because the model's own hook is bypassed."""
    for row in torch.utils.data.DataLoader(torch.ones(ITEMS, 4)):
        write(torch.nn.functional.linear(row, model[0].weight).sum().item())
        pace()


def rollouts(torch, model):
    for position in range(ITEMS):
        write(model(torch.full((4,), float(position))).item())
        pace()


def other_model(torch, model):
    """All the time passes at one line of a module that is not attached."""

    class Judge(torch.nn.Module):
        def forward(self, inputs):
            pace()
            return inputs.sum()

    judge = Judge()
    results = [judge(model[0].weight) for _ in range(ITEMS)]
    write(sum(results).item())


def export(torch, model):
    for _ in range(ITEMS):
        torch.save(model[0].weight.repeat(256, 256), f"{job}.pt")
        pace()
    write(torch.load(f"{job}.pt").shape)


def polling(torch, model):
    end = time.monotonic() + seconds
    while time.monotonic() < end and not Path("ready").exists():
        print("waiting", model[0].weight.sum().item(), flush=True)
        time.sleep(0.05)


def spinning(torch, model):
    end = time.monotonic() + seconds
    with Path(os.devnull).open("w") as log:
        while time.monotonic() < end:
            print("retrying", file=log)


def polling_in_model(torch, model):
    class Waits(torch.nn.Module):
        def forward(self):
            polling(torch, model)

    Waits()()


def torch_recompilation():
    import torch

    def slow_backend(graph, inputs):
        time.sleep(seconds if inputs[0].dim() == 2 else 0)
        return graph.forward

    double = torch.compile(lambda inputs: 2 * inputs, backend=slow_backend, dynamic=False)
    double(torch.ones(4))
    train_torch(
        lambda torch, model: None,
        lambda model, inputs, step: model(double(inputs[None] if step > WORK_STEP else inputs)),
    )


def jax_recompilation():
    import jax

    import baft_jax

    @jax.jit
    def update(weights, inputs):
        time.sleep(seconds if inputs.ndim == 2 else 0)
        return weights + inputs.sum()

    with baft_jax.attach(job=job) as ckpt:
        weights = ckpt.resume(jax.numpy.zeros(4))
        for step in range(ckpt.steps + 1, STEPS + 1):
            weights = update(weights, jax.numpy.ones((2, 2) if step > WORK_STEP else 4))
            write(weights)
            time.sleep(0.3)
            ckpt.step(weights)


def train_mindspore(work):
    import mindspore as ms

    import baft_mindspore

    network = ms.nn.Dense(4, 1, weight_init="ones", bias_init="zeros")
    optimizer = ms.nn.SGD(network.trainable_params(), 0.1)
    gradients_of = ms.grad(lambda inputs: network(inputs).sum(), None, optimizer.parameters)
    with baft_mindspore.attach(network, optimizer, job=job) as ckpt:
        for step in range(ckpt.resume() + 1, STEPS + 1):
            optimizer(gradients_of(ms.ops.ones((1, 4))))
            write(network.weight.asnumpy())
            time.sleep(0.3)
            ckpt.step()
            if step == WORK_STEP:
                work(ms, network)


def mindspore_validation(ms, network):
    rows = ms.dataset.NumpySlicesDataset([[1.0] * 4] * ITEMS, ["row"], shuffle=False).batch(1)
    for (row,) in rows.create_tuple_iterator(num_epochs=1):
        write(network(row.float()).asnumpy())
        pace()


def mindspore_recompilation(ms, network):
    @ms.ops.constexpr
    def slow_constant():
        time.sleep(seconds)
        return 2

    @ms.jit
    def double(inputs):
        return slow_constant() * inputs

    write(double(ms.ops.ones(4)))


def train_lightning(hook):
    import lightning
    import torch

    from baft_torch.integrations.lightning import BaftCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = torch.nn.Sequential(torch.nn.Linear(4, 1))

        def training_step(self, batch):
            time.sleep(0.3)
            return self.model(batch).square().sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def predict(trainer, module):
        if hook == "on_train_end" or trainer.current_epoch == 0:
            validation(torch, module.model)

    torch.manual_seed(0)
    lightning.Trainer(
        max_epochs=2,
        callbacks=[lightning.pytorch.callbacks.LambdaCallback(**{hook: predict}), BaftCallback(job=job)],
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(Module(), torch.utils.data.DataLoader(torch.ones(WORK_STEP, 4)))


PROGRAMS = {
    "validation": lambda: train_torch(validation),
    "rollouts": lambda: train_torch(rollouts),
    "other_model": lambda: train_torch(other_model),
    "export": lambda: train_torch(export),
    "torch_recompilation": torch_recompilation,
    "jax_recompilation": jax_recompilation,
    "mindspore_validation": lambda: train_mindspore(mindspore_validation),
    "mindspore_recompilation": lambda: train_mindspore(mindspore_recompilation),
    "lightning_epoch_hook": lambda: train_lightning("on_train_epoch_end"),
    "lightning_end_hook": lambda: train_lightning("on_train_end"),
}
STUCK = {
    "polling": lambda: train_torch(polling),
    "spinning": lambda: train_torch(spinning),
    "polling_in_model": lambda: train_torch(polling_in_model),
}

(PROGRAMS | STUCK)[program]()
write("done")
