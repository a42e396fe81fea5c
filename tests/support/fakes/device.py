"""A small model, its slots and a copier on the fake device of `tests/mindspore/fake_device.c`."""

from __future__ import annotations

import ctypes
import mmap
import random
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from baft_client.source import Source
from baft_mindspore._ascend import AscendRuntime
from baft_mindspore._device import StreamCopier
from baft_mindspore._gpu import CudaRuntime
from baftd.checkpoint.serialization.shard import TensorEntry

PROGRAM = Path(__file__).parents[2] / "mindspore" / "fake_device.c"
PIECE = 4096
SIZES = (4, 4096, 40_000, 4, 12_288)
"""Sizes in bytes of the stable tensors, both smaller and larger than a piece."""
TOTAL = sum(SIZES)
BACKENDS = ("ascend", "cuda")


def build_library(folder: Path, *options: str) -> str:
    """Compile the fake runtime library and return its path. Skip the test if there is no compiler."""
    if shutil.which("gcc") is None:
        pytest.skip("no gcc")
    path = folder / "libfake.so"
    command = ["gcc", "-shared", "-fPIC", "-O1", "-std=gnu11", "-Wall", "-Wextra", "-Werror", "-fvisibility=hidden"]
    done = subprocess.run(
        [*command, *options, "-o", str(path), str(PROGRAM)], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return str(path)


class FakeDevice:
    """The test's control interface to the fake device."""

    def __init__(self, library: str, seed: int) -> None:
        self.library = library
        self.fake = ctypes.CDLL(library)
        self.fake.fake_notes.restype = ctypes.c_char_p
        self.fake.fake_launch.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]
        self.fake.fake_fail.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_int]
        self.fake.fake_reset.argtypes = [ctypes.c_uint64]
        self.fake.fake_reset(seed)
        self._failing = 0

    def drain(self) -> None:
        """Run all enqueued operations."""
        while (found := self.fake.fake_step()) > 0:
            pass
        assert found == 0, "the streams are deadlocked"

    def fail(self, call: int, *, lasting: bool = False, code: int = 700) -> None:
        """Make the runtime call with this index, counted from now, fail. If `lasting`, all later calls fail too."""
        first = self._failing = self.fake.fake_calls() + call
        self.fake.fake_fail(first, 1 << 60 if lasting else first + 1, code)

    @property
    def failed(self) -> bool:
        """Return True if the call selected by `fail` has been made."""
        return bool(self.fake.fake_calls() > self._failing)

    def current_context(self) -> int:
        """Return the calling thread's context and device as one number."""
        return int(self.fake.fake_place())

    def calls(self) -> list[str]:
        """Return the names of all runtime functions that were called."""
        return self.fake.fake_notes().decode().split()


class Model:
    """Device tensors for a simulated training loop, and their copier. Also acts as the copier's `ComputeStream`."""

    def __init__(
        self, library: str, seed: int, backend: str, *, handle: bool = True, kernel: str = "6.1.0", **options: object
    ) -> None:
        """Create the tensors. `handle` tells whether the framework exposes its stream; `options` go to the copier."""
        self.device = FakeDevice(library, seed)
        rng = random.Random(seed)
        self.runtime = (
            AscendRuntime(0, library=library, kernel=kernel)
            if backend == "ascend"
            else CudaRuntime(0, libraries=[library])
        )
        self.computing = self.runtime.create_stream()
        self.handle = handle
        self.tensors = [ctypes.create_string_buffer(rng.randbytes(size), size) for size in (*SIZES, 32)]
        sizes = [-(-size // 4096) * 4096 for size in (*SIZES, 32)]
        self.memory = mmap.mmap(-1, sum(sizes))
        start = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        self.addresses = [start + sum(sizes[:i]) for i in range(len(sizes))]
        self.slots = [(address, size) for address, size in zip(self.addresses, sizes, strict=True)]
        self.jobs = [(source, address) for source, address in zip(self.sources(), self.addresses, strict=True)]
        self.copier = StreamCopier(self.runtime, self, piece=PIECE, pause=lambda seconds: None, **options)  # type: ignore[arg-type]

    def sources(self) -> Iterator[Source]:
        """Yield the sources as an adapter would. All but the last are stable."""
        for i, tensor in enumerate(self.tensors):
            size, kind = len(tensor), "stable" if i < len(SIZES) else "volatile"
            entry = TensorEntry(f"t{i}", "F32", (size // 4,), size, kind)  # type: ignore[arg-type]
            yield Source(entry, ctypes.addressof(tensor), tensor, 4, device=True)

    # ------------------------------------------------------------ ComputeStream

    def stream(self) -> int:
        """See `Computing`."""
        return self.computing if self.handle else 0

    def synchronize(self) -> None:
        """See `Computing`."""
        self.device.drain()

    # ------------------------------------------------------------ training loop

    def state(self) -> list[bytes]:
        """Finish all computation and return the tensors' contents."""
        self.device.drain()
        return [tensor.raw for tensor in self.tensors]

    def launch(self, *indices: int) -> None:
        """Launch kernels that modify the tensors with these indices."""
        for index in indices:
            tensor = self.tensors[index]
            self.device.fake.fake_launch(self.computing, ctypes.addressof(tensor), len(tensor))

    def forward(self) -> None:
        """Launch a kernel that modifies the volatile tensor."""
        self.launch(len(SIZES))

    def update(self) -> None:
        """Launch kernels that modify the stable tensors."""
        self.launch(*range(len(SIZES)))

    def window(self, ordinal: int, budget: int) -> None:
        """Simulate a gap after the last launched kernel."""
        self.device.fake.fake_watch(1)
        self.copier.anchor(ordinal, budget)
        self.device.fake.fake_watch(0)
        self.forward()  # stands for the operation that waits for other ranks
        self.copier.passed(ordinal)

    def slot_contents(self) -> list[bytes]:
        """Return the slots' contents."""
        return [
            ctypes.string_at(place, len(tensor)) for place, tensor in zip(self.addresses, self.tensors, strict=True)
        ]


@contextmanager
def check_runtime_usage(model: Model) -> Iterator[Model]:
    """Check on exit that all runtime resources were released and that no call was invalid."""
    yield model
    model.device.fake.fake_stop(0)
    model.device.fake.fake_fail(-1, -1, 0)
    model.device.drain()
    model.copier.slots([])
    assert model.device.fake.fake_held() == 1, "only the framework's own stream may remain"
    assert model.device.fake.fake_misused() == 0
    assert model.device.fake.fake_last_error() == 0, "the framework would attribute a leftover error to its own kernels"
