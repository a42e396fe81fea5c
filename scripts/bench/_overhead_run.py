"""Run one benchmark job: start its daemons and ranks, and collect their records and traces."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from _ports import free_port
from _service import ROOT, Service
from _training import dlrover_segments

from baftd.errors import BaftError
from baftd.scheduling.events import Event, unpack_events
from baftd.wire.client import Connection
from baftd.wire.messages import (
    BubblesReply,
    BubblesRequest,
    PacingStatus,
    StatusReply,
    StatusRequest,
    TraceReply,
    TraceRequest,
)

__all__ = ["Job", "Record", "run_job"]

POLL_INTERVAL = 20.0
"""Seconds between polls of the daemon's trace, which keeps only recent steps."""


@dataclass
class Record:
    """The measurements of one job."""

    ranks: list[dict[str, Any]]
    pacing: list[PacingStatus] = field(default_factory=list)
    """Planner status at each poll."""
    bubbles: BubblesReply | None = None
    events: dict[tuple[int, int], list[Event]] = field(default_factory=dict)
    """Events by (rank, step), from that step boundary to the next."""
    counters: dict[str, int] = field(default_factory=dict)
    spans: set[tuple[str, float, float]] = field(default_factory=set)
    """Activity of all daemons as (kind, begin, end), in seconds of CLOCK_MONOTONIC."""

    @property
    def absent(self) -> dict[str, str]:
        """Return the methods that did not run, with the reasons."""
        return {name: why for rank in self.ranks for name, why in rank["absent"].items()}


@dataclass(frozen=True)
class Job:
    """A job to run. `settings` are daemon settings by name; None runs the job without baftd."""

    name: str
    ranks: int
    spec: dict[str, Any]
    seconds: float
    steps: int = 1_000_000
    methods: tuple[str, ...] = ()
    none_weight: int = 1
    settle: int = 0
    """Initial steps without other methods, while the daemon's planner converges."""
    settings: dict[str, str] | None = field(default_factory=dict)
    script: str = "_overhead_rank.py"
    """The rank's script, relative to this directory."""
    nodes: int = 1
    """Number of daemons, with ranks assigned round-robin. More than one needs a Redis server."""
    root: Path = ROOT
    """The checkout whose daemon and adapter run."""
    is_polled: bool = True
    """Whether to read the daemon's status and trace. That takes its CPU time, and needs this checkout's protocol."""


def run_job(job: Job, disk: Path) -> Record:
    """Run a job to completion. Raise RuntimeError with a rank's output if it fails."""
    with contextlib.ExitStack() as stack:
        settings = dict(job.settings or {})
        if job.nodes > 1:
            from scripts.harness.redis_server import RedisServer  # only multi-node jobs need it

            server = RedisServer(tcp=True)
            stack.callback(server.close)
            server.start()
            settings["redis"] = server.url
        services = [
            stack.enter_context(Service(durable=disk, settings={**settings, "node": f"bench-{number}"}, root=job.root))
            for number in range(job.nodes if job.settings is not None else 0)
        ]
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=disk)))
        return _run(job, services, scratch)


def _run(job: Job, services: Sequence[Service], scratch: Path) -> Record:
    service = services[0] if services else None
    spec = {
        **job.spec,
        "job": job.name, "baftd": service is not None, "daemon": service.pid if service else 0,
        "seconds": job.seconds, "steps": job.steps, "methods": list(job.methods),
        "none_weight": job.none_weight, "settle": job.settle,
        "scratch": str(scratch), "record": str(scratch / "record"),
    }  # fmt: skip
    environs = [each.environ for each in services] or [Service.plain_environ()]
    shared_env = {
        "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(job.ranks),
        "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1",
    }  # fmt: skip
    logs = [tempfile.TemporaryFile() for _ in range(job.ranks)]  # noqa: SIM115  # closed after the ranks exit
    command = [sys.executable, str(Path(__file__).parent / job.script), json.dumps(spec)]
    ranks = [
        subprocess.Popen(
            command, env={**environs[rank % len(environs)], **shared_env, "RANK": str(rank), "LOCAL_RANK": str(rank)},
            stdin=subprocess.DEVNULL, stdout=logs[rank], stderr=logs[rank],
        )
        for rank in range(job.ranks)
    ]  # fmt: skip
    record = Record([])
    polled = services if job.is_polled else ()
    segments = dlrover_segments()
    try:
        deadline = time.monotonic() + job.seconds + 300
        while running := [rank for rank in ranks if rank.poll() is None]:
            if any(rank.poll() for rank in ranks) or time.monotonic() > deadline:
                break
            with contextlib.suppress(subprocess.TimeoutExpired):
                running[0].wait(POLL_INTERVAL)
            for each in polled:
                _poll_daemon(record, each, job.name, first=each is service)
        failed = [number for number, rank in enumerate(ranks) if rank.poll() != 0]
        if failed:
            # The first rank to exit is the one that failed; the others lost their connection to it.
            number = next((n for n in failed if ranks[n].poll() is not None), failed[0])
            logs[number].seek(0)
            text = logs[number].read().decode(errors="replace")[-3000:]
            raise RuntimeError(f"job {job.name}: rank {number} exited with {ranks[number].poll()}:\n{text}")
        for each in polled:
            _poll_daemon(record, each, job.name, first=each is service)
        record.ranks = [json.loads((scratch / f"record.{rank}").read_text()) for rank in range(job.ranks)]
        return record
    finally:
        for rank in ranks:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)  # each rank creates its own process group
            if rank.poll() is None:
                rank.kill()
            rank.wait(10)
        for path in dlrover_segments() - segments:  # DLRover's saver outlives its trainers and leaks these
            path.unlink(missing_ok=True)
        for log in logs:
            log.close()


def _poll_daemon(record: Record, service: Service, name: str, *, first: bool) -> None:
    """Add a daemon's spans to `record` and, for the first daemon, its status and events.

    Skip jobs it does not know yet.
    """
    with Connection(service.socket, connect_timeout=5.0) as connection:
        status = connection.request(StatusRequest(job=name), 10.0)
        if first and isinstance(status, StatusReply):
            for job in status.jobs:
                record.counters = dict(job.counters)
                if job.pacing is not None:
                    record.pacing.append(job.pacing)
        try:
            trace = connection.request(TraceRequest(job=name), 30.0)
            bubbles = connection.request(BubblesRequest(job=name), 10.0)
        except BaftError:
            return
    if isinstance(trace, TraceReply):
        record.spans.update((span.what, span.begun / 1e9, (span.begun + span.duration) / 1e9) for span in trace.spans)
        for step in trace.steps if first else ():
            record.events[step.rank, step.step] = list(unpack_events(step.events))
    if first and isinstance(bubbles, BubblesReply):
        record.bubbles = bubbles
