"""Operate a sharded job on eight nodes that each have memory for five times their own state.

A program trains until it is killed, without baftd unless it has the option `job`. It
passes its loss and state to `record` after each step.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import wait_until
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Zygote

NODES = 8
MEMORY_FACTOR = 5
TIMEOUT = 600.0
JOB = "job"

_serial = itertools.count()


def record(step: int, state: Mapping[str, np.ndarray], **values: object) -> None:
    """In a program, append a rank's weights and optimizer state to its records."""
    digests = {name: zlib.crc32(array.reshape(-1)) for name, array in state.items()}
    nbytes = sum(array.nbytes for array in state.values())
    with open(f"{os.environ['RANK']}.jsonl", "a") as file:
        print(json.dumps({"step": step, "state": digests, "bytes": nbytes, **values}), file=file)


class Launch:
    """One launch of a program, with one rank on each node."""

    def __init__(
        self,
        zygote: Zygote,
        program: str,
        nodes: Sequence[Node],
        directory: Path,
        env: Mapping[str, str],
        options: Mapping[str, object],
    ) -> None:
        directory.mkdir()
        self.ranks = []
        self._directory = directory
        group = {"WORLD_SIZE": str(len(nodes)), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        for rank, node in enumerate(nodes):
            (records := directory / f"{rank}.jsonl").touch()
            arguments = [json.dumps(options), str(records), str(TIMEOUT)]
            environ = {**node.dirs.environ(), **env, **group, "RANK": str(rank), "GLOO_SOCKET_IFNAME": "lo"}
            with (directory / f"{rank}.log").open("wb") as log:
                self.ranks.append(zygote.start(program, arguments, env=environ, cwd=directory, stdout=log, stderr=log))

    def output(self) -> str:
        return "\n".join(log.read_text(errors="replace")[-2000:] for log in sorted(self._directory.glob("*.log")))

    def steps(self, rank: int, kind: str = "local") -> dict[int, Any]:
        """Return a rank's records of one kind, by step."""
        *lines, _unfinished = (self._directory / f"{rank}.jsonl").read_text().split("\n")
        return {entry["step"]: entry for entry in map(json.loads, lines) if entry.get("kind", "local") == kind}

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        """Wait for `condition`, and fail as soon as a rank does."""

        def is_met() -> bool:
            assert not any(rank.poll() for rank in self.ranks), self.output()
            return condition()

        wait_until(is_met, lambda: f"{what}: {self.output()}", timeout=TIMEOUT, pause=0.2)

    def kill(self) -> None:
        for rank in self.ranks:
            rank.kill()
        for rank in self.ranks:
            rank.wait(TIMEOUT)


class ShardedCluster(Cluster):
    """A cluster in which no node can hold the whole job.

    Attributes:
        placement: The node of each rank in the next launch.
    """

    def __init__(
        self, daemons: Zygote, ranks: Zygote, program: str, state_bytes: int, env: Mapping[str, str] | None = None
    ) -> None:
        """`state_bytes` is the size of the smallest rank's weights and optimizer state."""
        limit = f"{MEMORY_FACTOR * state_bytes} B"
        super().__init__(NODES, zygote=daemons, memory_limit=limit, durable_every="1 h", overhead_budget="100%")
        self.placement = list(self.nodes.values())
        self._ranks = ranks
        self._program = program
        self._state_bytes = state_bytes
        self._env = env or {}
        self._launches: list[Launch] = []

    def command(self, *arguments: str, job: str = JOB) -> Any:
        """Run a baftd command that must succeed, and return its JSON document."""
        result = self.placement[0].baftd(*arguments, f"--job={job}", "--json", timeout=TIMEOUT)
        assert result.code == 0, result.output
        return json.JSONDecoder().raw_decode(result.output, result.output.index("{"))[0]

    def _start(self, **options: object) -> Launch:
        directory = self.base / f"launch-{next(_serial)}"
        return Launch(self._ranks, self._program, self.placement, directory, self._env, options)

    @contextlib.contextmanager
    def training(self, resumes_at: int, job: str = JOB, **options: object) -> Iterator[Launch]:
        """Launch a job, and wait until it has replicated a new step. Its ranks are killed when the block ends."""
        launch = self._start(job=job, **options)
        ranks = range(len(launch.ranks))
        try:
            launch.wait(lambda: all(map(launch.steps, ranks)), "the first step")
            assert {min(launch.steps(rank)) for rank in ranks} == {resumes_at + 1}
            self.wait_replicated(launch, resumes_at + 1, job)
            yield launch
        finally:
            launch.kill()
        if not options.get("reshard"):  # Another layout adds up its partial results in another order.
            self._launches.append(launch)

    def wait_replicated(self, launch: Launch, step: int, job: str = JOB) -> None:
        node = self.placement[0].name
        launch.wait(lambda: self.committed(node, job, tier="peer") >= step, f"the replication of step {step}")

    def reboot(self) -> None:
        """Cut the power of all nodes and of Redis, and start the nodes of `placement` again."""
        for node in self.nodes.values():
            node.die()
        self.redis.restart(empty=True)
        for node in self.placement:
            node.daemon.spawn()
        for node in self.placement:
            node.daemon.wait_ready()

    def assert_exact(self, **options: object) -> Launch:
        """Train without baftd, compare every rank's every step so far with that run, and return it."""
        last = max(max(launch.steps(rank)) for launch in self._launches for rank in range(NODES))
        reference = self._start(**options)
        try:
            reference.wait(lambda: all(last in reference.steps(rank) for rank in range(NODES)), "the reference")
        finally:
            reference.kill()
        for rank in range(NODES):
            expected = reference.steps(rank)
            assert expected[last]["state"] != expected[1]["state"]
            assert expected[last]["bytes"] >= self._state_bytes
            for number, launch in enumerate(self._launches):
                for step, entry in launch.steps(rank).items():
                    assert entry == expected[step], f"launch {number}, rank {rank}, step {step}"
        return reference


def recover_from_everything(cluster: ShardedCluster) -> tuple[int, int]:
    """Take a new job through each kind of recovery, and return the step and the epoch that it has pinned at the end.

    The branch that the rollback abandons may have a durable checkpoint of the same step.
    """
    # A crash, as in the README.
    with cluster.training(resumes_at=0) as launch:
        early = cluster.command("save", "--pin=early")["step"]
        cluster.wait_replicated(launch, early + 1)
    restored = cluster.command("restore")
    assert restored["step"] > early
    assert _tiers(restored) == {"memory"}

    # A lost node. The command runs on its empty replacement.
    with cluster.training(resumes_at=restored["step"]) as launch:
        lost = cluster.placement[0]
        replicated = cluster.committed(lost.name, tier="peer")
        lost.daemon.kill()
    cluster.placement[0] = cluster.replace(lost.name)
    restored = cluster.command("restore")
    assert restored["step"] >= replicated

    # A reboot of all nodes.
    with cluster.training(resumes_at=restored["step"]):
        saved = cluster.command("save")["step"]
        for node in cluster.placement:
            node.daemon.kill()
    cluster.reboot()
    restored = cluster.command("restore")
    assert restored["step"] >= saved
    assert _tiers(restored) == {"durable"}

    # A rollback, while the job's newer steps fill the memory.
    with cluster.training(resumes_at=restored["step"]):
        assert cluster.command("restore", f"--step={early}", "--force")["step"] == early

    # A crash, after which every rank is on another node.
    with cluster.training(resumes_at=early) as launch:
        cluster.placement = [cluster.placement[rank] for rank in (5, 3, 7, 0, 6, 2, 1, 4)]
    restored = cluster.command("restore")
    assert restored["step"] in launch.steps(0)
    with cluster.training(resumes_at=restored["step"]):
        pinned = cluster.command("save", "--pin=late")
    return pinned["step"], pinned["epoch"]


def _tiers(plan: Mapping[str, Any]) -> set[str]:
    return {source["tier"] for source in plan["sources"]}
