"""Test-only shim that runs Megatron-Core on a CPU by redirecting `torch.cuda` calls and "cuda" devices.

Import it before Megatron. It replaces no Megatron code. The CPU generator stands in for the CUDA generator, so that
dropout depends on Megatron's RNG tracker as it does on a GPU.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import torch

CPU = torch.device("cpu")
_tensor_type = torch.Tensor.type


def _on_cpu(factory: Callable[..., Any]) -> Callable[..., Any]:
    def create(*args: Any, **kwargs: Any) -> Any:
        if str(kwargs.get("device")).startswith("cuda"):
            kwargs["device"] = CPU
        return factory(*args, **kwargs)

    return create


def _cuda_type(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    result = _tensor_type(tensor, *args, **kwargs)
    return result.replace("torch.", "torch.cuda.") if isinstance(result, str) else result


def _replace(owner: Any, **attributes: Any) -> None:
    for name, value in attributes.items():
        setattr(owner, name, value)


def _get_rng_state(device: Any = None) -> torch.Tensor:
    return torch.get_rng_state()


_replace(torch, **{name: _on_cpu(getattr(torch, name)) for name in ("tensor", "zeros", "ones", "empty", "arange")})
# Megatron compiles its fused activations, which is slow and needs a C++ compiler.
_replace(torch, compile=lambda function=None, **_: function or (lambda inner: inner))
_replace(torch.Tensor, cuda=lambda tensor, *_, **__: tensor, type=_cuda_type)
_replace(torch.cuda.random, get_rng_state=_get_rng_state)
_replace(
    torch.cuda,
    current_device=lambda: CPU,
    current_stream=torch.cpu.current_stream,
    is_current_stream_capturing=lambda: False,
    synchronize=lambda *_: None,
    get_rng_state=_get_rng_state,
    manual_seed=torch.default_generator.manual_seed,
    default_generators={CPU: torch.default_generator},
    _lazy_call=lambda function, **_: function(),
)
# The tracker warns whenever the CPU generator advances inside fork().
logging.getLogger("megatron.core.tensor_parallel.random").setLevel(logging.ERROR)
