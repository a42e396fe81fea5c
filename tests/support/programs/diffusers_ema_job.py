"""An Accelerate loop whose EMAModel is known only to a `save_state()` hook, unless the argument is "register"."""

import sys

import torch
from accelerate import Accelerator
from diffusers.training_utils import EMAModel

from baft_torch.integrations.accelerate import attach


def main() -> None:
    torch.manual_seed(0)
    accelerator, model = Accelerator(cpu=True), torch.nn.Linear(8, 8)
    ema = EMAModel(model.parameters(), use_ema_warmup=True)
    accelerator.register_save_state_pre_hook(lambda _, __, folder: torch.save(ema.state_dict(), f"{folder}/ema.pt"))
    loader = torch.utils.data.DataLoader(torch.randn(48, 8), 4, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
    if "register" in sys.argv:
        accelerator.register_for_checkpointing(ema)
    with attach(accelerator, job="ema") as ckpt:
        ckpt.resume()
        for batch in ckpt.batches(loader, 2):
            accelerator.backward((model(batch) - batch).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            ema.step(model.parameters())
            ckpt.step()


main()
