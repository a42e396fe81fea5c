"""Train on local files through the `StreamingDataLoader` of mosaicml-streaming, whose state is the data position."""

# ruff: noqa: E402
import sys
from types import SimpleNamespace

# Its example datasets need torchvision, whose wheel does not work with every build of PyTorch.
sys.modules["streaming.vision"] = SimpleNamespace()

import streaming
import torch
from recording import Recording
from summaries import SAMPLES, Network, summarize_optimizer

import baft_torch

run = Recording()
directory = str(run.args.output / "rows")
with streaming.MDSWriter(out=directory, columns={"row": "int"}) as writer:
    for row in range(len(SAMPLES)):
        writer.write({"row": row})
dataset = streaming.StreamingDataset(local=directory, shuffle=True, batch_size=2)
loader = streaming.StreamingDataLoader(dataset, batch_size=2)
torch.manual_seed(1)
model = Network()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)

with baft_torch.attach(model, optimizer, job="golden") as ckpt:
    run.record(ckpt.resume(), summarize_optimizer(optimizer))
    for batch in ckpt.batches(loader, 1):
        model(SAMPLES[batch["row"]]).backward()
        optimizer.step()
        optimizer.zero_grad()
        ckpt.step()
        run.record(ckpt.steps, summarize_optimizer(optimizer) | {"rows": batch["row"].tolist()})
        if ckpt.steps == run.args.steps:
            break
