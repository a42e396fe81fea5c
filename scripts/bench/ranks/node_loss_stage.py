"""One stage of node_loss.py's two-stage pipeline. Its arguments are the file for its events and its bytes of state."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

import baft_torch

WIDTH, BATCH = 1024, 8
LAYER_BYTES = 4 * 4 * WIDTH**2
"""The weights and three moments of AMSGrad, which needs less memory for gradients per byte of state than Adam."""


class Block(nn.Linear):
    """A residual layer."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Transform a batch of shape (batch, WIDTH)."""
        return x + 0.1 * torch.tanh(super().forward(x))


def record(event: str, **fields: object) -> None:
    """Append an event."""
    with Path(sys.argv[1]).open("a") as file:
        file.write(json.dumps({"event": event, "at": time.time(), **fields}) + "\n")


def main() -> None:
    """Train until killed, and record a digest of the complete state after every step."""
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    model = nn.Sequential(*(Block(WIDTH, WIDTH, bias=False) for _ in range(max(1, int(sys.argv[2]) // LAYER_BYTES))))
    schedule = ScheduleGPipe(PipelineStage(model, rank, 2, torch.device("cpu")), 2, loss_fn=nn.functional.mse_loss)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, amsgrad=True, fused=True)

    def digest() -> str:
        state = xxhash.xxh3_64(torch.get_rng_state().numpy().data)
        for weight in model.parameters():
            for _, tensor in sorted({"weight": weight, **optimizer.state.get(weight, {})}.items()):
                state.update(tensor.detach().reshape(-1).numpy().data)
        return state.hexdigest()

    record("built")
    with baft_torch.attach(model, optimizer, job="node-loss", schedule=schedule) as ckpt:
        record("resumed", step=ckpt.resume(), at=time.time(), digest=digest())
        while True:
            batch = torch.randn(BATCH, WIDTH)
            schedule.step(*[batch] * (rank == 0), target=batch if rank else None)
            optimizer.step()
            optimizer.zero_grad()
            record("step", step=ckpt.steps + 1, digest=digest())
            ckpt.step()


if __name__ == "__main__":
    main()
