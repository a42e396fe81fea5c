"""The two stages of the pipeline example, for tests of the web page."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from scripts.harness.daemon import Daemon
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Forked, Zygote


@contextmanager
def pipeline_job(
    zygote: Zygote, daemons: Sequence[Daemon], attempt: int, steps: int = 1_000_000
) -> Iterator[list[Forked]]:
    """Run one stage on each of the two daemons, which can be the same, and kill them on exit."""
    group = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "GLOO_SOCKET_IFNAME": "lo",
        "WORLD_SIZE": "2",
    }
    ranks = []
    for rank, daemon in enumerate(daemons):
        position = {"RANK": str(rank), "LOCAL_RANK": str(daemons[:rank].count(daemon))}
        with (daemon.dirs.base / f"attempt-{attempt}.log").open("ab") as log:
            process = zygote.start(
                "pipeline_gpt",
                ["--steps", str(steps), "--width", "64", "--blocks", "2"],
                env={**daemon.environ(incarnation=f"{attempt:032x}"), **group, **position},
                cwd=daemon.dirs.base,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        ranks.append(process)
    try:
        yield ranks
    finally:
        for process in ranks:
            process.kill()
        for process in ranks:
            process.wait(30)
