"""A job for torchrun whose ranks kill themselves where they are told to, once each.

    torchrun ... -m tests.support.programs.torchrun_job --steps 30 --out DIR --kill 1:7:update --kill 0:12:step

`--kill RANK:STEP:WHERE`: SIGKILL in that step; WHERE is forward, collective (the others wait in it), optimizer (its
update has begun), update (the optimizer has run, `ckpt.step()` was not called) or step (after it). Each life of a rank
appends lines `step loss` to DIR/loss-<rank>, the loss as an exact hexadecimal number, and the step that it resumed from
to DIR/resumed-<rank>. `--replicas`: baftd is told that all ranks hold the same.
"""

from __future__ import annotations

import argparse
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import baft_torch


class Killer:
    """Ends this process at the places that it was given; a file in `out` says that it has happened."""

    def __init__(self, out: Path, rank: int, places: list[str]) -> None:
        self._out = out
        split = (place.split(":") for place in places)
        self._places = {(int(step), where) for owner, step, where in split if int(owner) == rank}
        self._rank = rank

    def __call__(self, step: int, where: str) -> None:
        """Die here, if this is one of the places and it is the first time."""
        if (step, where) not in self._places:
            return
        try:
            os.close(os.open(self._out / f"killed-{self._rank}-{step}-{where}", os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGKILL)


def make_job() -> tuple[nn.Module, torch.optim.Optimizer]:
    """What each rank trains."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 64), nn.Dropout(0.2), nn.Linear(64, 1))
    return model, torch.optim.AdamW(model.parameters(), lr=1e-2)


def backward(model: nn.Module) -> torch.Tensor:
    """Forward and backward on the next random numbers; the loss."""
    x = torch.randn(8, 16)
    loss: torch.Tensor = (model(x) - x.sum(1, keepdim=True)).pow(2).mean()
    loss.backward()
    return loss


def uninterrupted(steps: int, world: int) -> list[dict[int, str]]:
    """The loss values of each rank in a run that nothing happens to, computed in this process."""
    jobs = [make_job() for _ in range(world)]
    random = []
    for rank in range(world):
        torch.manual_seed(1 + rank)
        random.append(torch.get_rng_state())
    found: list[dict[int, str]] = [{} for _ in range(world)]
    for step in range(steps):
        for rank, (model, _) in enumerate(jobs):
            torch.set_rng_state(random[rank])
            found[rank][step] = backward(model).item().hex()
            random[rank] = torch.get_rng_state()
        for parameters in zip(*(model.parameters() for model, _ in jobs), strict=True):
            total = torch.stack([parameter.grad for parameter in parameters]).sum(0)
            for parameter in parameters:
                parameter.grad = total.clone()
        for _, optimizer in jobs:
            optimizer.step()
            optimizer.zero_grad()
    return found


def main() -> None:
    """Train: every rank on numbers of its own, the gradients are those of all."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--kill", action="append", default=[])
    parser.add_argument("--replicas", action="store_true")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model, optimizer = make_job()
    torch.manual_seed(1 + rank)
    die = Killer(args.out, rank, args.kill)
    layout = {"*": "replicated"} if args.replicas else None
    with (
        baft_torch.attach(model, optimizer, job="torchrun", layout=layout) as ckpt,
        (args.out / f"loss-{rank}").open("a") as losses,
    ):
        first = ckpt.resume()
        with (args.out / f"resumed-{rank}").open("a") as resumed:
            resumed.write(f"{first}\n")
        # Behind baftd's own hook, which all optimizers share: the update has begun.
        optimizer.register_step_pre_hook(lambda *_: die(ckpt.steps, "optimizer"))
        for step in range(first, args.steps):
            die(step, "forward")
            loss = backward(model)
            die(step, "collective")
            for parameter in model.parameters():
                dist.all_reduce(parameter.grad)
            optimizer.step()
            optimizer.zero_grad()
            losses.write(f"{step} {loss.item().hex()}\n")
            losses.flush()
            die(step, "update")
            if args.replicas:  # a step may be skipped on a machine too busy to free a slot in time
                ckpt._session.settle(30.0)
            ckpt.step()
            die(step, "step")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
