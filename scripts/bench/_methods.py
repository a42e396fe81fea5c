"""Checkpointing methods that the overhead benchmark compares baftd with."""

from __future__ import annotations

import ctypes
import importlib.util
import mmap
import os
import shutil
import tempfile
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
import torch.distributed as dist

from baft_client.engine.base import Segment
from baft_client.engine.factory import load_engine

__all__ = ["Method", "common_to_all_ranks", "make_methods"]

State = Mapping[str, torch.Tensor]


class Method(Protocol):
    """A way to checkpoint one rank's state during a training step."""

    def begin(self, step: int) -> None:
        """Start a checkpoint after the optimizer update of `step`."""

    def fence(self) -> None:
        """Block until the state may change; called before the next update."""

    def settle(self) -> None:
        """Wait for background work, outside the timed region, so that it is not charged to another method."""

    def close(self) -> None:
        """Release resources."""


class _NoCheckpoint:
    """The control, which saves nothing."""

    def begin(self, step: int) -> None:
        """Do nothing."""

    def fence(self) -> None:
        """Do nothing."""

    def settle(self) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Do nothing."""


class _Clone(_NoCheckpoint):
    """Clones all tensors on the training thread."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._clones: list[torch.Tensor] = []

    def begin(self, step: int) -> None:
        self._clones = [tensor.clone() for tensor in self._state.values()]

    def settle(self) -> None:
        self._clones = []


class _SharedBuffer:
    """Prefaulted shared memory, large enough for the whole state."""

    def __init__(self, state: State) -> None:
        total = sum((t.nbytes + 63) // 64 * 64 for t in state.values())
        fd, name = tempfile.mkstemp(prefix="baftd-bench-", dir="/dev/shm")
        os.unlink(name)
        os.posix_fallocate(fd, 0, total)
        self.map = mmap.mmap(fd, total)
        os.close(fd)
        self.bytes = np.frombuffer(self.map, dtype=np.uint8)
        self.bytes[:: mmap.PAGESIZE] = 0
        self.offsets = []
        at = 0
        for tensor in state.values():
            self.offsets.append(at)
            at += (tensor.nbytes + 63) // 64 * 64


class _Copy(_NoCheckpoint):
    """Copies into prefaulted shared memory on the training thread."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._memory = _SharedBuffer(state)
        self._views = [
            torch.from_numpy(self._memory.bytes[at : at + t.nbytes]).view(t.dtype)
            for at, t in zip(self._memory.offsets, state.values(), strict=True)
        ]

    def begin(self, step: int) -> None:
        for view, tensor in zip(self._views, self._state.values(), strict=True):
            view.copy_(tensor)


class _Ungated(_NoCheckpoint):
    """Copies with baftd's engine in the background, at any time between updates rather than only in bubbles."""

    def __init__(self, state: State) -> None:
        self._memory = _SharedBuffer(state)
        self._engine = load_engine(None, prefer="native")
        self._table = self._engine.prepare(
            [
                Segment(t.data_ptr(), at, t.nbytes, t.element_size())
                for at, t in zip(self._memory.offsets, state.values(), strict=True)
            ]
        )

    def begin(self, step: int) -> None:
        self._engine.start(self._memory.bytes.ctypes.data, self._memory.bytes.nbytes, self._table)
        self._engine.open()

    def fence(self) -> None:
        if not self._engine.flush(60.0):
            raise RuntimeError("the ungated copy timed out after 60 s")

    def settle(self) -> None:
        self._engine.cancel()

    def close(self) -> None:
        self._engine.stop()


class _Memmove(_NoCheckpoint):
    """Copies in a background thread of idle priority, without baftd. This is the cost of moving the bytes."""

    def __init__(self, state: State) -> None:
        self._memory = _SharedBuffer(state)
        start = self._memory.bytes.ctypes.data
        places = zip(self._memory.offsets, state.values(), strict=True)
        self._copies = [(start + at, t.data_ptr(), t.nbytes) for at, t in places]
        self._pool = ThreadPoolExecutor(
            1, initializer=os.sched_setscheduler, initargs=(0, os.SCHED_IDLE, os.sched_param(0))
        )
        self._copying: Future[None] | None = None

    def _copy(self) -> None:
        for target, source, nbytes in self._copies:
            ctypes.memmove(target, source, nbytes)

    def begin(self, step: int) -> None:
        self._copying = self._pool.submit(self._copy)

    def fence(self) -> None:
        assert self._copying is not None
        self._copying.result(60)

    def close(self) -> None:
        self._pool.shutdown()


class _TorchSave(_NoCheckpoint):
    """Calls torch.save, which writes to the page cache."""

    def __init__(self, state: State, directory: Path) -> None:
        self._state, self._path = dict(state), directory / "state.pt"

    def begin(self, step: int) -> None:
        torch.save(self._state, self._path)

    def settle(self) -> None:
        self._path.unlink(missing_ok=True)


class _AsyncSave(_NoCheckpoint):
    """Calls DCP async_save on this rank's state (no_dist), with the default settings or with a stager."""

    def __init__(self, state: State, directory: Path, mode: str) -> None:
        from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
        from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType, async_save

        self._state, self._path = dict(state), directory / mode
        self._options: dict[str, Any] = {"no_dist": True}
        plain = {"use_pinned_memory": False, "use_shared_memory": False, "use_non_blocking_copy": False}
        if mode == "thread":
            self._options["async_stager"] = DefaultStager(StagingOptions(use_async_staging=True, **plain))
        elif mode == "process":
            self._options["async_checkpointer_type"] = AsyncCheckpointerType.PROCESS
            shared = {**plain, "use_shared_memory": True}
            self._options["async_stager"] = DefaultStager(StagingOptions(use_async_staging=False, **shared))
        self._save: Any = async_save
        self._response: Any = None

    def begin(self, step: int) -> None:
        self._response = self._save(self._state, checkpoint_id=self._path, **self._options)

    def fence(self) -> None:
        if hasattr(self._response, "staging_completion"):
            self._response.staging_completion.result(60)

    def settle(self) -> None:
        if self._response is not None:
            (
                self._response.upload_completion if hasattr(self._response, "upload_completion") else self._response
            ).result(120)
        self._response = None
        shutil.rmtree(self._path, ignore_errors=True)


class _Dlrover(_NoCheckpoint):
    """Saves each rank to shared memory with DLRover Flash Checkpoint, on the training thread. Nothing is persisted."""

    def __init__(self, state: State, directory: Path) -> None:
        from dlrover.python.common.storage import PosixDiskStorage
        from dlrover.trainer.torch.flash_checkpoint.engine import CheckpointConfig
        from dlrover.trainer.torch.flash_checkpoint.full_ckpt_engine import FullCheckpointEngine

        class Engine(FullCheckpointEngine):  # type: ignore[misc]
            """Saves on every rank. The base class assumes replicated state and saves on one rank only."""

            def get_saving_ranks(self) -> None:
                """Return None, which selects all ranks."""

            def get_local_shard_num(self) -> int:
                """Return one shard per rank."""
                return dist.get_world_size()

            def get_global_shard_num(self) -> int:
                """Return one shard per rank."""
                return dist.get_world_size()

        self._state, self._path, self._config = dict(state), directory / "dlrover", CheckpointConfig
        self._engine: Any = Engine(checkpoint_dir=str(self._path), storage=PosixDiskStorage())

    def begin(self, step: int) -> None:
        config = self._config(step=step + 1, paths={"state": str(self._path / str(step))})
        if not self._engine.save_state_dict_to_memory({"state": self._state}, config):
            raise RuntimeError("dlrover did not save")


def make_methods(names: list[str], state: State, directory: Path) -> tuple[dict[str, Method], dict[str, str]]:
    """Return the available methods by name, always including "none", and why each other one is unavailable."""
    methods: dict[str, Method] = {"none": _NoCheckpoint()}
    absent: dict[str, str] = {}
    factories: dict[str, Any] = {
        "clone": lambda: _Clone(state),
        "copy": lambda: _Copy(state),
        "ungated": lambda: _Ungated(state),
        "memmove": lambda: _Memmove(state),
        "torch_save": lambda: _TorchSave(state, directory),
        "dcp_default": lambda: _AsyncSave(state, directory, "default"),
        "dcp_thread": lambda: _AsyncSave(state, directory, "thread"),
        "dcp_process": lambda: _AsyncSave(state, directory, "process"),
        "dlrover": lambda: _Dlrover(state, directory),
    }
    for name in names:
        if name == "dlrover" and importlib.util.find_spec("dlrover") is None:
            absent[name] = "not installed (pip install dlrover==0.6.1 grpcio tornado psutil)"
            continue
        try:
            methods[name] = factories[name]()
        except Exception as error:  # noqa: BLE001  # report a method that fails to start as unavailable
            absent[name] = f"{type(error).__name__}: {error}"
    return methods, absent


def common_to_all_ranks(names: set[str]) -> set[str]:
    """Return the names that every rank has, since all ranks must use the same method in a step."""
    gathered: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(gathered, sorted(names))
    return set.intersection(*map(set, gathered))
