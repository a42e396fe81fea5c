"""Train a few steps with one front end, and pass through all the work that it reports as a pause.

Usage: progress_job.py FRONT_END MODE. In mode `record`, points.pickle gets what `baftd run` would see in each step and
in each piece of other work. In mode `slow` one evaluation takes long. In mode `hang`, the last step also never ends.
"""

from __future__ import annotations

import importlib
import json
import os
import pickle
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial, wraps
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np

from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory

STEPS = 7
HANG_TIMEOUT = 10
ROWS = np.ones((STEPS, 4), np.float32)


class Points:
    def __init__(self, mode: str) -> None:
        self._mode, self._steps, self._was_slow = mode, 0, False
        if mode == "record":
            self._ranks = RankDirectory(Path("ranks").resolve(), probes=True)
            self._seen: list[Any] = []
            os.environ[DIRECTORY_VARIABLE] = str(self._ranks.path)

    def __call__(self, name: str) -> None:
        self._steps += name == "step"
        if self._mode == "record":
            self._seen.append((name, self._ranks.read(), self._ranks.has_early_pause))
            Path("points.pickle").write_bytes(pickle.dumps(self._seen))
        elif self._mode == "hang" and self._steps == STEPS:
            print("hanging", flush=True)
            time.sleep(600)
        elif not self._was_slow and name == "evaluate" and self._steps >= 4:
            self._was_slow = True
            time.sleep(1.5 * HANG_TIMEOUT)
            print("evaluated", flush=True)

    def inside(self, owner: Any, function: str, name: str) -> None:
        """Put a point into a function that the framework calls."""
        original = getattr(owner, function)

        @wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            self(name)
            return original(*args, **kwargs)

        setattr(owner, function, wrapper)


def loop(at: Points, paused: Any, resume: Any, step: Callable[[int], object], other: Any = int) -> None:
    """Run a script's own loop, with pauses around `resume()` and between steps."""
    with paused():
        at("evaluate")
    resume()
    for number in range(STEPS):
        if number in (0, 4):
            with paused():
                at("evaluate")
            other()
        at("step")
        step(number + 1)


def run_arrays(at: Points) -> None:
    from baft_client.arrays import attach_arrays

    with attach_arrays("job", {"rows": ROWS}) as ckpt:
        loop(at, ckpt.session.paused, ckpt.resume, lambda _: (ckpt.fence(), ckpt.step()))


def run_jax(at: Points) -> None:
    import jax

    import baft_jax

    rows = jax.numpy.asarray(ROWS)
    with baft_jax.attach(job="job") as ckpt:
        loop(at, ckpt.paused, lambda: ckpt.resume([rows]), lambda step: ckpt.step([rows + step]))


def run_torch(at: Points, accelerates: bool = False) -> None:
    import torch

    import baft_torch

    model = torch.nn.Linear(4, 1)
    optimizer, save = torch.optim.SGD(model.parameters(), 0.1), int
    if accelerates:
        from accelerate import Accelerator

        from baft_torch.integrations.accelerate import attach

        accelerator = Accelerator(cpu=True)
        model, optimizer = accelerator.prepare(model, optimizer)
        at.inside(torch, "save", "save")
        ckpt, save = attach(accelerator, job="job"), lambda: accelerator.save_state("own")
    else:
        ckpt = baft_torch.attach(model, optimizer, job="job")

    def step(_: int) -> None:
        model(torch.ones(4)).backward()
        optimizer.step()
        optimizer.zero_grad()
        ckpt.step()

    with ckpt:
        loop(at, ckpt.paused, ckpt.resume, step, save)


def run_deepspeed(at: Points) -> None:
    from tests.support.programs import advice_deepspeed as job

    job.init_distributed()
    engine = job.build()
    at.inside(job.torch, "save", "save")

    def step(_: int) -> None:
        engine.backward(engine(job.DATA[:2]).mean())
        engine.step()
        ckpt.step()

    with job.attach(engine, job="job") as ckpt:
        loop(
            at, ckpt.paused, ckpt.resume, step, lambda: (engine.save_checkpoint("own"), engine.save_16bit_model("own"))
        )


def run_megatron(at: Points) -> None:
    from tests.support.programs import megatron_job as job

    job.dist.init_process_group("gloo", store=job.dist.HashStore(), rank=0, world_size=1)
    job.parallel_state.initialize_model_parallel()
    job.model_parallel_cuda_manual_seed(1)
    trainer = job.Trainer(job.DEFAULTS)
    checkpointing = importlib.import_module("megatron.core.dist_checkpointing")
    checkpointing.save = lambda state, path: at("save")  # Megatron's writer needs CUDA

    def forward(name: str, data: Any, model: Any) -> Any:
        at(name)
        return job.torch.ones(1, requires_grad=True), lambda output: (output.mean(), {})

    def schedule(name: str) -> None:
        job.get_forward_backward_func()(
            forward_step_func=partial(forward, name), data_iterator=None, model=trainer.chunks, num_microbatches=1,
            seq_length=1, micro_batch_size=1, forward_only=name == "evaluate",
        )  # fmt: skip

    with job.attach(trainer.chunks, trainer.optimizer, job="job", scheduler=trainer.scheduler) as ckpt:
        for step in range(ckpt.resume(), STEPS):
            schedule("evaluate")
            checkpointing.save({}, "own")
            schedule("step")
            trainer.train_step(step)
            ckpt.step()


def run_dcp(at: Points) -> None:
    import torch
    import torch.distributed.checkpoint as dcp

    from baft_torch.integrations.dcp import CheckpointStore

    def step(number: int) -> None:
        if number == 4:
            dcp.async_save({"weight": torch.ones(4)}, storage_writer=store.writer(number), no_dist=True).result()
        elif number % 2 == 0:
            dcp.save({"weight": torch.ones(4)}, storage_writer=store.writer(number))

    with CheckpointStore("job") as store:
        loop(at, store.paused, int, step)


def run_torchtitan(at: Points) -> None:
    from tests.support.programs import torchtitan_job as job

    class Validator:
        def validate(self) -> None:
            at("evaluate")

    job.dist.init_process_group("gloo", store=job.dist.HashStore(), rank=0, world_size=1)
    trainer = job.Trainer()
    trainer.validator = Validator()
    config = job.enable(SimpleNamespace(checkpoint=job.CheckpointManager.Config()), job="job", interval=5)
    manager = config.checkpoint.build(
        dataloader=trainer.loader, model_parts=[trainer.model], optimizers=trainer.optimizers,
        lr_schedulers=trainer.schedulers, states={"train_state": trainer}, sd_adapter=None, base_folder=os.getcwd(),
    )  # fmt: skip
    manager.load()
    at.inside(trainer, "state_dict", "save")
    for _ in range(STEPS):  # the last steps are not saved, as when the data runs out
        at("step")
        trainer.train_step(job.torch.ones(4))
        manager.save(trainer.step)
        trainer.validator.validate()
    manager.close()


def run_transformers(at: Points) -> None:
    import torch
    from transformers import Trainer, TrainingArguments

    from baft_torch.integrations.transformers import enable

    class Model(torch.nn.Linear):
        def forward(self, x: Any) -> Any:
            at("step" if self.training else "evaluate")
            output = super().forward(x)
            return {"loss": output.mean(), "logits": output}

    rows = [{"x": row} for row in ROWS]
    arguments = TrainingArguments(
        "own", max_steps=STEPS, eval_strategy="steps", eval_steps=4, eval_on_start=True, save_steps=4, use_cpu=True,
        report_to=[], disable_tqdm=True,
    )  # fmt: skip
    trainer = Trainer(Model(4, 1), arguments, train_dataset=rows, eval_dataset=rows)
    at.inside(torch, "save", "save")
    enable(trainer, job="job")
    trainer.predict(rows)
    trainer.train()


def run_lightning(at: Points) -> None:
    import lightning
    import torch

    from baft_torch.integrations.lightning import BaftCallback

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch: Any) -> Any:
            at("step")
            return self.layer(batch).mean()

        def validation_step(self, batch: Any) -> None:
            at("evaluate")

        predict_step = test_step = validation_step

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.1)

    at.inside(torch, "save", "save")
    module, rows = Module(), partial(torch.utils.data.DataLoader, ROWS)
    trainer = lightning.Trainer(
        max_epochs=1, val_check_interval=4, callbacks=[BaftCallback("job")], logger=False, enable_progress_bar=False
    )
    for run in (trainer.validate, trainer.test, trainer.predict):
        run(module, rows(STEPS))
    trainer.fit(module, rows(), rows(STEPS))


def run_mindspore(at: Points, fits: bool = False) -> None:
    import mindspore as ms

    import baft_mindspore

    def rows() -> Any:
        return ms.dataset.NumpySlicesDataset({"x": ROWS, "y": ROWS}).batch(STEPS)

    def evaluate(context: Any = None) -> None:
        other = ms.Model(network, ms.nn.MSELoss(), metrics={"mae"})
        other.eval(rows())
        at.inside(other, "_check_network_mode", "evaluate")
        other.predict(ms.Tensor(ROWS))
        ms.save_checkpoint(network, "own.ckpt")

    at.inside(ms.train.MAE, "update", "evaluate")
    at.inside(ms.train.serialization, "_exec_save", "save")
    network = ms.nn.Dense(4, 4)
    optimizer = ms.nn.SGD(network.trainable_params())
    if fits:
        model = ms.Model(network, ms.nn.MSELoss(), optimizer, metrics={"mae"})
        hooks = ms.train.LambdaCallback(on_train_step_begin=lambda _: at("step"), on_train_begin=evaluate)
        callbacks = [hooks, ms.ModelCheckpoint(), baft_mindspore.BaftCallback("job", model)]
        evaluate()
        model.fit(STEPS, rows(), rows(), callbacks=callbacks)
        return
    gradients = tuple(map(ms.ops.ones_like, optimizer.parameters))
    with baft_mindspore.attach(network, optimizer, job="job") as ckpt:
        loop(at, ckpt.paused, ckpt.resume, lambda _: (optimizer(gradients), ckpt.step()), evaluate)


def run_mindformers(at: Points) -> None:
    from mindformers.core.callback.callback import EvalCallBack

    from tests.support.programs import mindformers_job as job

    trainer, evaluator = job.Trainer, EvalCallBack(partial(at, "evaluate"), step_interval=4)
    job.Trainer = lambda config, callbacks, **rest: trainer(config, callbacks=[*callbacks, evaluator], **rest)
    at.inside(job.Recorder, "on_train_step_begin", "step")
    at.inside(job.ms.train.serialization, "_exec_save", "save")
    sys.argv[1:] = [json.dumps({"job": "job", "from_python": True, "stop": STEPS}), "report.json", "600"]
    job.main()


def stream(at: Points) -> Iterator[Any]:
    at("replay")
    yield from ((row,) for row in ROWS)


def resume_inside_epoch(at: Points, attach: Any, data: Any, update: Any) -> None:
    for _ in range(2):
        with attach(job="job") as ckpt:
            ckpt.resume()
            for _ in islice(ckpt.batches(data(), 1), 3):
                at("step")
                update()
                ckpt.step()


def run_torch_replay(at: Points) -> None:
    import torch

    import baft_torch

    class Stream(torch.utils.data.IterableDataset[Any]):
        def __iter__(self) -> Iterator[Any]:
            return stream(at)

    optimizer = torch.optim.SGD((model := torch.nn.Linear(4, 1)).parameters(), 0.1)
    attach = partial(baft_torch.attach, model, optimizer)
    resume_inside_epoch(at, attach, lambda: torch.utils.data.DataLoader(Stream()), optimizer.step)


def run_mindspore_replay(at: Points) -> None:
    import mindspore as ms

    import baft_mindspore

    class Stream:
        def __len__(self) -> int:
            return STEPS

        def __iter__(self) -> Iterator[Any]:
            return stream(at)

    optimizer = ms.nn.SGD((network := ms.nn.Dense(4, 4)).trainable_params())
    update = partial(optimizer, tuple(map(ms.ops.ones_like, optimizer.parameters)))
    attach = partial(baft_mindspore.attach, network, optimizer)
    resume_inside_epoch(at, attach, lambda: ms.dataset.GeneratorDataset(Stream(), ["x"], shuffle=False), update)


run_accelerate = partial(run_torch, accelerates=True)
run_mindspore_model = partial(run_mindspore, fits=True)

if __name__ == "__main__":
    globals()[f"run_{sys.argv[1]}"](Points(sys.argv[2]))
