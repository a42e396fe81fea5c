"""The state of bitsandbytes' paged optimizers: managed device memory behind a CPU tensor.

Reading it from the host would migrate its pages, and is illegal while a kernel runs on systems such as WSL.
"""

from __future__ import annotations

from typing import Any

import torch

__all__ = ["allocate_paged", "device_alias", "is_paged"]


def is_paged(tensor: object) -> bool:
    """Return True for a result of `bitsandbytes.functional.get_paged`."""
    return getattr(tensor, "is_paged", False) is True and isinstance(tensor, torch.Tensor) and tensor.is_cpu


def device_alias(tensor: Any) -> torch.Tensor:
    """Return a device tensor for the memory of a paged tensor. It owns nothing, but bitsandbytes never frees that."""
    kind = "cuda" if torch.cuda.is_available() else "xpu"
    index = tensor.page_deviceid
    device = torch.device(kind, torch.get_device_module(kind).current_device() if index is None else index)
    host = tensor.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(host.data_ptr(), device, host.nbytes())
    alias = torch.empty(0, dtype=tensor.dtype, device=device)
    return alias.set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())


def allocate_paged(optimizer: Any, param: torch.Tensor, dtype: torch.dtype) -> torch.Tensor | None:
    """Return new state for `param` that is paged if the optimizer pages it, or None if it is not bitsandbytes'."""
    allocate = getattr(optimizer, "get_state_buffer", None)
    return None if allocate is None else allocate(param, dtype=dtype)
