"""A NumPy job that sends itself a signal, or fails, at one point of step 8.

Usage:
    python -m tests.support.programs.signaled_job EVENT PHASE HANDLER

EVENT is a signal name or "error". PHASE is "forward", "stuck" (blocked in C code, as in a collective) or "update".
HANDLER says whether the program has its own handler: "none", "before" or "after" attaching, or "asyncio".
"""

from __future__ import annotations

import asyncio
import ctypes
import multiprocessing
import os
import signal
import sys
import threading

import numpy as np

from baft_client import attach_arrays
from scripts.harness.daemon import wait_until

FINISHED = 7


def main() -> None:
    """Run the job, without a `with` block."""
    event, phase, handler = sys.argv[1:]
    number = signal.Signals[event] if event != "error" else signal.SIGUSR2
    handled: list[int] = []
    if handler == "before":
        signal.signal(number, lambda *_: handled.append(1))
    elif handler == "asyncio":
        loop = asyncio.new_event_loop()
        loop.add_signal_handler(signal.SIGUSR2, print)
    arrays = {"weights": np.zeros(1 << 16), "batches": np.zeros(1)}
    ckpt = attach_arrays("job", arrays, volatile=["batches"], rank=0, world=1)
    if handler == "after":
        signal.signal(number, lambda *_: handled.append(1))

    def interrupt() -> None:
        if event == "error":
            raise MemoryError
        if phase == "stuck":
            threading.Timer(0.1, os.kill, (os.getpid(), number)).start()
            mutex, libc = ctypes.create_string_buffer(64), ctypes.CDLL(None)
            libc.pthread_mutex_lock(mutex)
            libc.pthread_mutex_lock(mutex)
        if event == "SIGUSR1":
            worker = multiprocessing.get_context("fork").Process(target=os.kill, args=(0, number))
            worker.start()  # signals the whole process group
            worker.join()
            assert worker.exitcode == 0
        else:
            os.kill(os.getpid(), number)
        if phase == "forward":
            wait_until(lambda: ckpt.counters.committed_durable >= FINISHED, "the step is durable", timeout=60)
        else:
            wait_until(lambda: ckpt.session._on_demand._target(), "the snapshot is requested", timeout=60)

    for step in range(ckpt.resume(), FINISHED + 1):
        arrays["batches"] += 1
        if step == FINISHED and phase != "update":
            interrupt()
        with ckpt.update():
            arrays["weights"][:100] += 1
            if step == FINISHED and phase == "update":
                interrupt()
            arrays["weights"][100:] += 1
        ckpt.step()
        if step == 0:
            ckpt.save(durable=False)
    assert handled == [1] * (handler in ("before", "after"))
    if phase == "update":
        wait_until(lambda: ckpt.counters.committed_durable > FINISHED, "the step is durable", timeout=60)
    elif event == "SIGTERM":
        wait_until(lambda: ckpt.session._on_demand._sigterm_request is None, "the daemon has replied", timeout=60)


if __name__ == "__main__":
    main()
