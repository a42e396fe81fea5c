"""Unfreeze a layer during training, with FSDP2 or Lightning, and report which parameters are trainable."""

from __future__ import annotations

import os
from typing import Any

import lightning
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import baft_torch
from baft_client.adapter._requires_grad import RequiresGrad
from baft_torch.integrations.lightning import BaftCallback
from baft_torch.integrations.lightning._state import TrainerState
from tests.support.framework_jobs import digest, options, report
from tests.support.torch_jobs import make_model, update


def train(model: Any, job: str, steps: int) -> None:
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.Adam(model.parameters())
    with baft_torch.attach(model, optimizer, job=job) as ckpt:
        for step in range(ckpt.resume(reshard=True), steps):
            if step == 2:
                model[0].weight.requires_grad_(True)
            update(model, optimizer)
            ckpt.step()
        ckpt.save(durable=False)


def fit(model: Any, job: str, steps: int, older_format: bool = False) -> None:
    """Train epochs of four steps, and unfreeze at the end of the first."""

    class Module(lightning.LightningModule):
        def training_step(self, batch: torch.Tensor) -> Any:
            return self.net(batch).square().mean()

        def on_train_epoch_end(self) -> None:
            if self.current_epoch == 0:
                model[0].weight.requires_grad_(True)

        def configure_optimizers(self) -> Any:
            return torch.optim.Adam(self.parameters())

    if older_format:  # up to release 0.3.0, the integration saved the flags itself
        read, flags = TrainerState._progress_state, {"training": {}, "requires_grad": {"net.0.weight": True}}
        TrainerState._progress_state = lambda self: {**read(self), "flags": flags}
        RequiresGrad.record = lambda self, **_: b""
    module = Module()
    module.net = model
    trainer = lightning.Trainer(
        max_steps=steps, accelerator="cpu", callbacks=[BaftCallback(job)], logger=False, enable_checkpointing=False
    )
    trainer.fit(module, torch.utils.data.DataLoader(torch.randn(4, 3)))


def main() -> None:
    config = options()
    model: Any = make_model()
    model[0].requires_grad_(False)
    (fit if config.pop("lightning", False) else train)(model, **config)
    local = {name: getattr(each, "_local_tensor", each) for name, each in model.named_parameters()}
    report(weights=digest(local), flags=[each.requires_grad for each in model.parameters()])


if __name__ == "__main__":
    main()
