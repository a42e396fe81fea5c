"""Train a PyTorch pipeline on two local nodes through the loss of one, and report the phases of the recovery.

Each node has a daemon and one stage under `baftd run`. The lost node is frozen, so no connection is reset, and is
replaced once the survivor has noticed. The run fails unless the resumed and the repeated steps have identical state.
Settings are the defaults, except for `memory_limit`, because the nodes share one machine's memory.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeVar

sys.path.append(str(Path(__file__).resolve().parents[2]))

from _goodput_run import DEFAULT_SETTINGS
from _ports import free_port
from _report import Report, make_parser
from _restarts import Node, exit_on_sigterm
from _service import Service

from scripts.harness.redis_server import RedisServer

T = TypeVar("T")
Event = dict[str, Any]
STAGE = Path(__file__).parent / "ranks" / "node_loss_stage.py"
PHASE_TIMEOUT = 400.0
TRAINER_RATIO, PROCESS_BYTES = 1.25, 10**9
"""The trainers' state and gradients relative to the state, and the other memory of all processes."""


def parse_events(text: str, name: str) -> list[Event]:
    """Return the events called `name` among the complete JSON lines of `text`."""
    events = (json.loads(line) for line in text.split("\n")[:-1] if line.startswith("{"))
    return [event for event in events if event["event"] == name]


class Host(contextlib.ExitStack):
    """One node. Closing it ends its processes and frees its memory."""

    def start(self, directory: Path, settings: dict[str, str], rank: int, port: int, nbytes: int) -> None:
        """Start the daemon and the stage."""
        self.events, self.output = (directory / f"{settings['node']}.{kind}" for kind in ("events", "log"))
        self.events.touch()
        self.daemon = self.enter_context(Service(durable=directory, settings=settings))
        environ = self.daemon.environ | {
            "RANK": str(rank), "LOCAL_RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1",
        }  # fmt: skip
        run = [sys.executable, "-m", "baftd.cli.main", "run", "--job=node-loss", "--"]
        self.node = Node(
            [*run, sys.executable, str(STAGE), str(self.events), str(nbytes)], environ, self.daemon, self.output
        )
        self.callback(self.node.kill)

    def recorded(self, name: str) -> list[Event]:
        """Return the stage's events."""
        return parse_events(self.events.read_text(), name)

    def commits(self, tier: str, after: float = 0.0) -> list[float]:
        """Return the times of the commits in a tier."""
        events = [event for event in parse_events(self.daemon.log(), "committed") if event["tier"] == tier]
        times = (datetime.fromisoformat(event["time"].replace("Z", "+00:00")).timestamp() for event in events)
        return [at for at in times if at > after]

    def wait(self, condition: Callable[[], T], what: str) -> T:
        """Return the first true value of `condition`. Raise RuntimeError if the job ends or the time is up."""
        print(f"waiting for {what}", file=sys.stderr, flush=True)
        deadline = time.monotonic() + PHASE_TIMEOUT
        while not (value := condition()):
            if time.monotonic() > deadline or self.node.process.poll() is not None:
                raise RuntimeError(
                    f"{what} did not happen:\n{self.output.read_text()[-3000:]}{self.daemon.log()[-3000:]}"
                )
            time.sleep(0.2)
        return value


def check_exact(*hosts: Host) -> None:
    """Raise RuntimeError unless the hosts of one rank had the same state whenever they were at the same step."""
    digests: dict[int, str] = {}
    for event in (event for host in hosts for name in ("step", "resumed") for event in host.recorded(name)):
        if digests.setdefault(event["step"], event["digest"]) != event["digest"]:
            raise RuntimeError(f"the state at step {event['step']} differs after the resume")


def measure(report: Report, directory: Path, settings: dict[str, str], nbytes: int, seconds: float) -> None:
    """Run the job with `nbytes` per node, and lose a node `seconds` after its first replication."""
    port = free_port()
    with Host() as survivor, Host() as victim, Host() as spare:
        survivor.start(directory, settings | {"node": "survivor"}, 0, port, nbytes)
        victim.start(directory, settings | {"node": "victim"}, 1, port, nbytes)
        replicated = survivor.wait(lambda: survivor.commits("peer"), "the first replication")[0]
        time.sleep(seconds)
        victim.node.send(signal.SIGSTOP)
        lost, steps, rounds = time.time(), victim.recorded("step"), len(survivor.commits("peer"))
        if survivor.node.restarts():
            raise RuntimeError(f"the job failed before the loss:\n{survivor.output.read_text()[-3000:]}")
        survivor.wait(survivor.node.restarts, "the survivor's restart")
        noticed, reached = time.time(), steps[-1]["step"]
        victim.close()
        replaced = time.time()
        spare.start(directory, settings | {"node": "spare"}, 1, port, nbytes)
        new = spare.wait(lambda: [one for one in spare.recorded("step") if one["step"] > reached], "a new step")[0]
        protected = spare.wait(lambda: survivor.commits("peer", replaced), "the next replication")[0]
        built, resumed, first = (spare.recorded(name)[0] for name in ("built", "resumed", "step"))
        if not resumed["step"]:
            raise RuntimeError("the job started again from step 0")
        check_exact(survivor)
        check_exact(victim, spare)
        committed, fetches = survivor.commits("memory")[0], parse_events(spare.daemon.log(), "prefetched")
    phases = {
        "step": (
            statistics.median(b["at"] - a["at"] for a, b in pairwise(steps)),
            "median, with a digest of the state",
        ),
        "first_commit": (committed - steps[0]["at"], "from the end of the first step"),
        "replication": (replicated - committed, f"the first of {rounds}, which also allocates its buffers"),
        "detection": (noticed - lost, "from the loss until the survivor restarts its command"),
        "restart": (built["at"] - replaced, "from the spare's start until it has built its model"),
        "fetch": (sum(float(one["seconds"]) for one in fetches), "during the restart; 0 if it was left to the load"),
        "load": (resumed["at"] - built["at"], "attach() and resume() on the spare"),
        "first_step": (first["at"] - resumed["at"], "from the resume"),
        "protected_again": (protected - resumed["at"], "from the resume until a step is replicated"),
        "recovery": (new["at"] - lost, "from the loss until the interrupted step has finished"),
    }
    for name, (value, how) in phases.items():
        report.add(f"{name}_s", (value, 0.0), unit="s", goal=None, better="lower", how=how)
    how = f"lost at step {reached}, resumed exactly from step {resumed['step']}"
    report.add("steps_lost", (reached - resumed["step"], 0.0), unit="steps", goal=None, better="lower", how=how)


def main() -> None:
    """Run the benchmark and print the report."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--gb", type=float, default=4.0, help="state of both nodes together (default: 4)")
    parser.add_argument("--memory-ratio", type=float, default=4.1, help="memory_limit / a node's state (default: 4.1)")
    parser.add_argument("--seconds", type=float, default=45.0, help="training before the loss (default: 45)")
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="directory for checkpoint files")
    options = parser.parse_args()
    if min(options.gb, options.memory_ratio, options.seconds) <= 0:
        parser.error("--gb, --memory-ratio and --seconds must be positive")
    state, ratio, seconds = (
        (7e7, 8.0, 2.0) if options.quick else (options.gb * 1e9, options.memory_ratio, options.seconds)
    )
    available = int(Path("/proc/meminfo").read_text().split("MemAvailable:")[1].split()[0]) << 10
    for what, needed, free in (
        ("/dev/shm", ratio * state, shutil.disk_usage("/dev/shm").free),
        ("memory", (ratio + TRAINER_RATIO) * state + PROCESS_BYTES, available),
    ):
        if needed > free:
            parser.error(f"this needs {needed / 1e9:.1f} GB of {what}, but {free / 1e9:.1f} GB are free; lower --gb")
    exit_on_sigterm()
    report = Report("node_loss")
    with RedisServer() as redis, tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=options.disk) as name:
        (durable := Path(name) / "durable").mkdir()
        settings = DEFAULT_SETTINGS | {
            "redis": redis.url, "durable_dir": str(durable), "memory_limit": f"{ratio * state / 2e6:.0f} MB",
            "log_level": "debug", "log_format": "json",
        }  # fmt: skip
        measure(report, Path(name), settings, int(state / 2), seconds)
    report.note(f"one loss; {state / 1e9:g} GB of state; memory_limit is {ratio:g} times a node's state")
    if options.quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
