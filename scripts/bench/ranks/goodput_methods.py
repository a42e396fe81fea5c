"""The checkpoint methods of the goodput benchmark, each with a save and a resume.

The other methods get the benefit of every doubt. Their files stay in the page cache and are never synced, and DLRover
never writes to storage. They install no signal handlers, as none of them does by default.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from goodput_jobs import Job

__all__ = ["METHODS", "Method"]

TIMEOUT = 300.0


class Method:
    """Takes no checkpoints. Subclasses save every `interval` steps."""

    IMPORTS: tuple[str, ...] = ()
    """The modules that only this method needs, so that no other method's start-up pays for them."""

    def __init__(self, job: Job, directory: Path, interval: int) -> None:
        self._job, self._directory, self._interval = job, directory, interval
        self.saves = 0
        self.stall_seconds = 0.0
        """Total time for which saving has blocked the training thread."""

    def resume(self) -> int:
        """Load the newest checkpoint that all ranks have, and return its step."""
        return 0

    def end_step(self, step: int) -> None:
        """Save the state after `step` steps, if that is due."""
        if self._interval and step % self._interval == 0:
            began = time.monotonic()
            self._save(step)
            self.saves += 1
            self.stall_seconds += time.monotonic() - began

    def _save(self, step: int) -> None:
        raise NotImplementedError

    def is_busy(self) -> bool:
        """Return whether an earlier save is still working in the background."""
        return False

    def paused(self) -> contextlib.AbstractContextManager[object]:
        """Return the context in which the script waits between two steps."""
        return contextlib.nullcontext()

    def close(self) -> None:
        """Do what the method does when the script ends, normally or with an exception."""


class _Baftd(Method):
    """Lets the daemon choose the interval."""

    IMPORTS = ("baft_torch",)

    def __init__(self, job: Job, directory: Path, interval: int) -> None:
        import baft_torch

        super().__init__(job, directory, interval)
        self._ckpt = baft_torch.attach(job.model, job.optimizer, job="goodput", schedule=job.schedule)
        self._held = 0.0

    def resume(self) -> int:
        return self._ckpt.resume()

    def end_step(self, step: int) -> None:
        # Take the barrier's stall from the counter, and time the call, whose cost the counter may omit.
        counters, began = self._ckpt.counters, time.monotonic()
        self.stall_seconds += counters.held_seconds - self._held
        self._ckpt.step()
        self.stall_seconds += time.monotonic() - began
        self.saves, self._held = counters.began, counters.held_seconds

    def paused(self) -> contextlib.AbstractContextManager[object]:
        return self._ckpt.paused()

    def close(self) -> None:
        self._ckpt.close()


class _Floor(Method):
    """Saves nothing, and makes only the reads that a standby snapshot needs."""

    IMPORTS = ("step_floor",)
    _floor: Any = None

    def end_step(self, step: int) -> None:
        from step_floor import StepFloor

        self._floor = self._floor or StepFloor(self._job.model, self._job.optimizer)
        began = time.monotonic()
        self._floor.boundary()
        self.stall_seconds += time.monotonic() - began


class _FileMethod(Method):
    """Keeps each rank's newest checkpoints in directories of their own."""

    MARKER = ".metadata"
    """The file that a save writes last."""

    def __init__(self, job: Job, directory: Path, interval: int) -> None:
        super().__init__(job, directory / f"rank{dist.get_rank()}", interval)
        self._cleaner = threading.Thread()

    def _steps(self) -> list[int]:
        return sorted(int(path.parent.name) for path in self._directory.glob(f"*/{self.MARKER}"))

    def resume(self) -> int:
        steps: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(steps, self._steps())
        step = max(set.intersection(*map(set, steps)), default=0)
        if step:
            self._job.allocate_optimizer_state()
            self._load(self._directory / str(step))
        return step

    def _save(self, step: int) -> None:
        self._write(self._directory / str(step))
        if not self._cleaner.is_alive():
            old = [self._directory / str(older) for older in self._steps() if older < step][:-1]
            self._cleaner = threading.Thread(target=lambda: [shutil.rmtree(path) for path in old])
            self._cleaner.start()

    def _write(self, path: Path) -> None:
        raise NotImplementedError

    def _load(self, path: Path) -> None:
        raise NotImplementedError


class _TorchSave(_FileMethod):
    MARKER = "state.pt"

    def _write(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)
        torch.save(self._job.state(), path / "partial")
        (path / "partial").rename(path / self.MARKER)

    def _load(self, path: Path) -> None:
        saved = torch.load(path / self.MARKER, mmap=True)
        for name, tensor in self._job.state().items():
            tensor.copy_(saved[name])


class _AsyncSave(_FileMethod):
    """Calls DCP's `async_save` with a reused stager."""

    IMPORTS = ("torch.distributed.checkpoint",)

    def __init__(self, job: Job, directory: Path, interval: int) -> None:
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

        super().__init__(job, directory, interval)
        self._dcp = dcp
        options = StagingOptions(use_pinned_memory=False, use_shared_memory=False, use_non_blocking_copy=False)
        self._stager = DefaultStager(options)
        self._response: Any = None
        job.optimizer.register_step_pre_hook(self._wait_for_staging)

    def _wait_for_staging(self, *_: object) -> None:
        if self._response is not None:
            began = time.monotonic()
            self._response.staging_completion.result(TIMEOUT)
            self.stall_seconds += time.monotonic() - began

    def _write(self, path: Path) -> None:
        self.close()
        writer = self._dcp.FileSystemWriter(path, sync_files=False)
        self._response = self._dcp.async_save(
            self._job.state(), storage_writer=writer, async_stager=self._stager, no_dist=True
        )

    def _load(self, path: Path) -> None:
        self._dcp.load(self._job.state(), checkpoint_id=path, no_dist=True)

    def is_busy(self) -> bool:
        return self._response is not None and not self._response.upload_completion.done()

    def close(self) -> None:
        if self._response is not None:
            self._response.upload_completion.result(TIMEOUT)


class _Dlrover(Method):
    """Saves to the shared memory of DLRover's agent, which outlives the ranks."""

    IMPORTS = ("dlrover.trainer.torch.flash_checkpoint.full_ckpt_engine",)

    def __init__(self, job: Job, directory: Path, interval: int) -> None:
        from dlrover.python.common.storage import PosixDiskStorage
        from dlrover.trainer.torch.flash_checkpoint.full_ckpt_engine import FullCheckpointEngine

        super().__init__(job, directory, interval)
        # DLRover's launcher sets these to what its agent has. torchrun overwrites them.
        os.environ.update(TORCHELASTIC_RUN_ID=os.environ["BENCH_DLROVER_RUN"], ROLE_NAME="dlrover-trainer")
        world = dist.get_world_size()
        self._engine = FullCheckpointEngine(str(directory), PosixDiskStorage(), world, world)

    def resume(self) -> int:
        saved = self._engine.load()
        if not saved:
            return 0
        self._job.allocate_optimizer_state()
        for name, tensor in self._job.state().items():
            tensor.copy_(saved[name])
        return int(saved["steps"])

    def _save(self, step: int) -> None:
        state = {"state": {**self._job.state(), "steps": step}}
        if not self._engine.save_to_memory(step, state, {"state": str(self._directory / str(step))}):
            raise RuntimeError(f"DLRover did not save step {step}")


METHODS: dict[str, type[Method]] = {
    "none": Method, "floor": _Floor, "baftd": _Baftd, "torch_save": _TorchSave, "dcp": _AsyncSave, "dlrover": _Dlrover,
}  # fmt: skip
