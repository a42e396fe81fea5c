"""A ROCm build of torch gets the HIP runtime, with the function names that torch's own hipify gives."""

from __future__ import annotations

import ctypes
from types import SimpleNamespace

import pytest
import torch
from torch.utils.hipify.cuda_to_hip_mappings import CUDA_IDENTIFIER_MAP

from baft_client.device.cuda import FUNCTIONS
from baft_torch._device.cuda import TorchCudaRuntime
from baftd.errors import Degraded
from scripts.harness.device.simulator import Simulator


def test_memory_is_pinned_through_hip(monkeypatch: pytest.MonkeyPatch) -> None:
    with Simulator() as sim:
        library, hip = ctypes.CDLL(sim.path), SimpleNamespace()
        for name in (*FUNCTIONS, "cudaGetErrorString"):
            mapped = CUDA_IDENTIFIER_MAP[name]  # older releases have a tuple
            setattr(hip, mapped if isinstance(mapped, str) else mapped[0], getattr(library, name))
        monkeypatch.setattr(torch.version, "hip", "6.4.1")
        monkeypatch.setattr(ctypes, "CDLL", lambda name: hip if name == "libamdhip64.so.6" else SimpleNamespace())
        runtime = TorchCudaRuntime(torch.device("cuda", 0))
        address = runtime.allocate_host(3000)
        assert sim.is_pinned(address, 3000)
        runtime.free_host(address)
        sim.configure(refuse_host_alloc=True)
        with pytest.raises(Degraded, match="failed in hipHostMalloc"):
            runtime.allocate_host(3000)
        sim.assert_clean()
