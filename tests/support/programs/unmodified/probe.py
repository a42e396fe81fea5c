"""Observe and kill the scripts in this directory, which do not use baftd.

SCENARIO holds a script's options as JSON. With KILL_AT="STAGE:STEP", the script dies there once per directory.
It first waits for the file KILL_AFTER, if that is set. With TERM_AT, it sends itself SIGTERM instead.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

_steps: dict[str, list[int]] = {}


def scenario() -> dict[str, Any]:
    return dict(json.loads(os.environ.get("SCENARIO", "{}")))


def handle_sigterm(callback: Any) -> None:
    """Make SIGTERM set `callback.stop`, if the scenario asks for that."""

    def handle(*args: object) -> None:
        callback.stop = True

    callback.stop = False
    if scenario().get("handler"):
        signal.signal(signal.SIGTERM, handle)


def on_step(stage: object, step: int, rank: int = 0) -> None:
    """Note that `step` is being trained."""
    _steps.setdefault(str(stage), []).append(step)
    if os.environ.get("TERM_AT") == f"{stage}:{step}":
        signal.raise_signal(signal.SIGTERM)
    marker = Path(f"killed-{stage}-{step}")
    if rank == 0 and os.environ.get("KILL_AT") == f"{stage}:{step}" and not marker.exists():
        marker.touch()
        _wait_for_checkpoint()
        _wait_for_permission()
        os.kill(os.getpid(), signal.SIGKILL)


def on_end(stage: object, arrays: Iterable[Any], rank: int = 0) -> None:
    """Write the digest of a stage's final weights and the steps that this process trained in it."""
    if rank == 0:
        weights = hashlib.sha256(b"".join(array.tobytes() for array in arrays)).hexdigest()
        Path(f"stage-{stage}.json").write_text(json.dumps({"weights": weights, "steps": _steps.get(str(stage), [])}))


def is_done(stage: object) -> bool:
    return Path(f"stage-{stage}.json").exists()


def _wait_for_permission() -> None:
    deadline = time.monotonic() + 600
    while not Path(os.environ.get("KILL_AFTER", ".")).exists():
        assert time.monotonic() < deadline, "the test did not allow the kill"
        time.sleep(0.05)


def _wait_for_checkpoint() -> None:
    from baft_client.process.fork_hooks import active_sessions

    deadline = time.monotonic() + 60
    while not any(session.counters.committed_memory for session in active_sessions()):
        assert time.monotonic() < deadline, "no checkpoint was committed"
        time.sleep(0.01)
