"""Benchmark the daemon's HTTP server: its memory, and the effect of slow and busy clients on commits.

Takes about 90 seconds. The clients run on the same machine, so they also compete with the daemon for its cores.
"""

from __future__ import annotations

import contextlib
import statistics
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Literal

sys.path.append(str(Path(__file__).resolve().parents[2]))

import numpy as np
from _report import Report, interleave, make_parser, median, ratio, timed

from baft_client.arrays import ArrayCheckpointer, attach_arrays
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.http_clients import fetch, page_paths, running_clients
from scripts.harness.redis_server import RedisServer, binary

JOB = "bench"
STEP_SECONDS = 0.01
CLIENTS = {"slow": 200, "busy": 50}
RSS_GOAL_MB = 80.0


class Trainer:
    """A one-rank job with 1 MiB of state, so that the daemon's event loop dominates its commit latency."""

    def __init__(self, daemon: Daemon, checkpointer: ArrayCheckpointer) -> None:
        self._daemon = daemon
        self._checkpointer = checkpointer
        self.url = daemon.status().http_url
        self.peak_rss_mb = 0.0

    def train(self, steps: int) -> float:
        """Train, and return the mean time from the end of an update until its snapshot is committed."""
        latencies = []
        for _ in range(steps):
            self._checkpointer.step()
            time.sleep(STEP_SECONDS)
            with self._checkpointer.update():
                pass
            latencies.append(timed(self._wait_for_commit))
        self.peak_rss_mb = max(self.peak_rss_mb, self._daemon.status().rss_bytes / 1e6)
        return statistics.fmean(latencies)

    def train_with_clients(self, steps: int, kind: Literal["slow", "busy"]) -> float:
        """Run `train` while HTTP clients are connected."""
        with running_clients(self.url, JOB, kind, CLIENTS[kind]):
            latency = self.train(steps)
        fetch(self.url, "/healthz")  # returns once the server has worked off its backlog
        return latency

    def _wait_for_commit(self) -> None:
        if not self._checkpointer.session.settle(30.0):
            raise RuntimeError(f"no commit within 30 s:\n{self._daemon.log}")


@contextlib.contextmanager
def training(*, cluster: bool, **settings: str) -> Iterator[Trainer]:
    """Start a daemon with `settings` and a durable directory, and attach a trainer."""
    with contextlib.ExitStack() as stack:
        if cluster:
            settings["redis"] = stack.enter_context(RedisServer(tcp=True)).url
        dirs = stack.enter_context(contextlib.closing(RunDirs(**settings)))
        daemon = stack.enter_context(Daemon(dirs, durable_dir=str(dirs.durable), durable_every="10 s"))
        state = {"weight": np.ones(1 << 18, dtype=np.float32)}
        with attach_arrays(JOB, state, settings=dirs.settings()) as checkpointer:
            checkpointer.resume()
            trainer = Trainer(daemon, checkpointer)
            trainer.train(5)
            if trainer.url:
                for path in ("/", *page_paths(JOB), "/metrics"):
                    if (reply := fetch(trainer.url, path)).status != 200:
                        raise RuntimeError(f"{path} returned {reply.status}: {reply.text}")
            yield trainer


def measure_latency(report: Report, trainer: Trainer, rounds: int, steps: int) -> None:
    """Add the commit latency with each kind of client, relative to that without clients."""
    methods = {kind: partial(trainer.train_with_clients, steps, kind) for kind in ("slow", "busy")}
    series = interleave({"none": partial(trainer.train, steps), **methods}, rounds, warm_up=0)
    how = f"mean of {steps} commits without clients; median of {rounds} rounds"
    report.add(
        "commit_ms", median([1e3 * one for one in series["none"]]), unit="ms", goal=None, better="lower", how=how
    )
    for kind, goal, what in (("slow", 1.25, "are idle, send slowly or do not read"), ("busy", None, "never pause")):
        how = f"commit latency with {CLIENTS[kind]} clients that {what}, relative to none"
        report.add(
            f"{kind}_clients_ratio", ratio(series[kind], series["none"]), unit="", goal=goal, better="lower", how=how
        )
    report.warn_if_noisy("slow_clients_ratio", series["none"])


def main() -> int:
    """Run the benchmark and print its report."""
    arguments = make_parser(__doc__).parse_args()
    rounds, steps = (1, 5) if arguments.quick else (14, 100)
    report = Report("web")
    for cluster in (False,) if arguments.quick or binary() is None else (False, True):
        prefix, mode = ("cluster_", "with Redis") if cluster else ("", "on a single node")
        with training(cluster=cluster) as trainer:
            trainer.train(3 * steps)
        how = f"daemon memory {mode}, excluding slots, with http_listen off"
        report.add(f"{prefix}rss_off_mb", (trainer.peak_rss_mb, 0), unit="MB", goal=None, better="lower", how=how)
        with training(cluster=cluster, http_listen="127.0.0.1:0") as trainer:
            if cluster:
                trainer.train_with_clients(2 * steps, "slow")
                trainer.train_with_clients(2 * steps, "busy")
            else:
                measure_latency(report, trainer, rounds, steps)
        how = "the same with it on: the highest value with slow and busy clients"
        report.add(f"{prefix}rss_on_mb", (trainer.peak_rss_mb, 0), unit="MB", goal=RSS_GOAL_MB, better="lower", how=how)
    if binary() is None:
        report.note("No Redis server was found, so cluster mode was not measured.")
    if arguments.quick:
        report.note("--quick was used, so the results are not meaningful.")
    report.print(as_json=arguments.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
