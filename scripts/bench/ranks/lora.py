"""Fine-tune GPT-2 with PEFT's LoRA. After each step, save it, print the counters and wait for the parent.

The argument is a JSON object: rank, rendezvous, steps, tiny and lora_rank.
"""

from __future__ import annotations

import json
import sys
import time

import torch
from framework_stall import load_model
from peft import LoraConfig, get_peft_model

import baft_torch

TOKENS = 32


def main() -> None:
    """Train one rank. The ranks train different models, so all their tensors are rank-local."""
    spec = json.loads(sys.argv[1])
    config = LoraConfig(r=spec["lora_rank"], target_modules=["c_attn"], fan_in_fan_out=True)
    model = get_peft_model(load_model(tiny=spec["tiny"]), config)
    trainable = [param for param in model.parameters() if param.requires_grad]
    optimizer = torch.optim.AdamW(trainable, lr=1e-3)
    torch.distributed.init_process_group("gloo", spec["rendezvous"], rank=spec["rank"], world_size=2)
    with baft_torch.attach(model, optimizer, job="lora") as ckpt:
        for step in range(ckpt.resume() + 1, spec["steps"] + 1):
            batch = torch.randint(model.config.vocab_size, (1, TOKENS))
            model(batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            began = time.process_time()
            ckpt.step()
            ckpt.save()
            state = [tensor for values in optimizer.state.values() for tensor in values.values()]
            result = {
                "step": step,
                "cpu_seconds": time.process_time() - began,
                "slot_bytes": ckpt.counters.bytes_copied,
                "trainable_bytes": sum(tensor.nbytes for tensor in (*trainable, *state)),
                "frozen_bytes": sum(param.nbytes for param in model.parameters() if not param.requires_grad),
            }
            print(json.dumps(result), flush=True)
            sys.stdin.readline()


if __name__ == "__main__":
    main()
