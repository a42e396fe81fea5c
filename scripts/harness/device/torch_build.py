"""Compile the simulated PyTorch backend on demand, and cache it by the hash of its sources."""

from __future__ import annotations

from pathlib import Path

import torch

from scripts.harness.device.build import build_cached

__all__ = ["build_backend"]

HERE = Path(__file__).parent
TORCH = Path(torch.__file__).parent
SOURCES = ("torch_device.cpp", "torch_kernels.cpp")
HEADERS = ("torch_device.h", "csrc/simulator.h")
COMPILE = ("g++", "-c", "-fPIC", "-O1", "-std=c++20", "-Wall", "-isystem", str(TORCH / "include"))


def build_backend() -> Path:
    """Return the path of the backend library. Load the simulator with RTLD_GLOBAL before loading it.

    Raises:
        RuntimeError: The compiler failed.
    """
    common = [" ".join([torch.__version__, *COMPILE[:-1]]).encode(), *((HERE / name).read_bytes() for name in HEADERS)]
    objects = [
        str(build_cached(f"{name}.o", [*COMPILE, str(HERE / name)], (HERE / name).read_bytes(), *common))
        for name in SOURCES
    ]
    link = ["g++", "-shared", *objects, f"-L{TORCH / 'lib'}", "-lc10", "-ltorch_cpu", "-ldl"]
    return build_cached("libsimulated_torch.so", link, *(path.encode() for path in objects))
