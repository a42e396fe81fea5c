"""A device of `tests/mindspore/fake_device.c`, with a small model on it, slots for it, and what copies it."""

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
"""Bytes of the stable tensors: smaller and larger than a piece."""
TOTAL = sum(SIZES)
FACES = ("ascend", "cuda")


def built(folder: Path, *options: str) -> str:
    """Path of the library. Skips where there is no compiler."""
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
    """The device, as the tests see it."""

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
        """Carry out everything."""
        while (found := self.fake.fake_step()) > 0:
            pass
        assert found == 0, "every stream waits for another"

    def fail(self, call: int, *, lasting: bool = False, code: int = 700) -> None:
        """Let the call of this number fail, counted from now; `lasting`: all that come after it, too."""
        first = self._failing = self.fake.fake_calls() + call
        self.fake.fake_fail(first, 1 << 60 if lasting else first + 1, code)

    @property
    def failed(self) -> bool:
        """Whether that call has come."""
        return bool(self.fake.fake_calls() > self._failing)

    def place(self) -> int:
        """Context and device of the calling thread, as one number."""
        return int(self.fake.fake_place())

    def calls(self) -> list[str]:
        """Names of all functions that were called."""
        return self.fake.fake_notes().decode().split()


class Model:
    """Tensors on the device that a loop computes with, and a copier of them. Also the copier's `Computing`."""

    def __init__(
        self, library: str, seed: int, face: str, *, handle: bool = True, kernel: str = "6.1.0", **options: object
    ) -> None:
        """`handle`: the framework gives one of its stream; `options` are those of the copier."""
        self.device = FakeDevice(library, seed)
        chance = random.Random(seed)
        self.runtime = (
            AscendRuntime(0, library=library, kernel=kernel)
            if face == "ascend"
            else CudaRuntime(0, libraries=[library])
        )
        self.computing = self.runtime.create_stream()
        self.handle = handle
        self.tensors = [ctypes.create_string_buffer(chance.randbytes(size), size) for size in (*SIZES, 32)]
        room = [-(-size // 4096) * 4096 for size in (*SIZES, 32)]
        self.memory = mmap.mmap(-1, sum(room))
        start = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        self.places = [start + sum(room[:i]) for i in range(len(room))]
        self.slots = [(place, size) for place, size in zip(self.places, room, strict=True)]
        self.jobs = [(source, place) for source, place in zip(self.sources(), self.places, strict=True)]
        self.copier = StreamCopier(self.runtime, self, piece=PIECE, pause=lambda seconds: None, **options)  # type: ignore[arg-type]

    def sources(self) -> Iterator[Source]:
        """As an adapter describes them: all stable but the last."""
        for i, tensor in enumerate(self.tensors):
            size, kind = len(tensor), "stable" if i < len(SIZES) else "volatile"
            entry = TensorEntry(f"t{i}", "F32", (size // 4,), size, kind)  # type: ignore[arg-type]
            yield Source(entry, ctypes.addressof(tensor), tensor, 4, device=True)

    # ------------------------------------------------------------ Computing

    def stream(self) -> int:
        """See `Computing`."""
        return self.computing if self.handle else 0

    def synchronise(self) -> None:
        """See `Computing`."""
        self.device.drain()

    # ------------------------------------------------------------ a loop

    def state(self) -> list[bytes]:
        """What the tensors hold, once everything is computed."""
        self.device.drain()
        return [tensor.raw for tensor in self.tensors]

    def launch(self, *places: int) -> None:
        """Computing that changes these tensors."""
        for place in places:
            tensor = self.tensors[place]
            self.device.fake.fake_launch(self.computing, ctypes.addressof(tensor), len(tensor))

    def forward(self) -> None:
        """Computing that changes what is volatile."""
        self.launch(len(SIZES))

    def update(self) -> None:
        """Computing that changes everything else."""
        self.launch(*range(len(SIZES)))

    def window(self, ordinal: int, budget: int) -> None:
        """A gap after what was launched last."""
        self.device.fake.fake_watch(1)
        self.copier.anchor(ordinal, budget)
        self.device.fake.fake_watch(0)
        self.forward()  # what the other ranks were waited for with
        self.copier.passed(ordinal)

    def found(self) -> list[bytes]:
        """What the slots hold."""
        return [ctypes.string_at(place, len(tensor)) for place, tensor in zip(self.places, self.tensors, strict=True)]


@contextmanager
def used_rightly(model: Model) -> Iterator[Model]:
    """At the end all that was taken from the runtime is given back, and no call was one that a device refuses."""
    yield model
    model.device.fake.fake_stop(0)
    model.device.fake.fake_fail(-1, -1, 0)
    model.device.drain()
    model.copier.slots([])
    assert model.device.fake.fake_held() == 1, "the framework's own stream"
    assert model.device.fake.fake_misused() == 0
    assert model.device.fake.fake_last_error() == 0, "the framework would take it for its own"
