"""The trainer of snapshot.py: runs steps on NumPy arrays and alternates between checkpoint methods.

`_training.py` starts it with a JSON spec as its argument. It writes JSON lines to stdout and continues whenever it
reads a line from stdin.
"""

from __future__ import annotations

import importlib.util
import json
import mmap
import os
import shutil
import sys
import time
from collections.abc import Callable
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from _pattern import pattern
from _report import interleave, timed

from baft_client.arrays import ArrayCheckpointer, attach_arrays
from baft_client.engine.base import Segment
from baft_client.engine.factory import load_engine
from baftd.errors import UsageError

BLOCK = 16 << 20
Arrays = dict[str, npt.NDArray[np.float32]]


_parent = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)  # redirect library output to stderr


def emit(**fields: object) -> None:
    """Send one JSON line to the parent."""
    _parent.write(json.dumps(fields) + "\n")
    _parent.flush()


def wait_for_parent() -> None:
    """Wait until the parent writes a line or exits."""
    sys.stdin.readline()


def make_arrays(nbytes: int) -> Arrays:
    """Return `nbytes` in 300 tensors of mixed sizes, like a model and its optimizer state."""
    weights = [1.0 + 30.0 * (i % 10 == 0) for i in range(300)]
    elements = [max(16, int(nbytes / 4 * weight / sum(weights))) for weight in weights]
    finite = np.uint32(0xBFFFFFFF)  # clears the exponent's top bit
    return {f"t{i:03d}": (pattern(4 * n).view(np.uint32) & finite).view(np.float32) for i, n in enumerate(elements)}


class Work:
    """Keeps one core busy for a given time, standing in for forward and backward."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._a = np.random.default_rng(0).random((256, 256), dtype=np.float32)

    def __call__(self) -> None:
        until = time.perf_counter() + self._seconds
        while time.perf_counter() < until:
            np.matmul(self._a, self._a)


def update_arrays(arrays: Arrays) -> None:
    """Simulate an optimizer update by changing a few elements of every tensor."""
    for array in arrays.values():
        array.view(np.uint32)[::4096] += 1


# ------------------------------------------------------------------------------------ stall of each method


def baftd_step(ckpt: ArrayCheckpointer, work: Callable[[], None]) -> Callable[[], float]:
    """Return a function that runs step(), the work and fence(), and returns the stall in seconds."""

    def run() -> float:
        outcomes = []
        stall = timed(lambda: outcomes.append(ckpt.step()))
        work()
        stall += timed(lambda: outcomes.append(ckpt.fence()))
        kinds = [str(outcome.kind.value) for outcome in outcomes]
        if kinds != ["began", "sealed"] or not ckpt.session.settle(60.0):
            raise RuntimeError(f"expected a snapshot to begin and seal, got {outcomes}")
        return stall

    return run


def floor_step(arrays: Arrays, work: Callable[[], None]) -> Callable[[], float]:
    """Return a step function that only samples the arrays, as the mutation check must before and after the copy."""
    engine = load_engine(None)
    offsets = accumulate((each.nbytes for each in arrays.values()), initial=0)
    table = engine.prepare([Segment(a.ctypes.data, next(offsets), a.nbytes, a.itemsize) for a in arrays.values()])

    def run() -> float:
        stall = timed(lambda: engine.canary(table))
        work()
        return stall + timed(lambda: engine.canary(table))

    return run


def memcpy_step(arrays: Arrays, work: Callable[[], None]) -> Callable[[], float]:
    """Return a step function that copies all arrays into warm buffers on the training thread."""
    copies = {name: array.copy() for name, array in arrays.items()}

    def copy() -> None:
        for name, array in arrays.items():
            np.copyto(copies[name], array)

    def run() -> float:
        stall = timed(copy)
        work()
        return stall

    return run


def torch_steps(arrays: Arrays, work: Callable[[], None], directory: Path) -> dict[str, Callable[[], float]]:
    """Return step functions for torch.save and for DCP async_save with a reused stager, inline and in the
    background.
    """
    import torch
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
    from torch.distributed.checkpoint.state_dict_saver import async_save as dcp_async_save

    torch.set_num_threads(1)
    state = {name: torch.from_numpy(array) for name, array in arrays.items()}
    target = directory / "peer"

    def reset_target() -> None:
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir()

    def save() -> float:
        reset_target()
        stall = timed(lambda: torch.save(state, target / "state.pt"))
        work()
        return stall

    def async_save(stager: DefaultStager) -> float:
        reset_target()
        start = time.perf_counter()
        response: Any = dcp_async_save(state, checkpoint_id=target, async_stager=stager, no_dist=True)
        stall = time.perf_counter() - start
        work()
        if hasattr(response, "staging_completion"):
            stall += timed(response.staging_completion.result)
            response.upload_completion.result()
        else:
            response.result()
        return stall

    options = {"use_pinned_memory": False, "use_shared_memory": False, "use_non_blocking_copy": False}
    inline = DefaultStager(StagingOptions(use_async_staging=False, **options))
    background = DefaultStager(StagingOptions(use_async_staging=True, **options))
    return {
        "torch_save": save,
        "dcp_async_save": lambda: async_save(inline),
        "dcp_async_save_background": lambda: async_save(background),
    }


def dlrover_step(arrays: Arrays, work: Callable[[], None], directory: Path) -> Callable[[], float]:
    """Return a step function for DLRover Flash Checkpoint, which saves to its own shared memory."""
    import torch
    import torch.distributed as dist
    from dlrover.trainer.torch.flash_checkpoint.checkpointer import StorageType
    from dlrover.trainer.torch.flash_checkpoint.ddp import DdpCheckpointer

    dist.init_process_group("gloo", init_method=f"file://{directory}/rendezvous", rank=0, world_size=1)
    state = {name: torch.from_numpy(array) for name, array in arrays.items()}
    checkpointer = DdpCheckpointer(str(directory / "dlrover"))
    step = 0

    def run() -> float:
        nonlocal step
        step += 1
        stall = timed(lambda: checkpointer.save_checkpoint(step, {"state": state}, storage_type=StorageType.MEMORY))
        work()
        return stall

    return run


def measure_stalls(ckpt: ArrayCheckpointer, arrays: Arrays, spec: dict[str, Any]) -> None:
    """Measure the stall of each method. Emit one line with the series and one per unavailable method."""
    work = Work(spec["work"])
    scratch = Path(spec["scratch"])
    for _ in range(6):  # use every slot, since the daemon prefaults them during the first steps
        baftd_step(ckpt, Work(spec["work"] / 4))()
        update_arrays(arrays)
    methods: dict[str, Callable[[], float]] = {"baftd": baftd_step(ckpt, work), "memcpy": memcpy_step(arrays, work)}
    methods["floor"] = floor_step(arrays, work)
    if importlib.util.find_spec("torch") is None:
        emit(absent="torch.save and DCP async_save: torch is not installed")
    else:
        methods.update(torch_steps(arrays, work, scratch))
        if importlib.util.find_spec("dlrover") is None:
            emit(absent="dlrover: not installed (pip install dlrover==0.6.1 grpcio tornado psutil)")
        else:
            try:
                methods["dlrover"] = dlrover_step(arrays, work, scratch)
            except Exception as error:  # noqa: BLE001  # report a method that fails to start as unavailable
                emit(absent=f"dlrover: {type(error).__name__}: {error}")

    def with_update(method: Callable[[], float]) -> Callable[[], float]:
        def run() -> float:
            seconds = method()
            update_arrays(arrays)
            return seconds

        return run

    emit(stalls=interleave({name: with_update(method) for name, method in methods.items()}, spec["rounds"]))


# ------------------------------------------------------------------------------------ durable


def measure_durable(ckpt: ArrayCheckpointer, arrays: Arrays, spec: dict[str, Any]) -> None:
    """Time the daemon's durable write of a committed step against a plain O_DIRECT write of the same size."""
    directory = Path(spec["durable"])
    nbytes = sum(array.nbytes for array in arrays.values()) // BLOCK * BLOCK or BLOCK
    buffer = mmap.mmap(-1, BLOCK)
    buffer.write(pattern(BLOCK).tobytes())
    direct = os.O_DIRECT
    try:
        os.close(os.open(directory / "probe", os.O_WRONLY | os.O_CREAT | os.O_DIRECT, 0o600))
    except OSError:
        direct = 0
        emit(absent=f"O_DIRECT: not supported by the file system of {directory}; the baseline write is buffered")

    def plain() -> float:
        path = directory / "plain"

        def write() -> None:
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | direct, 0o600)
            try:
                os.posix_fallocate(fd, 0, nbytes)
                for at in range(0, nbytes, BLOCK):
                    os.pwrite(fd, buffer, at)
                os.fsync(fd)
            finally:
                os.close(fd)

        seconds = timed(write)
        path.unlink()
        return seconds / nbytes

    def saved() -> float:
        update_arrays(arrays)
        ckpt.step()
        ckpt.fence()
        if not ckpt.session.settle(60.0):
            raise RuntimeError("the step was not committed in memory")
        return timed(lambda: ckpt.save(timeout=300.0)) / sum(array.nbytes for array in arrays.values())

    emit(durable=interleave({"plain": plain, "baftd": saved}, spec["rounds"]))


# ------------------------------------------------------------------------------------ restore


def measure_restore(ckpt: ArrayCheckpointer, arrays: Arrays, spec: dict[str, Any]) -> None:
    """Time a verified restore from a slot into the arrays against numpy.copyto between the same buffers."""
    resumed = ckpt.session.resume()
    image = resumed.image
    if image is None:
        raise UsageError("nothing to restore: the first trainer left no checkpoint.")
    view = image._image  # the same pages that the restore reads
    assert view is not None
    sources = {p.stored_name: view[p.offset : p.offset + p.nbytes] for p in image.parsed.placements}

    def ours() -> float:
        def copy() -> None:
            for name, array in arrays.items():
                image.copy_into(name, array.ctypes.data, array.nbytes)

        return timed(copy)

    def plain() -> float:
        def copy() -> None:
            for name, array in arrays.items():
                np.copyto(array.view(np.uint8), sources[name])

        return timed(copy)

    series = interleave({"plain": plain, "baftd": ours}, spec["rounds"])
    image.verify_rest()
    emit(restore=series, step=resumed.step)
    sources.clear()
    del view
    ckpt.session.restored()


def main() -> None:
    """Run the mode in the JSON spec: train, restore, or steps (one step per line of input)."""
    os.setpgid(0, 0)  # new process group, so that the parent can also kill helper processes
    spec = json.loads(sys.argv[1])
    arrays = make_arrays(spec["nbytes"])
    ckpt = attach_arrays("bench", arrays, rank=0, world=1, strict=True)
    if spec["mode"] == "restore":
        measure_restore(ckpt, arrays, spec)
        ckpt.finish()
        return
    ckpt.resume()
    if spec["mode"] == "steps":
        turn = baftd_step(ckpt, Work(spec["work"]))
        for _ in sys.stdin:
            stall = turn()
            with ckpt.session.paused():  # The planner must not take the wait for the other trainer for step time.
                update_arrays(arrays)
            emit(stall=stall)
        return
    measure_stalls(ckpt, arrays, spec)
    measure_durable(ckpt, arrays, {**spec, "rounds": spec["durable_rounds"]})
    emit(idle=True)
    wait_for_parent()
    ckpt.close()


if __name__ == "__main__":
    main()
