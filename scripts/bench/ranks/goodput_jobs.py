"""The training jobs of the goodput benchmark: distilgpt2 in one process, and as a two-stage pipeline.

Dropout is off and each batch depends only on its step, so a step has the same loss in every run.
"""

from __future__ import annotations

import copy
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from transformers import GPT2Config, GPT2LMHeadModel

__all__ = ["Job"]

TOKENS = 32
MICRO_BATCHES = 2


class _Stage(nn.Module):
    """One half of a GPT-2. The output layer is not tied to the embedding."""

    def __init__(self, model: Any, *, first: bool) -> None:
        super().__init__()
        body, half = model.transformer, len(model.transformer.h) // 2
        self.first = first
        self.blocks = body.h[:half] if first else body.h[half:]
        if first:
            self.tokens, self.positions = body.wte, body.wpe
        else:
            self.norm, self.head = body.ln_f, model.lm_head

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """Map tokens to hidden states, or hidden states to logits."""
        if self.first:
            hidden = self.tokens(hidden) + self.positions.weight[:TOKENS]
        for block in self.blocks:
            hidden = block(hidden)
        return hidden if self.first else self.head(self.norm(hidden))


def _loss(logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), tokens[:, 1:].flatten())


class Job:
    """The model and optimizer of one rank. With two ranks, they form a 1F1B pipeline."""

    def __init__(self, *, tiny: bool) -> None:
        torch.manual_seed(0)
        if tiny:
            model = GPT2LMHeadModel(GPT2Config(vocab_size=256, n_embd=64, n_layer=2, n_head=2))
        else:
            model = GPT2LMHeadModel.from_pretrained("distilbert/distilgpt2")
        self._vocabulary = model.config.vocab_size
        self._rank, pipelined = dist.get_rank(), dist.get_world_size() == 2
        part = _Stage(model, first=self._rank == 0) if pipelined else model
        self.model = copy.deepcopy(part).eval()  # the loaded weights are mapped from their file
        self.block: nn.Module = self.model.blocks[-1] if pipelined else self.model.transformer.h[-1]
        """A layer in which the benchmark can raise an exception."""
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=5e-5, fused=True)
        self.schedule = None
        if pipelined:
            stage = PipelineStage(self.model, self._rank, 2, torch.device("cpu"))
            self.schedule = Schedule1F1B(stage, MICRO_BATCHES, loss_fn=_loss)

    def allocate_optimizer_state(self) -> None:
        """Create uninitialized AdamW state to load a checkpoint into."""
        for parameter in self.model.parameters():
            moments = {name: torch.empty_like(parameter) for name in ("exp_avg", "exp_avg_sq")}
            self.optimizer.state[parameter] = {"step": torch.zeros(()), **moments}

    def state(self) -> dict[str, torch.Tensor]:
        """Return the live parameters and optimizer state by name."""
        tensors = {}
        for name, parameter in self.model.named_parameters():
            tensors[name] = parameter.detach()
            tensors.update({f"{name}.{key}": value for key, value in self.optimizer.state[parameter].items()})
        return tensors

    def forward_backward(self, step: int) -> float | None:
        """Compute the gradients of a step. Return the loss, on the rank that has it."""
        rows = 1 if self.schedule is None else MICRO_BATCHES
        tokens = torch.randint(self._vocabulary, (rows, TOKENS), generator=torch.Generator().manual_seed(step))
        if self.schedule is None:
            loss = _loss(self.model(tokens, use_cache=False).logits, tokens)
            loss.backward()
            return loss.item()
        losses: list[torch.Tensor] = []
        if self._rank == 0:
            self.schedule.step(tokens)
        else:
            self.schedule.step(target=tokens, losses=losses)
        dist.barrier()  # where a larger job would reduce its gradient norm
        return sum(loss.item() for loss in losses) if losses else None

    def update(self) -> None:
        """Run the optimizer."""
        self.optimizer.step()
        self.optimizer.zero_grad()
