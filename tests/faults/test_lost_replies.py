"""A cluster works although every request to a daemon or to Redis is handled again after it has completed."""

from __future__ import annotations

import re
from typing import get_args

import pytest

from baftd.wire.messages.nodes import NodeRequest
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import PRELOAD, Zygote
from tests.site.scenarios.repeated_requests import REPEATED
from tests.support.lockstep import PROGRAMS, TIMEOUT, LockstepJob

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

READ_ONLY = {
    "CapacityRequest", "DigestRequest", "IdleProbe", "IdleQuery", "LeaseExpired", "ParticipationRequest", "ReachProbe",
    "RunProbe", "ShardSizeRequest", "ShardSourcesRequest",
}  # fmt: skip
UNUSED = {"peer": {"EncodeParityRequest", "Relay"}, "parity": {"Relay"}}
"""All other request types must occur here or in the simulated site, so a new one has to be added to a scenario.
A command sends `Relay`, not a daemon.
"""


@pytest.mark.parametrize(("nodes", "redundancy"), [(2, "peer"), pytest.param(3, "parity", marks=pytest.mark.full)])
def test_every_request_between_daemons_can_be_repeated(nodes: int, redundancy: str) -> None:
    settings = {"redundancy": redundancy, "durable_every": "1 h", "overhead_budget": "100%"}
    with (
        Zygote(*PRELOAD, "lockstep_trainer", "lose_replies", path=[PROGRAMS]) as zygote,
        Cluster(nodes, zygote=zygote, shared=False, **settings) as cluster,
    ):

        def train() -> LockstepJob:
            return LockstepJob(zygote, [node.dirs for node in cluster.nodes.values()])

        def run(*commands: str) -> None:
            for command in commands:
                result = cluster["node-a"].baftd(*command.split(), timeout=TIMEOUT)
                assert result.code == 0, result.output

        def wait_for(tier: str, step: int) -> None:
            wait_until(lambda: cluster.committed("node-a", tier=tier) >= step, f"{tier} step {step}", timeout=TIMEOUT)

        def pin_newest() -> bool:
            step = cluster.committed("node-a", tier="memory")
            return cluster["node-a"].baftd("pin", str(step), "--job", "job", timeout=TIMEOUT).code == 0

        with train():
            wait_for("peer", 3)
            cluster["node-b"].die()
        cluster["node-b"].daemon.start(timeout=TIMEOUT)
        with train() as job:
            assert job.resumed() >= 3
            run("save --job job --pin best", "fork --job job --label best --as forked", "verify --job forked")
            run("rm --job forked --yes", "unpin --job job --label best")
            assert "not running under" in cluster["node-a"].baftd("cancel", "--job=job", timeout=TIMEOUT).output
            cluster.redis.kill()
            run("save --job job")
            cluster.redis.restart()
            wait_until(lambda: cluster["node-a"].baftd("list").code == 0, "Redis", timeout=TIMEOUT)
            wait_for("memory", job.step + 5)
            cluster["node-a"].baftd("status")  # its exit code may still reflect the outage
        wait_until(pin_newest, "a pin on the last commit", timeout=TIMEOUT)
        with train() as job:
            pinned = job.resumed()
            wait_for("memory", pinned + 3)
            run(f"restore --job job --step {pinned} --force")
        with train() as job:
            assert job.resumed() == pinned
        paths = [path for node in cluster.nodes.values() for path in node.dirs.base.glob("daemon-*.log")]
        logs = "".join(path.read_text() for path in paths)
    assert "Traceback" not in logs
    assert "event=quarantined" not in logs
    missing = {kind.__name__ for kind in get_args(NodeRequest)} - set(re.findall(r"resent=(\w+)", logs))
    assert missing <= UNUSED[redundancy].union(READ_ONLY, *REPEATED.values())
