"""Operate a single daemon, or two with Redis, through the command line."""

import json
import re
import shutil
from contextlib import ExitStack, contextmanager

from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import RunDirs, wait_until
from tests.support.programs.counter_job import run
from tests.support.tmpfs import small_tmpfs


def job_status(node: Node, *options: str) -> str:
    """Return the output of `baftd status`, with the wrapped lines under each job joined again."""
    return re.sub(r"\n {4}(?=\S)", " ", node.baftd("status", *options).output)


class Deployment:
    def __init__(self, nodes):
        self.nodes = nodes

    def train(self, **options):
        result = run(*(node.daemon for node in self.nodes), **options)
        wait_until(self._idle, "the daemons notice that the ranks have ended")
        return result

    def _idle(self):
        jobs = [job for node in self.nodes for job in node.daemon.status().jobs]
        return not any(client.state in ("training", "restoring") for job in jobs for client in job.clients)

    def cli(self, *arguments, job="job", code=0):
        answer = self.nodes[0].baftd(*map(str, arguments), *(("--job", job) if job else ()))
        assert code is None or answer.code == code, answer.output
        return answer.output

    def rows(self, job="job"):
        """Return (epoch, step) -> row of `baftd list` for every complete checkpoint."""
        rows = json.loads(self.cli("list", "--json", job=job))["rows"]
        return {(row["epoch"], row["step"]): row for row in rows if row["tiers"]}

    def wait_durable(self, *expected):
        """Wait until retention has left exactly these (epoch, step)."""

        def durable():
            return {key for key, row in self.rows().items() if "durable" in row["tiers"]}

        wait_until(lambda: durable() == set(expected), lambda: f"{expected} remain, not {sorted(durable())}")

    def restart(self):
        for node in self.nodes:
            node.daemon.restart()

    def reboot(self, *, lose_state=False):
        for node in self.nodes:
            node.die()
            if lose_state:
                shutil.rmtree(node.dirs.state)
        for node in self.nodes:
            node.daemon.start()


@contextmanager
def deploy(kind, zygote, **settings):
    """Start the daemons and yield a `Deployment`.

    `kind` is "memory" (no durable tier), "single", "tight_memory" (shared memory for one running job), "cluster", or
    "own_disks" (a cluster with a durable directory per node).
    """
    if kind in ("cluster", "own_disks"):
        with Cluster(2, zygote=zygote, shared=kind == "cluster", **settings) as cluster:
            yield Deployment(list(cluster.nodes.values()))
        return
    with ExitStack() as stack:
        dirs = RunDirs(**settings)
        stack.callback(dirs.close)
        if kind != "memory":
            dirs.more["durable_dir"] = str(dirs.durable)
        if kind == "tight_memory":
            stack.enter_context(small_tmpfs(dirs.shm, "7m"))
        node = Node("node-a", dirs, zygote)
        stack.callback(lambda: print(node.daemon.log))
        stack.enter_context(node.daemon)
        yield Deployment([node])
