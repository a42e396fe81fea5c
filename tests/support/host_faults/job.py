"""A NumPy job whose ranks train in lockstep through the public API, and save when the test asks for it."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

import baft_client
from baftd.errors import BaftError
from scripts.harness.daemon import wait_until
from scripts.harness.numpy_trainer import digest, emit, fresh_state, state_digest, update

if TYPE_CHECKING:
    from tests.support.host_faults.site import Host

NAME = "job"
STEP_SECONDS = 0.25

# The board is a shared file of integers. The test sets REQUEST, and rank 0 picks the step at which all ranks act on it.
REQUEST, TIMEOUT, ACTION, ACTION_STEP, FIRST_RANK = range(5)
SAVE, SAVE_AND_WAIT, COMMIT_AND_WAIT = 1, 2, 3


def main() -> None:
    """Run one rank until it is killed."""
    board = np.memmap(sys.argv[1], np.int64, "r+")
    rank, state = int(os.environ["RANK"]), fresh_state()
    try:
        ckpt = baft_client.attach_arrays(NAME, state)
        step = ckpt.resume()
    except BaftError as error:
        emit("refused", text=f"{type(error).__name__}: {error}")
        sys.exit(error.exit_code)
    emit("resumed", step=step, digest=digest(state))
    while True:
        with ckpt.window():
            time.sleep(STEP_SECONDS)
            if rank == 0 and board[REQUEST]:
                board[ACTION], board[ACTION_STEP], board[REQUEST] = board[REQUEST], step + 1, 0
            board[FIRST_RANK + rank] = step + 1
            while board[FIRST_RANK:].min() <= step:
                time.sleep(0.02)
        with ckpt.update():
            update(state, step, rank)
        ckpt.step()
        step += 1
        if board[ACTION_STEP] == step:
            action = board[ACTION]
            try:
                saved = ckpt.save(durable=bool(action != COMMIT_AND_WAIT), timeout=float(board[TIMEOUT]))
                emit("saved", step=saved.step, path=saved.path)
            except BaftError as error:
                emit("saved", step=step, error=f"{type(error).__name__}: {error}")
            if action != SAVE:
                signal.pause()


class Job:
    """One attempt, with a rank on each host."""

    def __init__(self, hosts: Sequence[Host], base: Path) -> None:
        attempt = os.urandom(16).hex()
        prefix = f"attempt-{len(list(base.glob('*.board'))) + 1}"
        path = base / f"{prefix}.board"
        self._board = np.memmap(path, np.int64, "w+", shape=FIRST_RANK + len(hosts))
        self._events = [base / f"{prefix}-{host.name}.jsonl" for host in hosts]
        self.logs = {host: events.with_suffix(".log") for host, events in zip(hosts, self._events, strict=True)}
        self.ranks = [
            host.spawn(
                __name__, [str(path)], self._events[rank], self.logs[host],
                RANK=str(rank), WORLD_SIZE=str(len(hosts)), BAFTD_INCARNATION=attempt,
            )
            for rank, host in enumerate(hosts)
        ]  # fmt: skip

    @property
    def step(self) -> int:
        """Return the step that all ranks have reached the end of."""
        return int(self._board[FIRST_RANK:].min())

    def events(self, kind: str) -> list[list[dict[str, Any]]]:
        """Return each rank's events of one kind."""
        lines = (path.read_text().split("\n")[:-1] for path in self._events)
        return [[event for event in map(json.loads, rank) if event["event"] == kind] for rank in lines]

    def wait_resumed(self, timeout: float) -> int | str:
        """Return the step that all ranks have resumed intact. If one refuses, kill them all and return the errors."""
        wait_until(
            lambda: all(self.events("resumed")) or any(rank.poll() is not None for rank in self.ranks),
            "resume() to return or raise",
            timeout=timeout,
        )
        if not all(resumed := self.events("resumed")):
            self.kill()
            refusals = [event["text"] for events in self.events("refused") for event in events]
            assert refusals, f"a rank crashed in resume(): {[log.read_text()[-600:] for log in self.logs.values()]}"
            return " | ".join(refusals)
        step = resumed[0][0]["step"]
        for rank, (event,) in enumerate(resumed):
            assert (event["step"], event["digest"]) == (step, state_digest(step, rank)), f"wrong state: {resumed}"
        return int(step)

    def save(self, action: int = SAVE, timeout: int = 60) -> list[dict[str, Any]]:
        """Make all ranks call `save()` at their next step, and return their results."""
        before = len(self.events("saved")[0])
        self._board[TIMEOUT], self._board[REQUEST] = timeout, action
        wait_until(
            lambda: all(len(events) > before for events in self.events("saved")),
            f"save(timeout={timeout}) to return or raise",
            timeout=2 * timeout + 30,
        )
        return [events[-1] for events in self.events("saved")]

    def crash(self, *, durable: bool = False) -> int:
        """Save a step, kill all ranks before they train another, and return that step."""
        results = self.save(SAVE_AND_WAIT if durable else COMMIT_AND_WAIT)
        assert not any("error" in result for result in results), f"save() failed without a fault: {results}"
        self.kill()
        return int(results[0]["step"])

    def kill(self) -> None:
        for rank in self.ranks:
            rank.kill()
        for rank in self.ranks:
            rank.wait(60)
