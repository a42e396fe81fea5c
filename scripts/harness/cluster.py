"""Clusters on one machine: nodes with directories and a daemon each, one Redis, ranks placed on them, and their faults.

    with Cluster(2, zygote=zygote) as cluster:
        start = cluster.launch(["node-a", "node-a", "node-b", "node-b"], steps=1000)
        start.wait_committed(5)
        start.kill()
        assert cluster.launch(["node-b", "node-a", "node-b", "node-a"], steps=20).finish() >= 5

Nodes share the loopback network, or with `network=True` (root only) have one each, whose links can be cut.
"""

from __future__ import annotations

import itertools
import shutil
import signal
import string
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

from baftd.wire.keys import make_keys
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.namespaces import Namespace, Place, new_clocks
from scripts.harness.network import Network, needs_namespaces
from scripts.harness.numpy_trainer import TrainerProcess, state_digest
from scripts.harness.redis_server import RedisServer
from scripts.harness.zygote import Zygote

__all__ = ["PATIENCE", "Answer", "Cluster", "Node", "Start"]

PATIENCE = 60.0
"""Seconds for what takes one on a quiet machine."""

REDIS_PORT = 6379
"""Where each host has all ports for itself."""


@dataclass(frozen=True)
class Answer:
    """What a command of `baftd` said, and how it ended."""

    code: int
    output: str


class Node:
    """One machine: its directories, its daemon, the ranks that were placed on it."""

    def __init__(self, name: str, dirs: RunDirs, zygote: Zygote) -> None:
        self.name = name
        self.dirs = dirs
        self.zygote = zygote
        self.daemon = Daemon(dirs, zygote=zygote)
        self.ranks: list[TrainerProcess] = []

    def baftd(self, *arguments: str, timeout: float = PATIENCE) -> Answer:
        """Run the command line there."""
        with tempfile.TemporaryFile() as output:
            process = self.zygote.start(
                "baftd.cli.main", arguments, env=self.dirs.environ(), cwd=self.dirs.base, stdout=output, stderr=output,
                place=self.dirs.place,
            )  # fmt: skip
            try:
                code = process.wait(timeout)
            finally:
                process.kill()
                process.wait(10)
            output.seek(0)
            return Answer(code, output.read().decode(errors="replace"))

    def die(self) -> None:
        """Power off: every process ends at once, what was in memory is gone. `daemon.start()` is its next boot."""
        for rank in self.ranks:
            rank.process.kill()
        if self.daemon.running:
            self.daemon.kill()
        for rank in self.ranks:
            rank.wait()
        self.ranks.clear()
        shutil.rmtree(self.dirs.shm)
        self.dirs.shm.mkdir(mode=0o700)

    def freeze(self) -> None:
        """SIGSTOP to every process; `daemon.freeze` for the daemon alone."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """SIGCONT to every process."""
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        for process in (self.daemon.process, *(rank.process for rank in self.ranks)):
            if process is not None:
                process.send_signal(number)


class Start:
    """One start of a job: a process for each rank, on its node."""

    def __init__(self, ranks: list[TrainerProcess], steps: int, replicas: bool = False) -> None:
        """`replicas`: all ranks hold the same."""
        self.ranks = ranks
        self.steps = steps
        self._replicas = replicas

    def _digest(self, step: int, rank: int) -> str:
        return state_digest(step, 0 if self._replicas else rank)

    @property
    def committed(self) -> int:
        """The newest step that any rank has seen committed in memory."""
        for rank in self.ranks:
            rank.listen()
        return max(rank.committed for rank in self.ranks)

    @property
    def reached(self) -> int:
        """The newest step that all ranks have completed, if they were started with `tell`."""
        for rank in self.ranks:
            rank.listen()
        return min(int((rank.last("stepped") or {"step": 0})["step"]) for rank in self.ranks)

    def wait_committed(self, step: int, *, timeout: float = PATIENCE) -> int:
        """Until that step, or a later one, is committed in memory; which one."""
        wait_until(
            lambda: self.committed >= step,
            lambda: f"step {step} committed; the ranks said: {[rank.events[-2:] for rank in self.ranks]}",
            timeout=timeout,
        )
        return self.committed

    def resumed(self, *, timeout: float = PATIENCE) -> int:
        """Wait until all have resumed, compare each with an uninterrupted run; the step at which they go on."""
        found = [rank.last("resumed") or rank.wait_for("resumed", timeout) for rank in self.ranks]
        steps = {event["step"] for event in found}
        assert len(steps) == 1, f"the ranks go on at different steps: {found}"
        (step,) = steps
        for rank, event in zip(self.ranks, found, strict=True):
            assert event["digest"] == self._digest(step, rank.rank), f"rank {rank.rank} is not what it was at {step}"
        return int(step)

    @property
    def source(self) -> str:
        """The farthest tier from which a rank's state has come: `memory`, `peer` or `durable`; "": all begin anew."""
        found = {(rank.last("resumed") or {}).get("tier") for rank in self.ranks}
        return next((tier for tier in ("durable", "peer", "memory") if tier in found), "")

    def finish(self, *, timeout: float = PATIENCE) -> int:
        """Wait for the end of all, compare each with an uninterrupted run; the step at which they had begun."""
        first = self.resumed(timeout=timeout)
        for rank in self.ranks:
            assert rank.wait(timeout) == 0, f"rank {rank.rank}: {rank.events[-3:]}"
            last = rank.last("finished")
            assert last is not None, f"rank {rank.rank} did not say that it finished: {rank.events[-3:]}"
            assert last["digest"] == self._digest(self.steps, rank.rank), f"rank {rank.rank} ended with another state"
        return first

    def kill(self) -> None:
        """SIGKILL to all ranks that still run, as nearly at once as can be; wait for their end."""
        for rank in self.ranks:
            rank.process.kill()
        for rank in self.ranks:
            rank.wait()


class Cluster:
    """Nodes `node-a`, `node-b` ..., and a Redis server of their own."""

    def __init__(
        self,
        nodes: int,
        *,
        zygote: Zygote,
        network: bool = False,
        keys: bool | None = None,
        shared: bool = True,
        **settings: str,
    ) -> None:
        """Not started yet: use a with statement, which starts Redis and all daemons.

        network: each node, and `redis`, is a host of `self.network`. keys: daemons speak encrypted; None: with
        `network`, where they must. shared: one durable directory for all, else one each. settings: of all daemons,
        ranks and commands; with `redis=""` the nodes do not know one another.
        """
        self.nodes: dict[str, Node] = {}
        self._zygote = zygote
        self._settings = settings
        self._keys = network if keys is None else keys
        self._names = (f"node-{letter}" for letter in string.ascii_lowercase)
        self._incarnations = itertools.count(1)
        self._clocks: list[Namespace] = []
        self._starts: list[Start] = []
        self._stack = ExitStack()
        self._network = self._stack.enter_context(Network(["redis"])) if network else None
        if self._network is None:
            self.redis = RedisServer(tcp=True)
        else:
            self.redis = RedisServer(
                tcp=True, bind=self._network.address("redis"), port=REDIS_PORT, options={"protected-mode": "no"},
                launcher=Place(self._network.path("redis")).launcher(),
            )  # fmt: skip
        self._stack.callback(self.redis.close)
        self.base = Path(tempfile.mkdtemp(prefix="baftd-t", dir="/tmp"))
        self._stack.callback(shutil.rmtree, self.base)
        self.durable = self.base / "durable" if shared else None
        """The directory that all nodes share."""
        if self.durable is not None:
            self.durable.mkdir()
        for _ in range(nodes):
            self.add()

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    @property
    def network(self) -> Network:
        """Whose links can be cut."""
        assert self._network is not None, "these nodes share one network: Cluster(network=True)"
        return self._network

    def committed(self, node: str, job: str = "job", *, tier: str = "memory") -> int:
        """The newest step committed in memory, or in the `durable` tier, as this node's daemon knows it."""
        jobs = self.nodes[node].daemon.status().jobs
        return max((one.committed.get(tier, 0) for one in jobs if one.job == job), default=0)

    def last_copied(self, at: int) -> int:
        """The newest step that other nodes have copies of, where all ranks were killed as they waited behind step `at`.
        That one is completed, unless a rank had copied nothing of it yet."""

        def found() -> int:
            return at - any("event=step_not_rescued" in node.daemon.log for node in self.nodes.values())

        wait_until(lambda: all(self.committed(name, tier="peer") == found() for name in self.nodes), "the last copies")
        return found()

    def add(self, *, ahead: int = 0) -> Node:
        """One more node, with directories of its own; its daemon is not started. All its clocks are `ahead` seconds
        ahead (root only)."""
        name = next(self._names)
        dirs = RunDirs(**{"node": name, "redis": self.redis.url, "copies_every": "0 s", **self._settings})
        if "durable_url" not in self._settings:
            dirs.more["durable_dir"] = str(self.durable or dirs.durable)
        path = ""
        if ahead:
            needs_namespaces()
            self._clocks.append(new_clocks(ahead))
            path = self._clocks[-1].path
        if self._network is not None:
            self._network.add(name)
        dirs.place = Place(self._network.path(name) if self._network is not None else "", path, ahead)
        if self._keys:
            self._make_key(name, dirs.state / ".keys")
        node = self.nodes[name] = Node(name, dirs, self._zygote)
        return node

    def _make_key(self, name: str, directory: Path) -> None:
        """One list of allowed keys for all nodes, which grows with them."""
        allowed = self.base / "allowed"
        with allowed.open("a") as lines:
            lines.write(f"{name} {make_keys(directory).public}\n")
        (directory / "allowed").symlink_to(allowed)

    def replace(self, name: str) -> Node:
        """That machine is gone for good; a new one with empty memory and disks takes its place, and runs."""
        gone = self.nodes.pop(name)
        gone.die()
        gone.dirs.close()
        node = self.add()
        node.daemon.start()
        return node

    def launch(
        self,
        places: Sequence[str],
        *,
        steps: int,
        job: str = "job",
        each: Sequence[Mapping[str, Any]] = (),
        **options: Any,
    ) -> Start:
        """Start a job with a rank on each of these nodes, in the order of ranks. options: as for `TrainerProcess`.
        each: more of them, for each rank."""
        incarnation = f"{next(self._incarnations):032x}"
        ranks: list[TrainerProcess] = []
        start = Start(ranks, steps, options.get("replicas", False))
        self._starts.append(start)
        for rank, name in enumerate(places):
            node = self.nodes[name]
            ranks.append(
                TrainerProcess(
                    node.dirs, steps=steps, job=job, rank=rank, world=len(places), incarnation=incarnation,
                    zygote=self._zygote, **{**options, **(each[rank] if each else {})},
                )
            )  # fmt: skip
            node.ranks.append(ranks[-1])
        return start

    def logs(self) -> Iterator[tuple[str, str]]:
        """(title, end of the text) of every log of every node, and of Redis."""
        for node in self.nodes.values():
            for title, text in node.dirs.logs():
                yield f"{node.name} {title}", text
        if self.redis.log.exists():
            yield "redis", self.redis.log.read_text(errors="replace")[-5000:]

    def start(self) -> Cluster:
        """Redis, then all daemons."""
        self.redis.start()
        for node in self.nodes.values():
            node.daemon.spawn()
        for node in self.nodes.values():
            node.daemon.wait_ready()
        return self

    def close(self) -> list[str]:
        """End everything and remove all directories; names what was found running that nobody here had started."""
        for start in self._starts:
            for rank in start.ranks:
                rank.close()
        left = [line for node in self.nodes.values() for line in node.dirs.close()]
        for clocks in self._clocks:
            clocks.close()
        self._stack.close()
        return left

    def __enter__(self) -> Cluster:
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is not None:  # with the directories the logs go: the test's report keeps them
                for title, text in self.logs():
                    print(f"--- {title}\n{text}")
        finally:  # also where nobody reads the output any more
            left = self.close()
        assert kind is not None or not left, f"still running: {left}"
