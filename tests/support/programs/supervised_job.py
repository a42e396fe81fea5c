"""A training script for `baftd run`, with one fault per attempt. Usage: supervised_job.py JSON-OPTIONS.

Options:
    job, steps, pause: The job's name, its length and the seconds per step.
    gloo: Train a PyTorch model with an all-reduce per step, instead of the NumPy trainer's arrays.
    barrier: A directory through which the NumPy ranks wait for each other in every step.
    faults: For each attempt, null or [kind, step, rank]. The rank runs `_inject(kind)` after that step.
    count: Names of signals to handle by printing an event. `until` is then a file whose creation ends the job.
    paused: Seconds that the faults "paused" and "busy" last.
    reshard: Resume with `reshard=True`.
    delay: Seconds to sleep between `attach` and `resume`, and again before the first step.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

from scripts.harness import numpy_trainer
from tests.support import slow_imports  # noqa: F401

OPTIONS: dict[str, Any] = json.loads(sys.argv[1])
RANK = int(os.environ.get("RANK", "0"))
ATTEMPT = int(os.environ.get("BAFT_RESTART_COUNT", "0"))


def emit(event: str, **fields: object) -> None:
    record = {"event": event, "rank": RANK, "attempt": ATTEMPT, "pid": os.getpid(), **fields}
    os.write(1, f"{json.dumps(record)}\n".encode())


def _inject(kind: str, ckpt: Any) -> None:
    if kind in ("kill", "stop"):
        os.kill(os.getpid(), signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
    elif kind == "raise":
        raise RuntimeError("injected")
    elif kind == "exit":
        sys.exit(0)
    elif kind == "busy":
        time.sleep(OPTIONS["paused"])
    elif kind == "sleep":
        time.sleep(600)
    elif kind == "paused":
        with ckpt.session.paused():
            time.sleep(OPTIONS["paused"])
    elif kind == "save":
        emit("saving")
        ckpt.save()


def _barrier(directory: Path, name: str) -> None:
    (directory / f"{name}.{RANK}").touch()
    while not all((directory / f"{name}.{rank}").exists() for rank in range(int(os.environ["WORLD_SIZE"]))):
        time.sleep(0.01)


def _attach() -> tuple[Any, Any, Any]:
    """Return the checkpointer, a function that trains one step, and one that returns the state's digest."""
    if not OPTIONS.get("gloo"):
        from baft_client import attach_arrays

        state = numpy_trainer.fresh_state()
        arrays = attach_arrays(OPTIONS.get("job", "demo"), state)

        def update(step: int) -> None:
            if "barrier" in OPTIONS:
                _barrier(Path(OPTIONS["barrier"]), f"{ATTEMPT}-{step}")
            with arrays.update():
                numpy_trainer.update(state, step, RANK)

        return arrays, update, lambda: numpy_trainer.digest(state)

    import torch
    import torch.distributed as dist

    import baft_torch

    dist.init_process_group("gloo")
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)

    def descend(step: int) -> None:
        gradient = torch.full((1, 1), -(step + 1.0))
        dist.all_reduce(gradient)
        gradient /= dist.get_world_size() if OPTIONS.get("reshard") else 1
        model.weight.grad = gradient
        optimizer.step()

    return baft_torch.attach(model, optimizer, job=OPTIONS.get("job", "demo")), descend, model.weight.item


def main() -> None:
    for name in OPTIONS.get("count", ()):
        signal.signal(signal.Signals[name], lambda number, _: emit("signal", name=signal.Signals(number).name))
    faults = OPTIONS.get("faults", [])
    kind, fault_step, fault_rank = (faults[ATTEMPT] if len(faults) > ATTEMPT else None) or ("", -1, -1)
    checkpointer, train, digest = _attach()
    with checkpointer as ckpt:
        time.sleep(OPTIONS.get("delay", 0.0))
        resumed = ckpt.resume(reshard=OPTIONS.get("reshard", False))
        first = step = ckpt.steps if OPTIONS.get("gloo") else resumed
        emit("resumed", step=first, world=int(os.environ.get("WORLD_SIZE", "1")))
        time.sleep(OPTIONS.get("delay", 0.0))
        while step < OPTIONS.get("steps", 1 << 30) and not os.path.exists(OPTIONS.get("until", "")):
            if (step, RANK) == (fault_step, fault_rank):
                _inject(kind, ckpt)
            time.sleep(OPTIONS.get("pause", 0.02))
            train(step)
            ckpt.step()
            step += 1
            if not OPTIONS.get("gloo") and kind != "save" and step <= max(first + 3, fault_step):
                ckpt.session.settle(30.0)  # however busy the machine is, these steps get committed
            if OPTIONS.get("gloo") and step == first + 1 <= fault_step:
                ckpt.save(durable=False)  # the fault must not come before the first commit
            if step == first + 3:
                emit("training")
    emit("finished", step=step, digest=digest())


if __name__ == "__main__":
    main()
