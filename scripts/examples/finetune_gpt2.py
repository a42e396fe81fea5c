"""Fine-tune distilgpt2 on a text file, and resume exactly after a crash.

    pip install transformers accelerate
    baftd run -- python scripts/examples/finetune_gpt2.py README.md --output tuned

Kill the Python process at any time. It is restarted, resumes from the newest checkpoint and ends with the same weights
as an uninterrupted run; its last line is their SHA-256.
"""

from __future__ import annotations

import argparse
import hashlib
import math
import sys
from pathlib import Path

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

import baft_torch
from baftd.errors import BaftError


def parse_args() -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(description="Fine-tune a causal language model on a text file.")
    parser.add_argument("text", type=Path, help="UTF-8 text file")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="model name or directory")
    parser.add_argument("--job", default="finetune-gpt2", help="job name; use a new one to start over")
    parser.add_argument("--output", type=Path, help="directory for the fine-tuned model")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--batch-size", type=int, default=4)
    parser.add_argument("--block-size", type=int, default=128, help="tokens per sample")
    parser.add_argument("--accumulate", type=int, default=1, help="batches per optimizer step")
    parser.add_argument("--lr", type=float, default=5e-5)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    for name, minimum in {"epochs": 1, "batch_size": 1, "block_size": 2, "accumulate": 1, "lr": 0}.items():
        if not getattr(args, name) >= minimum:
            parser.error(f"--{name.replace('_', '-')} must be at least {minimum}, got {getattr(args, name)}")
    if args.output and args.output.is_file():
        parser.error(f"--output must be a directory, but {args.output} is a file")
    return args


def read_text(path: Path) -> str:
    """Read a UTF-8 file, dropping a BOM and normalizing line endings."""
    try:
        return path.read_text(encoding="utf-8-sig")
    except OSError as error:
        sys.exit(f"error: cannot read {path}: {error.strerror}.")
    except UnicodeDecodeError as error:
        sys.exit(f"error: {path} is not UTF-8 (invalid byte at offset {error.start}). Convert its encoding to UTF-8.")


def split_into_blocks(tokens: list[int], size: int) -> torch.Tensor:
    """Return one row per `size` tokens, dropping the remainder."""
    if len(tokens) < size:
        sys.exit(f"error: the text has {len(tokens)} tokens, fewer than --block-size {size}. Add text or lower it.")
    return torch.tensor(tokens[: len(tokens) // size * size]).view(-1, size)


def weights_digest(model: torch.nn.Module) -> str:
    """Return the SHA-256 of all parameters."""
    digest = hashlib.sha256()
    for param in model.parameters():
        digest.update(param.detach().cpu().flatten().view(torch.uint8).numpy())
    return digest.hexdigest()


def main() -> None:
    """Run the fine-tuning job."""
    args = parse_args()
    text = read_text(args.text)
    torch.manual_seed(args.seed)
    try:
        tokenizer = AutoTokenizer.from_pretrained(args.model)
        model = AutoModelForCausalLM.from_pretrained(args.model)
    except (OSError, ValueError) as error:
        sys.exit(f"error: cannot load --model {args.model}: {error}")
    if args.block_size > tokenizer.model_max_length:
        sys.exit(f"error: --block-size must be at most {tokenizer.model_max_length} for {args.model}.")
    blocks = split_into_blocks(tokenizer(text, verbose=False)["input_ids"], args.block_size)

    loader = DataLoader(blocks, batch_size=args.batch_size, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr, fused=True)
    steps = args.epochs * math.ceil(len(loader) / args.accumulate)
    scheduler = get_linear_schedule_with_warmup(optimizer, steps // 10, steps)
    accelerator = Accelerator(gradient_accumulation_steps=args.accumulate)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    model.train()

    with baft_torch.attach(model, optimizer, job=args.job, extra={"scheduler": scheduler}) as ckpt:
        start = ckpt.resume()
        for batch in ckpt.batches(loader, args.epochs):
            with accelerator.accumulate(model):
                loss = model(batch, labels=batch).loss
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                ckpt.step()
                progress = f"epoch {ckpt.epoch}  step {ckpt.steps}  loss {loss.item():.4f}"
                accelerator.print(f"{progress}  checkpoint {max(start, ckpt.counters.committed_memory)}", flush=True)

    if args.output and accelerator.is_main_process:
        accelerator.unwrap_model(model).save_pretrained(args.output)
        tokenizer.save_pretrained(args.output)
    accelerator.print(f"weights sha256 {weights_digest(model)}")
    accelerator.end_training()


if __name__ == "__main__":
    try:
        main()
    except BaftError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(error.exit_code)
