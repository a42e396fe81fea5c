"""Run `lockstep_trainer` on simulated nodes, and observe its progress without asking a daemon."""

from __future__ import annotations

import json
import secrets
import signal
from collections.abc import Sequence

import numpy as np

from scripts.harness.daemon import ROOT, RunDirs, wait_until
from scripts.harness.namespaces import HostNamespaces
from scripts.harness.zygote import Forked, Zygote

PROGRAMS = ROOT / "tests" / "support" / "programs"
TIMEOUT = 90.0


class LockstepJob:
    """One attempt of the job `job`. Leaving the `with` block kills its ranks."""

    def __init__(
        self,
        zygote: Zygote,
        nodes: Sequence[RunDirs],
        *,
        place: HostNamespaces | None = None,
        settings: dict[str, str] | None = None,
        **options: object,
    ) -> None:
        """Start one rank on each of `nodes`. `options` override the trainer's defaults below."""
        attempt = secrets.token_hex(16)
        self._progress = nodes[0].base / f"progress-{attempt}"
        np.full((len(nodes), 2), -1, np.int64).tofile(self._progress)
        self._progress.chmod(0o666)
        self._logs = [dirs.base / f"rank-{rank}-{attempt}.log" for rank, dirs in enumerate(nodes)]
        defaults = {"rows": 16, "dedup": False, "takeover": False, "exit_at": -1, "pause_at": -1, "step_seconds": 0.1}
        arguments = [json.dumps({"progress": str(self._progress), **defaults, **options})]
        self.ranks: list[Forked] = []
        for rank, dirs in enumerate(nodes):
            env = dirs.environ(incarnation=attempt, **(settings or {}))
            env |= {"RANK": str(rank), "WORLD_SIZE": str(len(nodes))}
            with self._logs[rank].open("wb") as log:
                self.ranks.append(
                    zygote.start("lockstep_trainer", arguments, env=env, cwd="/", stdout=log, stderr=log, place=place)
                )

    @property
    def output(self) -> str:
        """Return the output of all ranks."""
        return "".join(log.read_text() for log in self._logs)

    def _read(self) -> np.ndarray:
        return np.fromfile(self._progress, np.int64).reshape(-1, 2)

    @property
    def step(self) -> int:
        """Return the newest step that all ranks have completed, or -1 before they have resumed."""
        return int(self._read()[:, 1].min())

    def wait_step(self, step: int) -> None:
        """Wait until all ranks have completed `step`. Fail if one exits before that."""

        def reached() -> bool:
            exited = any(rank.poll() is not None for rank in self.ranks)
            assert self.step >= step or not exited, self.output
            return self.step >= step

        wait_until(reached, lambda: f"step {step}, now {self.step}: {self.output}", timeout=TIMEOUT)

    def resumed(self) -> int:
        """Wait until all ranks have resumed and checked their state, and return the step."""
        self.wait_step(0)
        (step,) = set(self._read()[:, 0].tolist())
        return int(step)

    def terminate(self) -> None:
        """Send SIGTERM to all ranks, and wait until they have saved their last step and exited."""
        for rank in self.ranks:
            rank.send_signal(signal.SIGTERM)
        for rank in self.ranks:
            rank.wait(TIMEOUT)

    def kill(self) -> None:
        """Kill all ranks."""
        for rank in self.ranks:
            rank.kill()
        for rank in self.ranks:
            rank.wait(TIMEOUT)

    def __enter__(self) -> LockstepJob:
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill()
