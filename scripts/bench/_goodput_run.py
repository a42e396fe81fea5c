"""Launch a goodput job without failures, with the daemon or agent that its checkpoint method needs."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import json
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from _goodput_analysis import Attempt, Event
from _ports import free_port
from _service import Service

from scripts.harness.zygote import Zygote

__all__ = ["Launcher", "available_peers", "launcher", "node_services", "read_events", "start_fork_server"]

JOB_NAME = "goodput"
STARTUP_TIMEOUT = 300.0
STEP_TIMEOUT = 30.0
POLL_INTERVAL = 0.01
DEFAULT_SETTINGS = {"interval": "auto", "durable_every": "10 min", "durable_keep": "auto"}
"""Undoes the overrides of `Service`."""
_DLROVER_AGENT = "from dlrover.trainer.torch.flash_checkpoint.engine import start_async_save; start_async_save()"


def start_fork_server() -> Zygote:
    """Start a process that has imported the frameworks, for the runs whose start-up is not measured."""
    return Zygote("goodput_rank", "baft_torch", "torch.distributed.checkpoint", path=[Path(__file__).parent / "ranks"])


def available_peers(wanted: Iterable[str], note: Callable[[str], None]) -> list[str]:
    """Return the methods that are installed, and note those that are not."""
    peers = list(wanted)
    if "dlrover" in peers and importlib.util.find_spec("dlrover") is None:
        peers.remove("dlrover")
        note("unavailable: dlrover: not installed (pip install dlrover==0.6.1 grpcio tornado psutil)")
    return peers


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

    def attempt(self, steps: int, *, interval: int = 0, observe: Callable[[], None] = lambda: None) -> Attempt:
        """Resume and train.

        Args:
            steps: Number of steps.
            interval: Steps between checkpoints. baftd ignores it.
            observe: Called repeatedly while the ranks run.

        Raises:
            RuntimeError: The attempt failed. The message has the ranks' output.
        """
        logs = Path(tempfile.mkdtemp(dir=self.directory))
        spec = {
            "method": self.method, "tiny": self.tiny, "steps": steps, "interval": interval,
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
        if None in codes or any(codes):
            output_text = (logs / "output").read_text(errors="replace")[-3000:]
            raise RuntimeError(f"{self.method}: the ranks exited with {codes}:\n{output_text}")
        return Attempt(launched, exited, read_events(logs, "events"))


def read_events(directory: Path, prefix: str) -> list[list[Event]]:
    """Return each rank's events. If a launch failed and was repeated, only those of the last one are returned."""
    ranks = []
    for path in sorted(directory.glob(f"{prefix}.*")):
        events = [json.loads(line) for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]
        starts = [index for index, event in enumerate(events) if event["event"] == "started"]
        ranks.append(events[max(starts, default=0) :])
    return ranks


@contextlib.contextmanager
def launcher(
    zygote: Zygote, method: str, ranks: int, disk: Path, *, tiny: bool, settings: Mapping[str, str] | None = None
) -> Iterator[Launcher]:
    """Set up a new job without checkpoints, and remove everything that it stored afterward."""
    with (
        tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=disk) as directory,
        node_services(method, disk, (settings or {}) if method == "baftd" else None) as (environ, service),
    ):
        yield Launcher(zygote, method, ranks, tiny, Path(directory), environ, service)


@contextlib.contextmanager
def node_services(
    method: str, disk: Path, settings: Mapping[str, str] | None
) -> Iterator[tuple[dict[str, str], Service | None]]:
    """Run a daemon if there are `settings`, and DLRover's agent for its method. Yield the ranks' environment too."""
    with contextlib.ExitStack() as stack:
        service, environ = None, Service.plain_environ()
        if settings is not None:
            service = stack.enter_context(Service(durable=disk, settings={**DEFAULT_SETTINGS, **settings}))
            environ = service.environ
        if method == "dlrover":
            environ = stack.enter_context(_dlrover_agent(environ))
        yield environ, service


@contextlib.contextmanager
def _dlrover_agent(environ: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Run the part of DLRover's agent that owns the shared memory, and yield the environment for its ranks."""
    run = f"baftd-bench-{secrets.token_hex(4)}"
    environ = {**environ, "TORCHELASTIC_RUN_ID": run, "BENCH_DLROVER_RUN": run, "ROLE_NAME": "dlrover-trainer"}
    agent = subprocess.Popen([sys.executable, "-c", _DLROVER_AGENT], env=environ, stdout=sys.stderr)
    try:
        yield environ
    finally:
        agent.kill()
        agent.wait(30)
        for segment in Path("/dev/shm").glob(f"{run}_*"):
            segment.unlink()
        shutil.rmtree(Path("/tmp/ckpt_sock") / run, ignore_errors=True)
