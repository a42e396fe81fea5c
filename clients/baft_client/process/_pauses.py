"""Report the periods in which this process does other work than steps, so that they are not taken for a hang.

Unlike `paused()`, these neither wait for a snapshot nor need a checkpointer. They apply to all sessions of the process.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

from baft_client.process import fork_hooks
from baft_client.process.run_reporter import FLAG_TIMEOUT
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, PAUSED_SUFFIX
from baftd.system.deadline import call_with_deadline
from baftd.system.procfs import io_counters

WINDOW = 15.0
"""Seconds over which the progress of a data replay is measured."""
JOIN_TIMEOUT = 30.0
MIN_READ_RATE, MIN_CPU_SHARE = 100e3, 0.25
"""The bytes per second and the share of a core from which a data pipeline counts as advancing."""


@contextmanager
def pause() -> Iterator[None]:
    """Report that no step is to be expected during the block."""
    with ExitStack() as stack:
        for session in fork_hooks.active_sessions():
            stack.enter_context(session.run_reporter.waiting())
        if not fork_hooks.has_attached() and (directory := os.environ.get(DIRECTORY_VARIABLE)):
            marker = Path(directory, f"{os.getpid()}{PAUSED_SUFFIX}")
            if _try(partial(marker.touch, exist_ok=False)):
                stack.callback(_try, marker.unlink)
        yield


def _try(change: Callable[[], None]) -> bool:
    with suppress(OSError):  # an outer block owns the marker, or the directory is unusable, which attaching reports
        call_with_deadline("pause marker", change, FLAG_TIMEOUT)
        return True
    return False


def call_paused(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call `function` inside `pause`."""
    with pause():
        return function(*args, **kwargs)


def pause_calls(owner: object, *names: str) -> None:
    """Make these functions of a class or module pause from now on, as far as it has them."""
    for name in names:
        if hasattr(owner, name) and not hasattr(function := getattr(owner, name), "_baft_pauses"):
            setattr(owner, name, _pausing(function))


@cache  # a function's aliases stay identical, which pickle requires
def _pausing(function: Callable[..., Any]) -> Callable[..., Any]:
    wrapper = pause()(function)
    vars(wrapper)["_baft_pauses"] = True
    return wrapper


@contextmanager
def pause_while(progress: Callable[[], float], *, at_once: bool = True) -> Iterator[None]:
    """Pause during the block for as long as `progress()` grows by at least 1 per `WINDOW`.

    With `at_once`, the first window is a pause in any case.
    """
    ended, held = threading.Event(), ExitStack()

    def watch(before: float, is_paused: bool) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        while not ended.wait(WINDOW):
            advances = (now := progress()) >= before + 1
            if not advances:
                held.close()
            elif not is_paused:
                held.enter_context(pause())
            before, is_paused = now, advances

    with held:
        if at_once:
            held.enter_context(pause())
        thread = threading.Thread(target=watch, args=(progress(), at_once), name="baft-replay", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join(JOIN_TIMEOUT)


def reading() -> float:
    """Measure what the process has read, for `pause_while`. Unlike its CPU time, this stops in a hung collective."""
    counts = io_counters()
    return sum(counts.get(name, 0) for name in ("rchar", "read_bytes")) / (MIN_READ_RATE * WINDOW)


def working() -> float:
    """Measure what the process has read or computed, for a `pause_while` block that only loads data."""
    return reading() + time.process_time() / (MIN_CPU_SHARE * WINDOW)
