"""Scripts that get warnings under Lightning, Transformers and Accelerate. See `tests.support.advice`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning
import torch
import transformers
from accelerate import Accelerator, DataLoaderConfiguration
from torch import nn
from torch.utils.data import DataLoader

from baft_torch._state.training_state import LARGE_BUFFER
from baft_torch.integrations.accelerate import attach
from baft_torch.integrations.lightning import BaftCallback
from baft_torch.integrations.transformers import enable
from tests.support.advice import Counter, Table
from tests.support.torch_jobs import make_model, update, weights

CASES = Table()
DATA = torch.arange(24.0).view(8, 3) / 24


class Module(lightning.LightningModule):
    def __init__(self, lr: float = 0.01) -> None:
        super().__init__()
        self.net: Any = make_model()
        self.lr, self.counter = lr, Counter()

    def training_step(self, batch: torch.Tensor) -> Any:
        self.counter.advance()
        return self.net(batch).square().mean()

    def configure_optimizers(self) -> Any:
        return torch.optim.Adam(self.parameters(), self.lr)


def fit(job: str, module: Module, *callbacks: Any, kind: Any = lightning.Trainer, **options: Any) -> object:
    trainer = kind(
        max_epochs=3, accelerator="cpu", callbacks=[*callbacks, BaftCallback(job, **options)], logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(module, DataLoader(DATA, 2, shuffle=True))
    return weights(module.net)


@CASES.add("epoch_start_repeated", "in __init__() or setup()", at_resume=True, stop=9)
def freezing_hook(job: str, edit: str) -> object:
    class Thawing(Module):
        def setup(self, stage: str) -> None:
            self.net[0].requires_grad_(not edit)

        def on_train_start(self) -> None:
            if not edit:
                self.net[0].requires_grad_(False)

        def on_train_epoch_start(self) -> None:
            if self.current_epoch == 1:
                self.net[0].requires_grad_(True)

    return fit(job, Thawing())


@CASES.add("start_hook_undone", "edit configure_optimizers()", at_resume=True)
def rate_in_hook(job: str, edit: str) -> object:
    class Lowering(Module):
        def on_train_start(self) -> None:
            self.trainer.optimizers[0].param_groups[0]["lr"] /= 2

    return fit(job, Module(0.005)) if edit else fit(job, Lowering())


@CASES.add("state_not_saved", "store it as plain data under a key of its own")
def opaque_hook_value(job: str, edit: str) -> object:
    class Saving(Module):
        def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            if edit:
                checkpoint["count"] = self.counter.count
            else:
                checkpoint["state_dict"]["count"] = self.counter.state_dict

        def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            self.counter.count = checkpoint["count"]

    module = Saving()
    return fit(job, module), module.counter.count


@CASES.add("state_not_saved", "BaftCallback(extra=)", "a callback's state_dict()", persists=True)
def overridden_save(job: str, edit: str) -> object:
    class Saving(lightning.Trainer):
        def save_checkpoint(self, filepath: Any, *args: Any, **kwargs: Any) -> None:
            torch.save(module.counter.count, filepath)

    class Counting(Counter, lightning.Callback):
        pass

    module = Module()
    module.counter = Counting()
    callbacks = [module.counter] if "callback's" in edit else []
    fit(job, module, *callbacks, kind=Saving, extra={"counter": module.counter} if "extra" in edit else {})
    return module.counter.count


@CASES.add("large_custom_state", "Register them in the LightningModule", "BaftCallback(extra={name: module})")
def large_callback_state(job: str, edit: str) -> object:
    class Filling(lightning.Callback):
        def on_train_batch_end(self, trainer: Any, *args: Any) -> None:
            bank.weight[trainer.global_step] = torch.rand(())

        def state_dict(self) -> dict[str, Any]:
            return {} if edit else bank.state_dict()

    module, bank = Module(), nn.Embedding.from_pretrained(torch.zeros(LARGE_BUFFER // 4 + 1, 1))
    if "Register" in edit:
        module.bank = bank
    fit(job, module, Filling(), extra={"bank": bank} if "extra" in edit else {})
    return weights(module.net), bank.weight[:13].tolist()


@CASES.add("no_global_step", "that self.optimizers() returns by default", saves=False)
def raw_optimizer(job: str, edit: str) -> object:
    class Manual(Module):
        def training_step(self, batch: torch.Tensor) -> None:
            update(self.net, self.optimizers() if edit else self.optimizers(use_pl_optimizer=False), batch)

    module = Manual()
    module.automatic_optimization = False
    return fit(job, module)


@CASES.add("unsaved_state", "enable(trainer, extra=")
def trainer_attribute(job: str, edit: str) -> object:
    class Opaque:
        count = 0

        def save(self, path: str) -> None:
            Path(path, "count").write_text(str(self.count))

    class Stateful(Opaque, Counter):
        pass

    class Saving(transformers.Trainer):
        def compute_loss(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
            self.tracker.count += 1
            return model(inputs["input"]).square().mean()

        def _save_rng_state(self, output_dir: str) -> None:
            self.tracker.save(output_dir)

    arguments = transformers.TrainingArguments(
        job, use_cpu=True, report_to=[], per_device_train_batch_size=2, save_strategy="no", disable_tqdm=True
    )
    trainer = Saving(make_model(), arguments, train_dataset=[{"input": row} for row in DATA])
    trainer.tracker = Stateful() if edit else Opaque()
    enable(trainer, job=job, extra={"tracker": trainer.tracker} if edit else {})
    trainer.train()
    return weights(trainer.model), trainer.tracker.count


def accelerate(job: str, accelerator: Any, work: Any, **extra: Any) -> object:
    model = make_model()
    model, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters()), DataLoader(DATA, 2))
    with attach(accelerator, job=job, extra=extra) as ckpt:
        ckpt.resume()
        for batch in ckpt.batches(loader, 3):
            update(model, optimizer, batch * work())
            ckpt.step()
    return weights(model)


@CASES.add("state_not_saved", "to register_for_checkpointing()", "in extra=", persists=True)
def save_state_hook(job: str, edit: str) -> object:
    accelerator, counter = Accelerator(cpu=True), Counter()
    accelerator.register_save_state_pre_hook(lambda models, states, path: torch.save(counter.count, f"{path}/count"))
    if "register" in edit:
        accelerator.register_for_checkpointing(counter)
    return accelerate(job, accelerator, counter.advance, **({"counter": counter} if "extra" in edit else {}))


@CASES.add("state_not_saved", "Call attach() after all such calls")
def late_registration(job: str, edit: str) -> object:
    accelerator, counter = Accelerator(cpu=True), Counter()
    if edit:
        accelerator.register_for_checkpointing(counter)

    def work() -> int:
        if counter.count == 2 and not edit:
            accelerator.register_for_checkpointing(counter)
        return counter.advance()

    return accelerate(job, accelerator, work)


@CASES.add("state_not_saved", "pass it to register_for_checkpointing()")
def second_loader(job: str, edit: str) -> object:
    class Rotating(Counter, torch.utils.data.Dataset[int]):
        def __len__(self) -> int:
            return 1

        def __getitem__(self, index: int) -> int:
            return self.advance()

    data = Rotating()
    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(use_stateful_dataloader=True))
    loader = accelerator.prepare(DataLoader(data))
    if edit:
        accelerator.register_for_checkpointing(data)
    return accelerate(job, accelerator, lambda: sum(loader))


if __name__ == "__main__":
    CASES.main()
