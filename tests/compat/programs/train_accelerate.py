"""Train with Accelerate for two epochs of four steps, with gradient accumulation and a registered object."""

import torch
from accelerate import Accelerator
from recording import Recording
from summaries import SAMPLES, Network, summarize, summarize_optimizer
from torch.utils.data import DataLoader

from baft_torch.integrations.accelerate import attach


class Progress:
    seen = 0

    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        self.seen = state["seen"]


run = Recording()
torch.manual_seed(0)
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
model, progress = Network(), Progress()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.5)
loader = DataLoader(SAMPLES, batch_size=4, shuffle=True)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
accelerator.register_for_checkpointing(progress)


def state():
    return summarize(model.state_dict()) | summarize_optimizer(optimizer) | {"seen": progress.seen}


with attach(accelerator, job="golden") as ckpt:
    ckpt.resume()
    run.record(ckpt.steps, state())
    for batch in ckpt.batches(loader, epochs=2):
        with accelerator.accumulate(model):
            accelerator.backward(model(batch))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        progress.seen += len(batch)
        ckpt.step()
        if accelerator.sync_gradients:
            if ckpt.steps in run.args.save:
                ckpt.save()
            run.record(ckpt.steps, state())
