"""Launch the attempts of a goodput job, with the daemon or agent that its checkpoint method needs."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from _goodput_analysis import Attempt, Failure
from _ports import free_port
from _service import Service

from scripts.harness.zygote import Zygote

__all__ = ["Launcher", "launcher", "start_fork_server"]

STARTUP_TIMEOUT = 300.0
STEP_TIMEOUT = 30.0
POLL_INTERVAL = 0.01
DEFAULT_SETTINGS = {"interval": "auto", "durable_every": "10 min", "durable_keep": "3"}
"""Undoes the overrides of `Service`."""
_DLROVER_AGENT = "from dlrover.trainer.torch.flash_checkpoint.engine import start_async_save; start_async_save()"


def start_fork_server() -> Zygote:
    """Start a process that has imported the frameworks, so that restarts take a fraction of the real time."""
    return Zygote("goodput_rank", path=[Path(__file__).parent / "ranks"])


@dataclasses.dataclass
class Launcher:
    """Starts the ranks of one job and stops the others when one fails, as torchrun does."""

    zygote: Zygote
    method: str
    ranks: int
    tiny: bool
    directory: Path
    environ: Mapping[str, str]
    service: Service | None

    def attempt(
        self,
        steps: int,
        *,
        interval: int = 0,
        failure: Failure | None = None,
        step_seconds: float = 0.0,
        observe: Callable[[], None] = lambda: None,
    ) -> Attempt:
        """Resume and train for `steps` steps, or until `failure`.

        Args:
            steps: Maximum number of steps.
            interval: Steps between checkpoints. baftd ignores it.
            failure: The failure to inject.
            step_seconds: Duration of a step, which places the failure within one.
            observe: Called repeatedly while the ranks run.

        Raises:
            RuntimeError: The attempt did not end as scheduled. The message has the ranks' output.
        """
        logs = Path(tempfile.mkdtemp(dir=self.directory))
        spec = {
            "method": self.method, "tiny": self.tiny, "steps": steps, "interval": interval,
            "failure": failure and dataclasses.asdict(failure), "step_seconds": step_seconds,
            "directory": str(self.directory / "checkpoints"), "events": str(logs / "events"),
        }  # fmt: skip
        environ = {
            **self.environ, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo",
            "WORLD_SIZE": str(self.ranks), "LOCAL_WORLD_SIZE": str(self.ranks),
        }  # fmt: skip
        launched = time.monotonic()
        with (logs / "output").open("ab") as output:
            ranks = [
                self.zygote.start(
                    "goodput_rank", [json.dumps(spec)], env={**environ, "RANK": str(rank), "LOCAL_RANK": str(rank)},
                    cwd=logs, stdout=output, stderr=output,
                )
                for rank in range(self.ranks)
            ]  # fmt: skip
        try:
            stopping, deadline = False, launched + STARTUP_TIMEOUT + steps * STEP_TIMEOUT
            while None in (codes := [rank.poll() for rank in ranks]) and time.monotonic() < deadline:
                if any(codes) and not stopping:
                    stopping = True
                    for rank in ranks:
                        rank.terminate()
                observe()
                time.sleep(POLL_INTERVAL)
            exited = time.monotonic()
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait(30)
        events = [
            [json.loads(line) for line in path.read_text().splitlines()] for path in sorted(logs.glob("events.*"))
        ]
        attempt = Attempt(launched, exited, events)
        if None in codes or (any(codes) if failure is None else not any(attempt.events("failure"))):
            output_text = (logs / "output").read_text(errors="replace")[-3000:]
            raise RuntimeError(f"{self.method}: the ranks exited with {codes}:\n{output_text}")
        return attempt


@contextlib.contextmanager
def launcher(
    zygote: Zygote, method: str, ranks: int, disk: Path, *, tiny: bool, settings: Mapping[str, str] | None = None
) -> Iterator[Launcher]:
    """Set up a new job without checkpoints, and remove everything that it stored afterward."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=disk)))
        service, environ = None, Service.plain_environ()
        if method == "baftd":
            service = stack.enter_context(Service(durable=disk, settings={**DEFAULT_SETTINGS, **(settings or {})}))
            environ = service.environ
        elif method == "dlrover":
            environ = stack.enter_context(_dlrover_agent(environ))
        yield Launcher(zygote, method, ranks, tiny, directory, environ, service)


@contextlib.contextmanager
def _dlrover_agent(environ: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Run the part of DLRover's agent that owns the shared memory, and yield the environment for its ranks."""
    run = f"baftd-bench-{os.getpid()}"
    environ = {**environ, "TORCHELASTIC_RUN_ID": run, "ROLE_NAME": "dlrover-trainer"}
    agent = subprocess.Popen([sys.executable, "-c", _DLROVER_AGENT], env=environ, stdout=sys.stderr)
    try:
        yield environ
    finally:
        agent.kill()
        agent.wait(30)
        for segment in Path("/dev/shm").glob(f"{run}_*"):
            segment.unlink()
        shutil.rmtree(Path("/tmp/ckpt_sock") / run, ignore_errors=True)
