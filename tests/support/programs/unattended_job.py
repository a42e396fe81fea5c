"""Small jobs whose input hangs, fails or is corrupt. Arguments: framework and job.

A file in the working directory enables each fault from its step in `FAULTS` on. That of `nan` is used up, and a
node that has hung does so again at once. Training begins once `JOB.go` exists there.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from tests.support.programs import replaced_nodes_job
from tests.support.programs.replaced_nodes_job import WIDTH, record, record_result

FAULTS = {"hang": 20, "outage": 50, "nan": 80}
STEPS = 300


def batches(first: int, rank: int) -> Iterator[np.ndarray]:
    record(rank=rank, resumed=first, node_rank=int(os.environ["BAFT_NODE_RANK"]))
    deadline = time.monotonic() + 300
    while not Path(f"{sys.argv[2]}.go").exists():
        assert time.monotonic() < deadline
        time.sleep(0.05)
    for step in range(first, STEPS):
        batch = np.random.default_rng([step, rank]).normal(size=(4, WIDTH)).astype(np.float32)
        fault = next((name for name, start in FAULTS.items() if step >= start and Path(name).exists()), None)
        if fault == "hang" or (step == first and Path("hung").exists()):
            fault = "hang"
            Path("hung").touch()
        if fault:
            record(rank=rank, **{fault: step})
        if fault == "outage":
            raise OSError(5, "Input/output error", f"shard-{rank}-{step}.bin")
        if fault == "nan":
            Path(fault).unlink(missing_ok=True)
            batch[0, 0] = np.nan
        time.sleep(900 if fault == "hang" else 0.1)
        yield batch


def train_torch(job: str) -> None:
    import torch
    from torch import nn
    from torch.distributed.fsdp import fully_shard

    import baft_torch

    torch.distributed.init_process_group("gloo")
    mesh = torch.distributed.init_device_mesh("cpu", (torch.distributed.get_world_size(),))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
    for module in (model[0], model[3], model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with baft_torch.attach(model, optimizer, job=job) as ckpt:
        for batch in map(torch.from_numpy, batches(ckpt.resume(), mesh.get_rank())):
            nn.functional.mse_loss(model(batch), batch).backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
    record_result(mesh.get_rank(), (parameter.to_local().detach().numpy() for parameter in model.parameters()))
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    framework, name = sys.argv[1:]
    replaced_nodes_job.batches = batches
    (train_torch if framework == "torch" else getattr(replaced_nodes_job, f"train_{framework}"))(name)
