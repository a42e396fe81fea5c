"""Local SGD under each integration. A run with `fail_at` saves that step and is then killed."""

from __future__ import annotations

from typing import Any, ClassVar

import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.utils.data import DataLoader

from tests.support.framework_jobs import digest, kill_self, options, report

LAYOUT = {"model.*": "own"}
SAMPLES = list(torch.randn(40, 8, generator=torch.Generator().manual_seed(0)))


class Model(nn.Sequential):
    baft_state: ClassVar = {"passes": "cache"}  # it counts those of one launch
    passes = 0

    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))

    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        self.passes += 1
        return {"loss": super().forward(inputs).square().mean()}


def hook_state() -> PostLocalSGDState:
    return PostLocalSGDState(None, None, 2, post_local_gradient_allreduce=False)


def fail() -> None:
    dist.barrier()
    kill_self()


def with_accelerate(model: Any, optimizer: Any, job: str, fail_at: int) -> None:
    from accelerate import Accelerator
    from accelerate.local_sgd import LocalSGD

    from baft_torch.integrations.accelerate import attach

    accelerator = Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(SAMPLES, 4))
    with attach(accelerator, job=job, layout=LAYOUT) as ckpt:
        ckpt.resume()
        for epoch in range(ckpt.epoch, 2):
            with LocalSGD(accelerator, model, local_sgd_steps=3) as local_sgd:
                for batch in ckpt.batches(loader, epoch + 1):
                    accelerator.backward(model(batch)["loss"])
                    optimizer.step()
                    optimizer.zero_grad()
                    local_sgd.step()
                    ckpt.step()
                    if ckpt.steps == fail_at:
                        ckpt.save()
                        fail()
                if epoch == 1:
                    ckpt.finish()


def with_transformers(model: Any, optimizer: Any, job: str, fail_at: int) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from baft_torch.integrations.transformers import enable

    class LocalTrainer(Trainer):
        def training_step(self, model: Any, *args: Any) -> Any:
            with model.no_sync():
                return super().training_step(model, *args)

    class Failure(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == fail_at:
                callback.save()

        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == fail_at:
                fail()

    arguments = TrainingArguments(
        job, use_cpu=True, ddp_backend="gloo", ddp_broadcast_buffers=False, per_device_train_batch_size=4,
        max_steps=10, save_strategy="no", report_to=[], disable_tqdm=True,
    )  # fmt: skip
    dataset = [{"inputs": each} for each in SAMPLES]
    trainer = LocalTrainer(model, arguments, train_dataset=dataset, optimizers=(optimizer, None), callbacks=[Failure()])
    callback = enable(trainer, job=job, layout=LAYOUT | {"extra.*": "own"})
    trainer.train()


def with_lightning(model: Any, optimizer: Any, job: str, fail_at: int) -> None:
    import lightning.pytorch as pl

    from baft_torch.integrations.lightning import BaftCallback

    class Module(pl.LightningModule):
        def configure_optimizers(self) -> Any:
            self.trainer.model.register_comm_hook(state, post_localSGD_hook)  # Lightning does this only on CUDA
            return optimizer

        def training_step(self, batch: torch.Tensor) -> Any:
            if self.global_step == fail_at:
                fail()
            if self.global_step + 1 == fail_at:
                callback.request_save()
            return self.model(batch)

    module, state, callback = Module(), hook_state(), BaftCallback(job, layout=LAYOUT)
    module.model = model
    strategy = pl.strategies.DDPStrategy(ddp_comm_state=state, model_averaging_period=3)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = pl.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_steps=10, callbacks=[callback], **quiet)
    trainer.fit(module, DataLoader(SAMPLES, 4))


def with_deepspeed(model: Any, optimizer: Any, job: str, fail_at: int) -> None:
    from tests.support.deepspeed_cpu import import_deepspeed, init_distributed

    deepspeed = import_deepspeed()
    init_distributed()
    from baft_torch.integrations.deepspeed import attach

    config = {"train_micro_batch_size_per_gpu": 4, "fp16": {"enabled": True, "loss_scale": 1}}
    engine, *_ = deepspeed.initialize(model=model.half(), optimizer=optimizer, config=config)
    engine.enable_backward_allreduce = False  # as the 1-bit optimizers do after their warm-up
    with attach(engine, job=job, layout=LAYOUT) as ckpt:
        ckpt.resume()
        for batch in ckpt.batches(DataLoader(SAMPLES[dist.get_rank() :: 2], 4), 2):
            engine.backward(engine(batch.half())["loss"])
            engine.step()
            ckpt.step()
            if ckpt.steps == fail_at:
                ckpt.save()
                fail()


def main() -> None:
    arguments, model = options(), Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    globals()[f"with_{arguments['framework']}"](model, optimizer, arguments["job"], arguments.get("fail_at", -1))
    report(passes=model.passes, weights=model[2].weight[0].tolist(), final=digest(model.state_dict()))


if __name__ == "__main__":
    main()
