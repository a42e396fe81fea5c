"""A trainer of snapshot.py: a GPT-2 with 24 layers and tiny tensors, so that only the cost per tensor counts.

It takes a JSON spec with `rounds` and `work`, the seconds of a step, and prints one JSON line.
"""

from __future__ import annotations

import json
import os
import sys
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel

import baft_torch

WARMUP_STEPS = 6


def main() -> None:
    """Time baftd and `state_dict()` after alternate updates, so that neither warms the CPU cache for the other."""
    os.setpgid(0, 0)
    spec = json.loads(sys.argv[1])
    config = GPT2Config(n_layer=24, n_embd=16, n_head=2, vocab_size=64, n_positions=8)  # type: ignore[no-untyped-call]
    model = GPT2LMHeadModel(config)  # type: ignore[no-untyped-call]
    optimizer = torch.optim.AdamW(model.parameters())
    ckpt = baft_torch.attach(model, optimizer, job="many-tensors", strict=True)
    ckpt.resume()
    tokens = torch.randint(64, (1, 8))
    seconds: dict[str, list[float]] = {"state_dict": [], "baftd": []}
    for number in range(WARMUP_STEPS + 2 * spec["rounds"]):
        name = "baftd" if number % 2 else "state_dict"
        began = time.perf_counter()
        if name == "state_dict":
            model.state_dict()
            optimizer.state_dict()
            elapsed = time.perf_counter() - began
            ckpt.step()
        else:
            ckpt.step()
            elapsed = time.perf_counter() - began
        time.sleep(spec["work"])
        model(tokens, labels=tokens).loss.backward()
        fenced = time.perf_counter()
        ckpt.fence()
        if name == "baftd":
            elapsed += time.perf_counter() - fenced
        optimizer.step()
        optimizer.zero_grad()
        if number >= WARMUP_STEPS:
            seconds[name].append(elapsed)
    ckpt.close()
    print(json.dumps(seconds))


if __name__ == "__main__":
    main()
