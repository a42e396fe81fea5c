"""Summarize the state of the PyTorch trainers in a few numbers per tensor, and provide their model and data."""

import math

import torch
from torch import nn

SAMPLES = (torch.arange(96.0).reshape(32, 3) * 7 % 23 - 11) / 8
"""Exactly representable, because auto-attach identifies a training by a digest of its data."""


class Network(nn.Module):
    """Has a buffer, a frozen parameter and dropout. Returns the loss."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(3, 5), nn.Linear(5, 1)
        self.second.bias.requires_grad_(False)
        self.register_buffer("calls", torch.zeros(1))

    def forward(self, inputs):
        self.calls += 1
        keep = torch.rand(inputs.shape) > 0.2  # nn.Dropout draws different masks with and without MKL
        return (self.second(self.first(inputs * keep).tanh()).float() - 1).square().mean()


def summarize(tensors, prefix=""):
    """Return a plain and a position-weighted mean of each tensor. Equal tensors give equal values on any CPU."""
    summary = {}
    for name, tensor in tensors.items():
        if isinstance(tensor, torch.Tensor):
            values = getattr(tensor, "to_local", tensor.detach)().flatten().tolist()
            count = max(1, len(values))
            weighted = math.fsum(abs(value) * position for position, value in enumerate(values, 1))
            summary[f"{prefix}{name}"] = [math.fsum(values) / count, weighted / count**2]
    return summary


def summarize_optimizer(optimizer, prefix="optimizer."):
    """Summarize the optimizer's parameters, which may be master copies, their state and the learning rates."""
    summary = {f"{prefix}lr": [group["lr"] for group in optimizer.param_groups]}
    for index, parameter in enumerate(each for group in optimizer.param_groups for each in group["params"]):
        summary |= summarize({"parameter": parameter, **optimizer.state.get(parameter, {})}, f"{prefix}{index}.")
    return summary
