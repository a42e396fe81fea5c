"""A cluster keeps the placement of 0.4.0 until its last daemon is upgraded, and then covers its racks."""

import pytest

from scripts.harness.daemon import wait_until
from scripts.harness.zygote import PRELOAD, Zygote
from tests.compat.release import RELEASES, start_release
from tests.compat.test_upgrades import assert_no_errors, launch, make_cluster, restart, run, wait_protected
from tests.support.lockstep import PROGRAMS, TIMEOUT


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("redundancy", "racks", "before", "after"),
    [
        ("peer", ["none"] * 4, ["b", "a", "d", "c"], "any 2 neighbors"),
        ("parity", "AABB", ["bcd", "acd", "abd", "abc"], "any one domain (A, B)"),
    ],
)
def test_the_placement_changes_with_the_last_daemon(tmp_path, redundancy, racks, before, after):
    [old] = [one for one in RELEASES if one.version.startswith("0.4.0")]
    with Zygote(*PRELOAD, "lockstep_trainer", path=[PROGRAMS]) as current, start_release(old, tmp_path) as release:
        cluster = make_cluster(current, [current, release, current, current], redundancy=redundancy)
        nodes = list(cluster.nodes.values())
        for node, rack in zip(nodes, racks, strict=True):
            node.dirs.more["domain"] = rack

        def holders():
            return ["".join(name[-1] for name in node.daemon.status().jobs[0].copies_on) for node in nodes]

        with cluster:
            with launch(cluster, current) as job:
                wait_protected(nodes[0], job)
                wait_until(lambda: holders() == before, "the old placement", timeout=TIMEOUT)
                status = run(nodes[0], "status")[1]
                assert ("survives" in status, "Upgrade them" in status) == (False, redundancy == "parity"), status
                restart(nodes[1], job, current)
                wait_until(lambda: after in run(nodes[0], "status")[1], "the new placement", timeout=TIMEOUT)
                replicated = wait_protected(nodes[0], job)
                nodes[0].die()
                nodes[1].die()
            cluster.replace("node-a")
            cluster.replace("node-b")
            with launch(cluster, current) as job:
                assert job.resumed() >= replicated
            assert_no_errors(cluster)
