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
from scripts.harness.numpy_trainer import TrainerProcess
from scripts.harness.redis_server import RedisServer, binary

JOB = "bench"
HTTP_ON = "127.0.0.1:0"
CLIENTS = {"slow": 200, "busy": 50}
STEP_SECONDS = 0.01
LATENCY_SECONDS = 50.0
RSS_GOAL_MB = 80.0


@contextlib.contextmanager
def running_daemons(nodes: int, **settings: str) -> Iterator[list[Daemon]]:
    """Start one daemon per node, with Redis if there are several. They share a durable directory."""
    with contextlib.ExitStack() as stack:
        if nodes > 1:
            settings["redis"] = stack.enter_context(RedisServer(tcp=True)).url
        dirs = [stack.enter_context(contextlib.closing(RunDirs(node=f"node-{n}", **settings))) for n in range(nodes)]
        yield [stack.enter_context(Daemon(one, durable_dir=str(dirs[0].durable))) for one in dirs]


@contextlib.contextmanager
def connected_clients(url: str, kind: Literal["slow", "busy"]) -> Iterator[None]:
    """Check that the page and the metrics are served, and then keep clients connected."""
    for path in ("/", *page_paths(JOB), "/metrics"):
        if (reply := fetch(url, path)).status != 200:
            raise RuntimeError(f"{path} returned {reply.status}: {reply.text}")
    with running_clients(url, JOB, kind, CLIENTS[kind]):
        yield
    fetch(url, "/healthz")  # returns once the server has worked off its backlog


# ---------------------------------------------------------------- memory


def peak_rss_mb(nodes: int, http_listen: str, *, quick: bool) -> float:
    """Return the highest memory of the first node's daemon, sampled while a job trains, is killed and resumes."""
    samples = []
    with running_daemons(nodes, http_listen=http_listen, durable_every="3 steps") as daemons:
        for attempt in (1,) if quick else (1, 2):
            options = {
                "incarnation": f"{attempt:032x}",
                "elements": 1000 if quick else 1_500_000,
                "wait_at": 7 * attempt,
            }
            with contextlib.ExitStack() as stack:
                ranks = [
                    stack.enter_context(TrainerProcess(one.dirs, steps=100, job=JOB, rank=rank, world=nodes, **options))
                    for rank, one in enumerate(daemons)
                ]
                for rank in ranks:
                    rank.wait_for("waiting", timeout=300)
                status = daemons[0].status()
                samples.append(status.rss_bytes)
                for kind in ("busy", "slow") if status.http_url and attempt == 2 else ():
                    with connected_clients(status.http_url, kind):
                        time.sleep(3)
                        samples.append(daemons[0].status().rss_bytes)
                for rank in ranks:
                    rank.kill()
    return max(samples) / 1e6


def measure_memory(report: Report, *, quick: bool) -> None:
    """Add the daemon's memory with the server off and on, on a single node and in a cluster."""
    if binary() is None:
        report.note("No Redis server was found, so cluster mode was not measured.")
    for nodes in (1,) if quick or binary() is None else (1, 2):
        prefix, mode = ("cluster_", "on one of two nodes") if nodes > 1 else ("", "on a single node")
        how = f"daemon memory {mode}, excluding slots, after durable writes, a kill and a resume; http_listen off"
        off = peak_rss_mb(nodes, "off", quick=quick)
        report.add(f"{prefix}rss_off_mb", (off, 0), unit="MB", goal=None, better="lower", how=how)
        how = "the same with http_listen on, and with busy and slow clients"
        on = peak_rss_mb(nodes, HTTP_ON, quick=quick)
        report.add(f"{prefix}rss_on_mb", (on, 0), unit="MB", goal=RSS_GOAL_MB, better="lower", how=how)


# ---------------------------------------------------------------- latency


def commit_latency(checkpointer: ArrayCheckpointer, steps: int) -> float:
    """Train, and return the mean time from the end of an update until its snapshot is committed."""

    def wait_for_commit() -> None:
        if not checkpointer.session.settle(60.0):
            raise RuntimeError("a snapshot was not committed within 60 s")

    latencies = []
    for _ in range(steps):
        checkpointer.step()
        time.sleep(STEP_SECONDS)
        with checkpointer.update():
            pass
        latencies.append(timed(wait_for_commit))
    return statistics.fmean(latencies)


def measure_latency(report: Report, *, quick: bool) -> None:
    """Add the commit latency with each kind of client, relative to that without clients."""
    steps, seconds = (3, None) if quick else (50, LATENCY_SECONDS)
    state = {"weight": np.ones(1 << 18, dtype=np.float32)}  # small, so that the event loop dominates the latency
    with (
        running_daemons(1, http_listen=HTTP_ON) as (daemon,),
        attach_arrays(JOB, state, settings=daemon.dirs.settings()) as checkpointer,
    ):
        checkpointer.resume()
        commit_latency(checkpointer, steps)
        url = daemon.status().http_url

        def with_clients(kind: Literal["slow", "busy"]) -> float:
            with connected_clients(url, kind):
                return commit_latency(checkpointer, steps)

        methods = {kind: partial(with_clients, kind) for kind in CLIENTS}
        methods["none"] = partial(commit_latency, checkpointer, steps)
        series = interleave(methods, 1, warm_up=0, seconds=seconds)
    how = f"mean of {steps} commits of 1 MiB without clients; median of {len(series['none'])} rounds"
    baseline = median([1e3 * seconds for seconds in series["none"]])
    report.add("commit_ms", baseline, unit="ms", goal=None, better="lower", how=how)
    for kind, goal, what in (("slow", 1.25, "are idle, send slowly or do not read"), ("busy", None, "never pause")):
        how = f"commit latency with {CLIENTS[kind]} clients that {what}, relative to none"
        measured = ratio(series[kind], series["none"])
        report.add(f"{kind}_clients_ratio", measured, unit="", goal=goal, better="lower", how=how)
    report.warn_if_noisy("slow_clients_ratio", series["none"])


def main() -> int:
    """Run the benchmark and print its report."""
    arguments = make_parser(__doc__).parse_args()
    report = Report("web")
    measure_memory(report, quick=arguments.quick)
    measure_latency(report, quick=arguments.quick)
    if arguments.quick:
        report.note("--quick was used, so the results are not meaningful.")
    report.print(as_json=arguments.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
