"""Run DeepSpeed on a CPU with gloo, without compiling any of its ops.

Call `import_deepspeed()` at module level, before anything else imports DeepSpeed, and `init_distributed()` in `main()`.
Pass a torch optimizer, or set `"torch_adam": true` in the configured Adam's parameters.
"""

from __future__ import annotations

import gc
import os
from typing import Any

import torch
import torch.distributed as dist
from torch.utils import cpp_extension


def _refuse_to_compile(name: str, *args: Any, **kwargs: Any) -> None:
    raise AssertionError(f"tests must not compile the DeepSpeed op {name}")


def import_deepspeed() -> Any:
    """Import DeepSpeed for the CPU accelerator and return the module."""
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed
    import deepspeed.runtime.zero.muon.muon_optimizer  # initialize() imports it, which takes seconds in every rank
    from deepspeed.accelerator import get_accelerator

    # DeepSpeed compiles its shared-memory all-reduce at start-up if it considers the op compatible.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    cpp_extension.load = _refuse_to_compile
    # DeepSpeed requires hardware fp16, but torch emulates it on any CPU.
    get_accelerator().is_fp16_supported = lambda: True
    return deepspeed


def init_distributed() -> None:
    """Create the gloo process group. Without a launcher's variables, it has one rank and opens no port."""
    gc.freeze()  # DeepSpeed runs full collections, which are slow over the imported modules
    torch.set_num_threads(1)
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
    else:
        os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    import_deepspeed().init_distributed("gloo", auto_mpi_discovery=False, verbose=False)
