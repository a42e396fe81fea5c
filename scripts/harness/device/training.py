"""A training loop on raw memory of the simulated device, without a framework.

Every step adds 1 to each byte of each tensor, so the correct contents of a checkpoint follow from its step alone.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from baft_client.device.copier import StreamCopier
from baft_client.session import Session
from baft_client.source import Outcome, Source
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.scheduling.events import EventKind
from scripts.harness.device.simulator import Simulator

__all__ = ["DEFAULT_TENSORS", "DeviceTrainer", "Tensor"]


class Tensor(NamedTuple):
    """A tensor of the training state. The forward pass changes volatile ones, and the update changes stable ones."""

    name: str
    nbytes: int
    kind: str = "stable"
    device: int | None = 0
    """None keeps it in host memory."""
    frozen: bool = False
    """Whether the update leaves it alone."""

    def contents(self, step: int) -> bytes:
        """Return the correct bytes after `step` steps."""
        initial = np.random.default_rng(zlib.crc32(self.name.encode())).integers(256, size=self.nbytes, dtype=np.uint8)
        return (initial + np.uint8(0 if self.frozen else step % 256)).tobytes()


DEFAULT_TENSORS = (
    Tensor("step", 4),
    Tensor("bias", 4096),
    Tensor("weight", 40_000),
    Tensor("mask", 3),
    Tensor("empty", 0),
    Tensor("moment", 12_288),
    Tensor("running_mean", 32, "volatile"),
)


class DeviceTrainer:
    """One rank. `run_step` calls `forward`, `fence`, `update` and `boundary`, which tests may also call one by one."""

    def __init__(
        self,
        sim: Simulator,
        session: Session,
        vendor: str,
        tensors: Sequence[Tensor] = DEFAULT_TENSORS,
        *,
        windows: int = 0,
        kernel_time: float = 0.0,
        gap_time: float = 0.0,
        expose_stream: bool = True,
    ) -> None:
        """Allocate the tensors and give the session a `StreamCopier`.

        Args:
            sim: The device.
            session: A session that has not resumed yet.
            vendor: The runtime to use, from `VENDORS`.
            tensors: The training state.
            windows: Number of receives per step. Each opens a copy window.
            kernel_time: Seconds of computation before each receive, and after the last.
            gap_time: Seconds that each receive takes.
            expose_stream: Whether the copier may use the compute stream.
        """
        self.sim, self.session = sim, session
        self.step = 0
        self.tensors: dict[str, Tensor] = {}
        self.sources: dict[str, Source] = {}
        self.devices = [sim.device(vendor, i, expose_stream=expose_stream) for i in range(sim.config.devices)]
        self.streams = [sim.default_stream(i) for i in range(sim.config.devices)]
        self._windows, self._kernel_time, self._gap_time = windows, kernel_time, gap_time
        self._updates = 0
        self._host_arrays: dict[str, npt.NDArray[np.uint8]] = {}
        for tensor in tensors:
            self.place(tensor)
        session.device = StreamCopier(lambda source: self.devices[self.tensors[source.entry.name].device or 0])
        session.updates = lambda: self._updates
        if windows:
            session.windows.register("pipeline")

    def place(self, tensor: Tensor) -> None:
        """Add a tensor or move it to new memory. Call this between `update` and `boundary`, or before training."""
        entry = TensorEntry(tensor.name, "U8", (tensor.nbytes,), tensor.nbytes, tensor.kind)
        if tensor.device is None:
            array = self._host_arrays[tensor.name] = np.empty(tensor.nbytes, np.uint8)
            source = Source(entry, array.ctypes.data, array)
        else:
            source = Source(entry, self.sim.malloc(tensor.nbytes, tensor.device), None, device=True)
        source.frozen = tensor.frozen
        self.tensors[tensor.name], self.sources[tensor.name] = tensor, source
        self._store(tensor, tensor.contents(self._updates))

    def _store(self, tensor: Tensor, data: bytes) -> None:
        if tensor.device is None:
            self._host_arrays[tensor.name][:] = np.frombuffer(data, np.uint8)
        else:
            self.sim.write(self.sources[tensor.name].address, data)

    def expected(self, step: int) -> dict[str, bytes]:
        """Return the correct contents of a checkpoint of `step`."""
        return {name: tensor.contents(step) for name, tensor in self.tensors.items()}

    def resume(self, *, takeover: bool = False) -> dict[str, bytes]:
        """Load the job's newest checkpoint, and return its tensors. The result is empty for a new job."""
        resumed = self.session.resume(takeover=takeover)
        image, self.step, self._updates = resumed.image, resumed.step, resumed.step
        loaded = {} if image is None else {name: image.array(name).tobytes() for name in self.tensors}
        for name, data in loaded.items():
            self._store(self.tensors[name], data)
        self.session.restored()
        return loaded

    def _increment(self, kind: str) -> None:
        for name, tensor in self.tensors.items():
            if tensor.kind != kind or tensor.frozen:
                continue
            if tensor.device is None:
                self._host_arrays[name] += 1
            else:
                memory = self.sources[name].address, tensor.nbytes
                self.sim.launch(self.streams[tensor.device], increment=memory, label=kind)

    def forward(self) -> None:
        """Launch the forward and backward passes."""
        self._increment("volatile")
        for _ in range(self._windows):
            self.sim.launch(self.streams[0], self._kernel_time, label="compute")
            with self.session.windows.waiting(EventKind.WAIT_RECV):
                self.sim.collective(self.streams[0], self._gap_time, label="receive")
        self.sim.launch(self.streams[0], self._kernel_time, label="compute")

    def fence(self) -> Outcome:
        """Run the staging barrier."""
        return self.session.fence(self._updates)

    def update(self) -> None:
        """Launch the optimizer update."""
        self._updates += 1
        self._increment("stable")

    def boundary(self, *, force: bool = False) -> Outcome:
        """End the step."""
        self.step = self._updates
        sources = list(self.sources.values())
        return self.session.boundary(self.step, self._updates, sources, {"step": self.step}, force=force)

    def run_step(self) -> Outcome:
        """Run one step and return the outcome of its boundary."""
        self.forward()
        self.fence()
        self.update()
        return self.boundary()
