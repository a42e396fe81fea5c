"""One rank of a goodput.py attempt: resume, train until the last step or the scheduled failure, and log each step.

The argument is a JSON object; see `_goodput_run.Launcher.attempt`. Events are appended to a file as JSON lines, so that
they survive SIGKILL. Times are CLOCK_MONOTONIC seconds.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # the optimizer imports it, which the fork server should do only once
import torch.distributed as dist
from goodput_jobs import Job
from goodput_methods import METHODS


@contextmanager
def failing(job: Job, failure: dict[str, Any], step_seconds: float, log: Callable[..., None]) -> Iterator[None]:
    """Inject a failure into the computation inside the block. A blocking save is therefore never interrupted."""
    if failure["kind"] != "sigterm" and failure["rank"] != dist.get_rank():
        yield
        return
    if failure["kind"] == "exception":

        def fail(*_: object) -> None:
            log(event="failure")
            raise torch.OutOfMemoryError("injected by the benchmark")

        if failure["fraction"] < 0.5:
            job.block.register_forward_pre_hook(fail)
        else:
            next(job.block.parameters()).register_hook(fail)
        yield
        return
    finished = threading.Event()

    def send() -> None:
        finished.wait(failure["fraction"] * step_seconds)
        log(event="failure")
        os.kill(os.getpid(), signal.SIGKILL if failure["kind"] == "sigkill" else signal.SIGTERM)

    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield
    finally:
        finished.set()
        sender.join(60)


def main() -> None:
    """Run one attempt."""
    spec = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    descriptor = os.open(f"{spec['events']}.{dist.get_rank()}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def log(**event: object) -> None:
        os.write(descriptor, json.dumps({"at": time.monotonic(), **event}).encode() + b"\n")

    job = Job(tiny=spec["tiny"])
    method = METHODS[spec["method"]](job, Path(spec["directory"]), spec["interval"])
    failure = spec["failure"]

    def train(step: int) -> None:
        loss = job.forward_backward(step)
        job.update()
        log(event="updated", step=step + 1, loss=loss)

    try:
        dist.barrier()
        log(event="ready")
        first = method.resume()
        log(event="resumed", step=first)
        for number in range(spec["steps"]):
            if failure is not None and number == failure["steps"]:
                with failing(job, failure, spec["step_seconds"], log):
                    train(first + number)
            else:
                train(first + number)
            busy, saves = method.is_busy(), method.saves
            method.end_step(first + number + 1)
            log(event="boundary", saved=method.saves > saves, busy=busy, stall=method.stall_seconds)
        log(event="done", state_bytes=sum(tensor.nbytes for tensor in job.state().values()))
    finally:
        method.close()
    dist.barrier()


if __name__ == "__main__":
    main()
