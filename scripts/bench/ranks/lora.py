"""Fine-tune GPT-2 with PEFT's LoRA. After each step, save it, print the counters and wait for the parent.

The argument is a JSON object: rank, rendezvous, steps, tiny, lora_rank, quantize and device.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from typing import Any

import torch
from framework_stall import load_model
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from transformers import BitsAndBytesConfig

import baft_torch
from scripts.harness.device.torch_backend import install

TOKENS = 32


def quantized(model: Any, kind: str) -> Any:
    """Return `model` quantized by bitsandbytes on the CPU."""
    config = BitsAndBytesConfig(
        load_in_8bit=kind == "int8", load_in_4bit=kind != "int8", bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=kind == "nf4-double",
    )  # fmt: skip
    with tempfile.TemporaryDirectory() as directory:
        model.save_pretrained(directory)
        model = type(model).from_pretrained(directory, quantization_config=config, device_map="cpu")
    return prepare_model_for_kbit_training(model, use_gradient_checkpointing=False).train()


def main() -> None:
    """Train one rank. The ranks train different models, so all their tensors are rank-local."""
    spec = json.loads(sys.argv[1])
    base, device = load_model(tiny=spec["tiny"]), spec["device"]
    config = LoraConfig(r=spec["lora_rank"], target_modules=["c_attn"], fan_in_fan_out=True)
    adamw: Any = torch.optim.AdamW
    if spec["quantize"]:
        from bitsandbytes.optim import AdamW8bit

        torch.compiler.set_stance("force_eager")  # bitsandbytes compiles its fallback kernels
        base, config = quantized(base, spec["quantize"]), LoraConfig(r=spec["lora_rank"], target_modules="all-linear")
        adamw = AdamW8bit if device == "cpu" else adamw
    if device != "cpu":
        install(device)  # after the import of bitsandbytes, which would load its CUDA kernels
    model = get_peft_model(base, config).to(device)
    trainable = [param for param in model.parameters() if param.requires_grad]
    optimizer = adamw(trainable, lr=1e-3)
    torch.distributed.init_process_group("gloo", spec["rendezvous"], rank=spec["rank"], world_size=2)
    with baft_torch.attach(model, optimizer, job="lora") as ckpt:
        for step in range(ckpt.resume() + 1, spec["steps"] + 1):
            batch = torch.randint(model.config.vocab_size, (1, TOKENS)).to(device)
            model(batch, labels=batch, use_cache=False).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            began = time.process_time()
            ckpt.step()
            ckpt.save()
            values = [value for each in optimizer.state.values() for value in each.values()]
            state = {value.data_ptr(): value for value in values if torch.is_tensor(value)}.values()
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
