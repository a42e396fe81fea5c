"""Train with `ckpt.batches()`, an observer, and a module and generators in `extra`.

The variant "quantized" adds torchao's tensor subclasses, as a weight and as optimizer state, and a bitsandbytes layer.
"""

import copy
import random

import numpy as np
import torch
from recording import Recording
from summaries import SAMPLES, Network, summarize
from torch import nn
from torch.ao.quantization import PerChannelMinMaxObserver
from torch.utils.data import DataLoader

import baft_torch

run = Recording()
torch.manual_seed(int(run.args.hold))  # frozen weights must come from the checkpoint too
model = nn.ModuleDict({"network": Network(), "observer": PerChannelMinMaxObserver(ch_axis=1)})
average = copy.deepcopy(model.network).requires_grad_(False)
quantized = run.args.variant == "quantized"
if quantized:
    from bitsandbytes.nn import LinearNF4
    from torchao.optim import AdamW8bit
    from torchao.quantization import Int8WeightOnlyConfig, quantize_

    torch.compiler.set_stance("force_eager")
    model["int8"] = nn.Linear(16, 4).requires_grad_(False)
    quantize_(model.int8, Int8WeightOnlyConfig())
    model["nf4"] = LinearNF4(64, 4, bias=False).to("cpu")
    model.table = nn.Parameter(torch.ones(4096))  # the smallest size that gets 8-bit state
optimizer = (AdamW8bit if quantized else torch.optim.AdamW)([p for p in model.parameters() if p.requires_grad], lr=0.05)
generators = {"python": random.Random(1), "numpy": np.random.default_rng(1), "legacy": np.random.RandomState(1)}


def inner_tensors(name, tensor):
    if hasattr(tensor, "__tensor_flatten__"):
        return {f"{name}.{type(tensor).__name__}.{key}": getattr(tensor, key) for key in tensor.__tensor_flatten__()[0]}
    return {name: tensor}


def state():
    tensors = {**model.state_dict(), **average.state_dict(prefix="average.")}
    for index, moments in optimizer.state_dict()["state"].items():
        tensors |= {f"optimizer.{index}.{name}": value for name, value in moments.items()}
    return summarize({key: inner for item in tensors.items() for key, inner in inner_tensors(*item).items()})


with baft_torch.attach(model, optimizer, job="golden", extra={"average": average, **generators}) as ckpt:
    run.record(ckpt.resume(), state())
    for batch in ckpt.batches(DataLoader(SAMPLES, batch_size=8, shuffle=True), 2):
        loss = model.network(model.observer(batch * sum(each.random() for each in generators.values())))
        (loss + model.table.sum() if quantized else loss).backward()
        optimizer.step()
        optimizer.zero_grad()
        for averaged, trained in zip(average.parameters(), model.network.parameters(), strict=True):
            averaged.lerp_(trained.detach(), 0.5)
        ckpt.step()
        if ckpt.steps in run.args.save:
            ckpt.save()
        run.record(ckpt.steps, state() | {"batch": ckpt.batch_index})
