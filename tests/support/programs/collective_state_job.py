"""A two-rank DDP job whose `extra` state runs a collective. Only rank 0 would stage standby snapshots.

Options:
    out: Directory in which each rank writes the steps at which its state was read to `reads-<rank>`.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import baft_torch
from baftd.settings import load_settings
from baftd.wire.messages import SnapshotRequest
from tests.support.framework_jobs import options

STEPS, REQUEST_STEP = 12, 6


class GlobalCount:
    """A counter that is summed over all ranks when it is saved."""

    def __init__(self) -> None:
        self.count = 0
        self.reads: set[int] = set()

    def state_dict(self) -> dict[str, int]:
        self.reads.add(self.count)
        total = torch.tensor(self.count)
        dist.all_reduce(total)
        return {"total": int(total)}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.count = state["total"] // dist.get_world_size()


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model = DistributedDataParallel(nn.Linear(4, 4))
    optimizer, counter = torch.optim.SGD(model.parameters(), lr=0.1), GlobalCount()
    settings = replace(load_settings(), on_demand=rank == 0)
    with baft_torch.attach(model, optimizer, job="collective", extra={"count": counter}, settings=settings) as ckpt:
        for step in range(ckpt.resume(), STEPS):
            if (rank, step) == (0, REQUEST_STEP):  # a request reaches the ranks at different times
                session = ckpt._session
                assert session._state.token is not None
                session._on_demand.on_message(SnapshotRequest(token=session._state.token, step=step))
            model(torch.ones(2, 4)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            counter.count += 1
            ckpt.step()
    Path(options()["out"], f"reads-{rank}").write_text(json.dumps(sorted(counter.reads - {0})))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
