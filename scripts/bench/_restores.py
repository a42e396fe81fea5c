"""Jobs of two ranks that are killed and started again on the nodes of a cluster, for bench/cluster.py.

Nodes are daemons of their own on this machine, with a Redis server between them. What a start takes is told apart: the
ranks' own beginning (a process, its imports, its arrays), and from there on what baftd takes until all can train.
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
from scripts.harness.daemon import look_for
from scripts.harness.zygote import Zygote

__all__ = ["CASES", "SHARDS", "Case", "Jobs", "Restore", "jobs"]

STEPS = 2
"""Steps of the first start, as many as a rank has slots."""
SHARDS = 2 * (STEPS + 2)
"""Memory of a job whose ranks change places, in states of one rank: slots, one more slot each, and arrays."""
ANSWER_WITHIN = 120.0
"""Seconds for a rank to do what it was told."""
_SCRIPT = Path(__file__).parent / "ranks" / "cluster_arrays.py"


@dataclass(frozen=True)
class Case:
    """What happens between two starts of a job."""

    name: str
    how: str
    lost: Literal["", "one", "all"] = ""
    """Nodes whose memory is gone: the second one, for which another one comes, or all."""
    swapped: bool = False
    """Each rank starts where the other one was."""

    @property
    def durable(self) -> bool:
        """Whether the job must have been made durable."""
        return bool(self.lost)


CASES = (
    Case("memory_same", "memory, ranks where they were"),
    Case("memory_permuted", "memory, ranks on each other's node", swapped=True),
    Case("durable_same", "durable tier, ranks where they were", lost="all"),
    Case("durable_permuted", "durable tier, ranks on each other's node", lost="all", swapped=True),
    Case("replaced", "one rank from memory, one on a new node from the durable tier", lost="one"),
)


@dataclass(frozen=True)
class Restore:
    """Seconds of one start."""

    own: float
    """From the first SIGKILL until the last rank has its arrays and attaches: nothing of it is baftd's."""
    joined: float
    """From there until the last rank asks to resume."""
    resumed: float
    """From there until the last rank has its state, and trains."""
    copied: float
    """The same bytes from their files into the same arrays, by both ranks at once."""


class Rank:
    """One process."""

    def __init__(self, node: Node, job: str, rank: int, world: int, incarnation: str, nbytes: int) -> None:
        self.rank = rank
        self._log = Path(node.dirs.base, f"{job}-{rank}-{incarnation[-4:]}.log")
        environ = {"RANK": str(rank), "WORLD_SIZE": str(world), "BAFTD_INCARNATION": incarnation}
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, str(_SCRIPT), job, str(nbytes)],
                env={**node.dirs.environ(), **environ}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
            )  # fmt: skip

    def tell(self, word: str) -> None:
        """Have it do something."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{word}\n".encode())
        self.process.stdin.flush()

    def hear(self) -> dict[str, float]:
        """What it says next. Raises `RuntimeError` if that is nothing."""
        assert self.process.stdout is not None
        ready, _, _ = select.select([self.process.stdout], [], [], ANSWER_WITHIN)
        line = self.process.stdout.readline() if ready else b""
        if not line:
            raise RuntimeError(f"rank {self.rank} says nothing:\n{self._log.read_text(errors='replace')[-4000:]}")
        said: dict[str, float] = json.loads(line)
        return said

    def end(self) -> None:
        """SIGKILL and wait."""
        self.process.kill()
        self.process.wait()
        for stream in (self.process.stdin, self.process.stdout):
            if stream is not None:
                stream.close()


class Jobs:
    """Starts jobs of two ranks with `nbytes` each, one after the other."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._numbers = itertools.count(1)
        self._ranks: list[Rank] = []

    def measure(self, case: Case, nbytes: int) -> Restore:
        """Train a step, kill the ranks, let happen what the case says, start them again. The slots of
        the job stay until `clear`."""
        cluster, job = self._cluster, f"bench-{next(self._numbers)}"
        places = list(cluster.nodes)[:2]
        self._start(job, places, nbytes)
        self._all("train")
        self._all("save" if case.durable else "train")  # into their other slots: nobody touches pages any more then
        files = self._files(job, places, durable=case.durable)
        killed = monotonic()
        self.end()
        if case.lost == "one":
            cluster.replace(places.pop())
            places.append(list(cluster.nodes)[-1])
        elif case.lost:
            self.clear()
        if case.lost:
            killed = monotonic()  # how long a machine takes to boot is nobody's figure
        said = self._start(job, places[::-1] if case.swapped else places, nbytes)
        if any(one["step"] != STEPS for one in said):
            raise RuntimeError(f"the ranks were to go on at step {STEPS}: {said}")
        began, asked, resumed = (max(one[what] for one in said) for what in ("began", "asked", "resumed"))
        if case.durable:
            for path in files:
                forget(path)
        copied = max(one["seconds"] for one in self._all(*(f"copy {path}" for path in files)))
        self.end()
        assert cluster.durable is not None
        shutil.rmtree(cluster.durable / job, ignore_errors=True)
        return Restore(began - killed, asked - began, resumed - asked, copied)

    def _start(self, job: str, places: Sequence[str], nbytes: int) -> list[dict[str, float]]:
        incarnation = f"{next(self._numbers):032x}"
        for rank, name in enumerate(places):
            node = self._cluster[name]
            self._ranks.append(Rank(node, job, rank, len(places), incarnation, nbytes))
        return [rank.hear() for rank in self._ranks]

    def _all(self, *words: str) -> list[dict[str, float]]:
        """Tell each rank its word, or all the same one; what they say when they have done it."""
        for rank, word in zip(self._ranks, itertools.cycle(words), strict=False):
            rank.tell(word)
        return [rank.hear() for rank in self._ranks]

    def _files(self, job: str, places: Sequence[str], *, durable: bool) -> list[Path]:
        """Where the bytes of each rank lie."""
        found = []
        for rank, name in enumerate(places):
            base = self._cluster.durable if durable else self._cluster[name].dirs.shm
            assert base is not None
            pattern = f"rank-{rank:05}.safetensors" if durable else f"rank-{rank:05}.slot-*"
            found += [path for path in look_for(base, pattern) if job in path.parts][:1]
        return found

    def end(self) -> None:
        """Kill all ranks."""
        while self._ranks:
            self._ranks.pop().end()

    def clear(self) -> None:
        """Every node is shut down and boots: nothing is in memory any more. (One that loses its power boots for longer
        than its lease lasts; here its next daemon would wait for that.)"""
        for node in self._cluster.nodes.values():
            node.daemon.terminate()
            node.die()
            node.daemon.spawn()
        for node in self._cluster.nodes.values():
            node.daemon.wait_ready()


def forget(path: Path) -> None:
    """Let the kernel keep nothing of a file in memory, so that it is read from the disk."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(fd)


@contextmanager
def jobs() -> Iterator[Jobs]:
    """A cluster of three nodes for some jobs; everything is gone afterwards."""
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with Zygote() as zygote, Cluster(3, zygote=zygote, durable_every="1000000 steps", slots=str(STEPS)) as cluster:
        running = Jobs(cluster)
        try:
            yield running
        finally:
            running.end()
            signal.signal(signal.SIGTERM, before)
