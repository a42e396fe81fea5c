"""Three ranks: one replays for longer than their collectives wait, one is quick, and one has no loader."""

from __future__ import annotations

import multiprocessing
import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset

import baft_torch
from baft_torch._dist import replay_wait

TIMEOUT, REPLAY, STOP = 3.0, 4.5, 6


class Sums(Dataset):
    """Each sample depends on all earlier ones, so only a replay is exact."""

    def __init__(self, delay: float) -> None:
        self.delay = delay
        self.history: list[int] = []

    def __len__(self) -> int:
        return 12

    def __getitem__(self, index: int) -> int:
        time.sleep(self.delay if index < STOP else 0)
        self.history.append(index)
        return sum(self.history)


def launch(script: str, rank: int, group: dist.ProcessGroup, steps: int) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    is_slow = rank == 0 and steps > STOP
    with baft_torch.attach(model, optimizer, job=script) as ckpt:
        start = ckpt.resume()
        if script.startswith("barrier"):
            dist.barrier()
        quick = slow = None
        if rank < 2:
            quick = ckpt.iterate(DataLoader(range(12)))
        for step in range(start, steps):
            value = torch.zeros(1, dtype=torch.int64)
            is_due = script != "late" or step != STOP
            if quick is not None:
                assert next(quick) == step
            if quick is not None and is_due:
                slow = slow or ckpt.iterate(DataLoader(Sums(is_slow * REPLAY / STOP)), name="slow")
                value = next(slow)
            if script != "barrier_and_send":
                dist.broadcast(value, 0, group)
            elif rank == 0:
                dist.send(value, 2, group)
            elif rank == 2:
                dist.recv(value, 0, group)
            last = step - (script == "late" and step > STOP)
            assert value == is_due * sum(range(last + 1))
            optimizer.step()
            ckpt.step()
        dist.barrier()
    assert group._get_backend(torch.device("cpu")).options._timeout.total_seconds() == TIMEOUT


def run(script: str, rank: int, store: str) -> None:
    replay_wait.GRACE = 1.0
    dist.init_process_group("gloo", f"file://{store}", timedelta(seconds=60), 3, rank)
    group = dist.new_group(timeout=timedelta(seconds=TIMEOUT))
    if script == "plain":  # the wait alone must be enough
        replay_wait.LONG_TIMEOUT = timedelta()
    for steps in (STOP, STOP + 2):
        launch(script, rank, group, steps)


if __name__ == "__main__":
    torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()  # imports a lot, which the ranks then share
    context = multiprocessing.get_context("fork")
    ranks = [context.Process(target=run, args=(sys.argv[1], rank, sys.argv[2]), daemon=True) for rank in range(3)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(90)
    sys.exit(any(process.exitcode != 0 for process in ranks))
