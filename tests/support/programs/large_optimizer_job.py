"""Train one large parameter until the file in the first argument exists, and report where its restored state lies."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import torch

import baft_torch


def is_in_heap(tensor: torch.Tensor) -> bool:
    ranges = [line.split()[0] for line in Path("/proc/self/maps").read_text().splitlines() if line.endswith("[heap]")]
    return any(int(one.split("-")[0], 16) <= tensor.data_ptr() < int(one.split("-")[1], 16) for one in ranges)


def report(event: str, **fields: object) -> None:
    print(json.dumps({"event": event, "pid": os.getpid(), **fields}), flush=True)


def main() -> None:
    model = torch.nn.ParameterList([torch.zeros(9 << 20)])  # glibc would give 36 MiB a mapping of its own
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=1.0)
    with baft_torch.attach(model, optimizer, job="demo") as ckpt:
        if step := ckpt.resume():
            momentum = optimizer.state[model[0]]["momentum_buffer"]
            exact = bool((momentum == step).all() and (model[0] == -step * (step + 1) // 2).all())
            report("resumed", in_heap=is_in_heap(momentum), exact=exact)
        while not Path(sys.argv[1]).exists():
            model[0].sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
            if ckpt.steps == step + 3:
                ckpt.save()
                report("training")
            time.sleep(0.1)


if __name__ == "__main__":
    main()
