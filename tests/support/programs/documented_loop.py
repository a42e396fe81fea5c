"""Run one of the loops in docs/pytorch.md, as it is printed there, with a small model and data."""

from __future__ import annotations

import json
import os
import re
import sys
from typing import Any

import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.data import DataLoader, DistributedSampler

import baft_torch
from scripts.harness.daemon import ROOT
from tests.support.framework_jobs import digest, kill_self, options, report


def run_loop(loop: str, use_orig_params: bool = False) -> dict[str, Any]:
    """Execute the snippet, and return its variables. An epoch has 5 batches."""
    page = (ROOT / "docs/pytorch.md").read_text()
    (source,) = re.findall(rf"<!-- tested: {loop} -->\n```python\n(.*?)^```", page, re.S | re.M)
    world = int(os.environ.get("WORLD_SIZE", "1"))
    torch.manual_seed(0)
    data = torch.randn(10 * world, 8)
    model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.2), nn.Linear(16, 8))
    names: dict[str, Any] = {
        "baft_torch": baft_torch, "torch": torch, "model": model, "optimizer": torch.optim.AdamW(model.parameters()),
        "loader": DataLoader(data, 2, shuffle=True), "epochs": 3, "steps": 12, "accumulation": 3,
        "get_batch": lambda: data[torch.randint(len(data), (4,))],
        "compute_loss": lambda module, batch: (module(batch) - batch).pow(2).mean(),
    }  # fmt: skip
    if loop == "fabric":
        names["fabric"] = Fabric(accelerator="cpu", devices=world, strategy="ddp" if world > 1 else "auto")
        names["fabric"].launch()
    if loop == "fsdp1":
        dist.init_process_group("gloo")
        policy, cpu = ModuleWrapPolicy([nn.Linear]), torch.device("cpu")
        names["fsdp_options"] = {"auto_wrap_policy": policy, "device_id": cpu, "use_orig_params": use_orig_params}
        names["FullyShardedDataParallel"] = FullyShardedDataParallel
        names["loader"] = DataLoader(data, 2, sampler=DistributedSampler(data))
    exec(source, names)
    return names


def main() -> None:
    config = options()
    kill, steps, step = config.pop("kill", None), [], baft_torch.Checkpointer.step

    def step_or_die(ckpt: baft_torch.Checkpointer) -> None:
        step(ckpt)
        steps.append(ckpt.steps)
        if ckpt.steps == kill:
            ckpt.save(durable=False)
            kill_self()

    baft_torch.Checkpointer.step = step_or_die
    report(weights=digest(dict(run_loop(**config)["model"].named_parameters())), steps=steps)


if __name__ == "__main__":
    if len(sys.argv) == 2:  # under `baftd check`
        run_loop(**json.loads(sys.argv[1]))
    else:
        main()
