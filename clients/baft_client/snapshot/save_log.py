"""The log messages of `save` and `finish`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from baft_client.connection.health import MAX_REPEAT
from baftd.telemetry import Logger
from baftd.wire.messages import Saved

__all__ = ["log_finished", "warn_while_uncommitted"]

SAVE_WARN_AFTER = 10.0
"""Seconds after which `save` warns that it is waiting for other ranks. The delay doubles after each warning."""


@contextmanager
def warn_while_uncommitted(
    log: Logger, step: int, world: int, is_committed: Callable[[int], bool], clock: Callable[[], float]
) -> Iterator[None]:
    """Warn, with exponential backoff, while the block waits for other ranks to snapshot `step`."""
    if world == 1:
        yield
        return
    began, done = clock(), threading.Event()

    def warn() -> None:
        delay = SAVE_WARN_AFTER
        while not done.wait(delay) and not is_committed(step):
            log.warning(
                "save_waiting", step=step, waited=round(clock() - began, 1),
                why=f"the step is not committed yet, which requires a snapshot from all {world} ranks",
                hint="ckpt.save() must be called on every rank at the same step. If a metric decides whether to "
                "save, all-reduce it first.",
            )  # fmt: skip
            delay = min(MAX_REPEAT, 2 * delay)

    thread = threading.Thread(target=warn, name="baft-save-wait", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def log_finished(log: Logger, saved: Saved, step: int, reason: str, *, rank: int = 0) -> None:
    """Log the final checkpoint of a run that ended at `step`. Warn if less was saved than requested."""
    if saved.step < step:
        lost = f"step {step} has no snapshot: progress since step {saved.step} is not saved"
        saved.note = "; ".join(filter(None, (lost, reason.rstrip("."), saved.note)))
    emit = log.warning if saved.note else log.info if rank == 0 else log.debug
    emit("finished", step=saved.step, tier=saved.tier, path=saved.path, note=saved.note)
