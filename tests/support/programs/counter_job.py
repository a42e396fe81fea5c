"""A NumPy job whose weights equal `seed + step`, so that a resume shows which run and step it came from."""

import json
import os
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from types import SimpleNamespace

import numpy as np

from baft_client import attach_arrays
from baftd.errors import BaftError


def train(
    job="job", until=0, seed=0, save=(), end="crash", size=64, poison=(), mask=False, tied=False, rank=0, world=1,
    pin=None, **resume,
):  # fmt: skip
    """`poison`: (rank, first step, stop step, value, element or None for all). `tied` also poisons the bias."""
    arrays = {"weight": np.zeros(size, np.float32), "bias": np.zeros(size, np.float32)}
    if mask:
        arrays["bias"][-3:] = -np.inf
    weight = arrays["weight"]
    with attach_arrays(job, arrays, rank=rank, world=world) as ckpt:
        start = ckpt.resume(**resume)
        print(json.dumps({"start": start, "value": float(weight.mean(dtype=np.float64))}), flush=True)
        if start in save:
            ckpt.save(timeout=60)
        for step in range(start + 1, until + 1):
            with ckpt.update():
                weight[:] = seed + step
                if poison and poison[0] == rank and poison[1] <= step < poison[2]:
                    weight[poison[4]] = float(poison[3])
                if tied:
                    arrays["bias"][:] = weight
            ckpt.step()
            if end == "before_commit":
                time.sleep(0.3)  # Lets the daemon learn that a step was reached.
                break
            ckpt.save(durable=step in save, timeout=60, pin=pin if step in save else None)
        if end != "finish":
            os.kill(os.getpid(), signal.SIGKILL)


def run(*daemons, **options):
    """Run one rank on each daemon to its end. Return rank 0's `start`, `value`, `error` and `log`."""
    incarnation = os.urandom(16).hex()
    with ExitStack() as stack:
        ranks = []
        for rank, daemon in enumerate(daemons):
            out, err = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(2))
            process = daemon.zygote.start(
                "tests.support.programs.counter_job", [json.dumps({**options, "rank": rank, "world": len(daemons)})],
                env=daemon.environ(incarnation=incarnation), cwd=daemon.dirs.base, stdout=out, stderr=err,
            )  # fmt: skip
            stack.callback(process.kill)
            ranks.append((process, out, err))
        results = []
        for process, out, err in ranks:
            code = process.wait(90)
            out.seek(0)
            err.seek(0)
            result = {"start": None, "error": "", "log": err.read().decode()}
            for line in out:
                result |= json.loads(line)
            assert code in (0, -signal.SIGKILL), result["log"]
            assert result["start"] is None or not result["error"], result
            results.append(SimpleNamespace(**result))
        return results[0]


def main():
    try:
        train(**json.loads(sys.argv[1]))
    except BaftError as error:
        print(json.dumps({"error": f"{type(error).__name__}: {error}"}))
