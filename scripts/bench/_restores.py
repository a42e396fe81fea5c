"""Two-rank jobs that are killed and restarted on a simulated cluster, for cluster.py.

Each node is a daemon on this machine, coordinated through Redis. Restart time is split into process start-up (imports
and array allocation) and baftd's share, which lasts until all ranks can train.
"""

from __future__ import annotations

import itertools
import json
import os
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import Literal

sys.path.append(str(Path(__file__).resolve().parents[2]))

from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote

__all__ = ["CASES", "SHARDS", "Case", "Jobs", "Restore", "jobs"]

STEPS = 2
"""Steps before the restart: one per slot."""
SHARDS = 2 * (STEPS + 2)
"""Memory needed when ranks swap nodes, in multiples of one rank's state: slots, one extra slot each, and arrays."""
COMMAND_TIMEOUT = 120.0
"""Seconds that a rank gets to execute a command."""
_SCRIPT = Path(__file__).parent / "ranks" / "cluster_arrays.py"


@dataclass(frozen=True)
class Case:
    """A failure scenario between two runs of a job."""

    name: str
    how: str
    lost: Literal["", "one", "all"] = ""
    """Which nodes lose their memory: none, the second one (which is replaced), or all."""
    swapped: bool = False
    """Whether the two ranks swap nodes on restart."""

    @property
    def durable(self) -> bool:
        """Return True if the scenario needs a durable checkpoint."""
        return bool(self.lost)


CASES = (
    Case("memory_same", "memory, same placement"),
    Case("memory_permuted", "memory, ranks swapped", swapped=True),
    Case("durable_same", "durable tier, same placement", lost="all"),
    Case("durable_permuted", "durable tier, ranks swapped", lost="all", swapped=True),
    Case("replaced", "one rank from memory, one on a new node from the durable tier", lost="one"),
)


@dataclass(frozen=True)
class Restore:
    """The phases of one restart, in seconds."""

    startup: float
    """From the first SIGKILL until the last rank has allocated its arrays. Does not involve baftd."""
    attach: float
    """From then until the last rank calls resume()."""
    resume: float
    """From then until the last rank has its state."""
    plain_copy: float
    """Baseline: both ranks concurrently read the same bytes from their files into the same arrays."""


class Rank:
    """A rank process that is driven through its stdin and stdout."""

    def __init__(self, node: Node, job: str, rank: int, world: int, incarnation: str, arguments: Sequence[str]) -> None:
        self.rank = rank
        self._log = Path(node.dirs.base, f"{job}-{rank}-{incarnation[-4:]}.log")
        environ = {"RANK": str(rank), "WORLD_SIZE": str(world), "BAFTD_INCARNATION": incarnation}
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, str(_SCRIPT), job, *arguments],
                env={**node.dirs.environ(), **environ}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
            )  # fmt: skip

    def send(self, command: str) -> None:
        """Send a command."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{command}\n".encode())
        self.process.stdin.flush()

    def receive(self) -> dict[str, float]:
        """Return the next reply. Raise `RuntimeError` on timeout or if the rank has exited."""
        assert self.process.stdout is not None
        ready, _, _ = select.select([self.process.stdout], [], [], COMMAND_TIMEOUT)
        line = self.process.stdout.readline() if ready else b""
        if not line:
            raise RuntimeError(f"rank {self.rank} did not reply:\n{self._log.read_text(errors='replace')[-4000:]}")
        reply: dict[str, float] = json.loads(line)
        return reply

    def kill(self) -> None:
        """Kill the process and wait for it."""
        self.process.kill()
        self.process.wait()
        for stream in (self.process.stdin, self.process.stdout):
            if stream is not None:
                stream.close()


class Jobs:
    """Runs two-rank jobs one after another."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._numbers = itertools.count(1)
        self._ranks: list[Rank] = []

    def measure(self, case: Case, nbytes: int) -> Restore:
        """Train, kill the ranks, apply the scenario and time the restart. The job's slots remain until `clear`."""
        cluster, job = self._cluster, f"bench-{next(self._numbers)}"
        nodes = list(cluster.nodes)[:2]
        self._start(job, nodes, nbytes)
        self._command("train")
        self._command("save" if case.durable else "train")  # uses the second slots, so that no prefaulting runs later
        # A transfer of the previous run would compete with the restore, but not with the baseline.
        wait_until(lambda: cluster.committed(nodes[0], job, tier="peer") == STEPS, "replicas", timeout=COMMAND_TIMEOUT)
        killed = monotonic()
        self.kill_ranks()
        if case.lost == "one":
            nodes[1] = cluster.replace(nodes[1]).name
        elif case.lost:
            self.clear()
        if case.lost:
            killed = monotonic()  # exclude the simulated reboot
        nodes = nodes[::-1] if case.swapped else nodes
        replies = self._start(job, nodes, nbytes)
        if any(reply["step"] != STEPS for reply in replies):
            raise RuntimeError(f"expected the ranks to resume from step {STEPS}, got {replies}")
        began, asked, resumed = (max(reply[key] for reply in replies) for key in ("began", "asked", "resumed"))
        files = self._files(job, nodes, durable=case.durable)
        if case.durable:
            for path in files:
                drop_page_cache(path)
        copied = max(reply["seconds"] for reply in self._command(*(f"copy {path}" for path in files)))
        self.kill_ranks()
        assert cluster.durable is not None
        shutil.rmtree(cluster.durable / job, ignore_errors=True)
        return Restore(began - killed, asked - began, resumed - asked, copied)

    def measure_reshard(self, nbytes: int, *, durable: bool) -> float:
        """Reshard `nbytes` from two nodes to three, and return the highest cost of a node relative to what it reads.

        The cost is the shared memory that a restore from the durable tier occupies, or else the bytes received.
        """
        cluster, job = self._cluster, f"bench-{next(self._numbers)}"
        nodes = list(cluster.nodes)

        def received() -> list[float]:
            return [cluster[name].daemon.status().counters["bulk_fetched"] for name in nodes]

        self._start(job, nodes[:2], nbytes, "sharded")
        self._command("save" if durable else "train")
        self.kill_ranks()
        if durable:
            self.clear()
        before = received()
        replies = self._start(job, nodes, nbytes, "sharded")
        if any(reply["step"] != 1 for reply in replies):
            raise RuntimeError(f"expected the ranks to resume from step 1, got {replies}")
        traffic = [after - start for after, start in zip(received(), before, strict=True)]
        self._command("train")  # fails if a rank has read wrong values
        self.kill_ranks()
        return max([reply["shm"] for reply in replies] if durable else traffic) / (nbytes / len(nodes))

    def _start(self, job: str, nodes: Sequence[str], nbytes: int, *options: str) -> list[dict[str, float]]:
        incarnation = f"{next(self._numbers):032x}"
        for rank, name in enumerate(nodes):
            node = self._cluster[name]
            self._ranks.append(Rank(node, job, rank, len(nodes), incarnation, [str(nbytes), *options]))
        return [rank.receive() for rank in self._ranks]

    def _command(self, *commands: str) -> list[dict[str, float]]:
        """Send one command per rank, or the same one to all, and return the replies."""
        for rank, command in zip(self._ranks, itertools.cycle(commands), strict=False):
            rank.send(command)
        return [rank.receive() for rank in self._ranks]

    def _files(self, job: str, nodes: Sequence[str], *, durable: bool) -> list[Path]:
        """Return the file that holds each rank's shard."""
        found = []
        for rank, name in enumerate(nodes):
            base = self._cluster.durable if durable else self._cluster[name].dirs.shm
            assert base is not None
            pattern = f"rank-{rank:05}.safetensors" if durable else f"rank-{rank:05}.slot-*"
            paths = [path for path in look_for(base, pattern) if job in path.parts]
            found.append(max(paths, key=lambda path: path.stat().st_blocks))  # other slots may be sparse
        return found

    def kill_ranks(self) -> None:
        """Kill all ranks."""
        while self._ranks:
            self._ranks.pop().kill()

    def clear(self) -> None:
        """Reboot every node, which empties its memory.

        The shutdown is clean because, after a power loss, the next daemon would wait for the old lease to expire. A
        real reboot takes longer than that anyway.
        """
        for node in self._cluster.nodes.values():
            node.daemon.terminate()
            node.die()
            node.daemon.spawn()
        for node in self._cluster.nodes.values():
            node.daemon.wait_ready()


def drop_page_cache(path: Path) -> None:
    """Evict a file from the page cache, so that it is read from disk."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(fd)


@contextmanager
def jobs() -> Iterator[Jobs]:
    """Start a three-node cluster to run jobs on, and remove it afterwards."""
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with Zygote() as zygote, Cluster(3, zygote=zygote, durable_every="1000000 steps", slots=str(STEPS)) as cluster:
        running = Jobs(cluster)
        try:
            yield running
        finally:
            running.kill_ranks()
            signal.signal(signal.SIGTERM, before)
