"""A trainer of snapshot.py: a GPT-2 with 24 layers and tiny tensors, so that only the cost per tensor counts.

It takes a JSON spec with `warmup`, `rounds` and `work`, the seconds of a step, and prints one JSON line.
"""

from __future__ import annotations

import json
import os
import random
import sys
import time
from operator import attrgetter

import numpy as np
import torch
from transformers import GPT2Config, GPT2LMHeadModel

import baft_torch


def read_state(tensors: list[torch.Tensor]) -> None:
    """Make the calls that no step boundary can avoid: each tensor's address and version counter, and the RNG states."""
    list(map(torch.Tensor.data_ptr, tensors))
    list(map(attrgetter("_version"), tensors))
    random.getstate()
    np.random.get_state(legacy=False)
    torch.get_rng_state()


def main() -> None:
    """Time each method after a different update, so that none warms the CPU cache for another."""
    os.setpgid(0, 0)
    spec = json.loads(sys.argv[1])
    config = GPT2Config(n_layer=24, n_embd=16, n_head=2, vocab_size=64, n_positions=8)  # type: ignore[no-untyped-call]
    model = GPT2LMHeadModel(config)  # type: ignore[no-untyped-call]
    optimizer = torch.optim.AdamW(model.parameters())
    ckpt = baft_torch.attach(model, optimizer, job="many-tensors", strict=True)
    ckpt.resume()
    tokens = torch.randint(64, (1, 8))
    seconds: dict[str, list[float]] = {"state_dict": [], "reads": [], "baftd": []}
    tensors: list[torch.Tensor] = []
    for number in range(-spec["warmup"], len(seconds) * spec["rounds"]):
        name = list(seconds)[number % len(seconds)]
        began = time.perf_counter()
        if name == "state_dict":
            model.state_dict()
            optimizer.state_dict()
        elif name == "reads":
            read_state(tensors)
        else:
            ckpt.step()
        elapsed = time.perf_counter() - began
        if name != "baftd":
            ckpt.step()
        if number >= 0:
            time.sleep(spec["work"])
        model(tokens, labels=tokens).loss.backward()
        fenced = time.perf_counter()
        ckpt.fence()
        if name == "baftd":
            elapsed += time.perf_counter() - fenced
        optimizer.step()
        optimizer.zero_grad()
        tensors = tensors or [each for p, state in optimizer.state.items() for each in (p, *state.values())]
        if number >= 0:
            seconds[name].append(elapsed)
    ckpt.close()
    print(json.dumps(seconds))


if __name__ == "__main__":
    main()
