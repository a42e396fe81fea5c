"""A job with a daemon of 0.4.0 can be looked at from a login host, but is not canceled in part."""

import sys
from contextlib import closing

import pytest

from scripts.harness.daemon import wait_until
from tests.compat.release import V040, start_release
from tests.compat.test_upgrades import make_cluster
from tests.e2e.test_operating import run
from tests.support.supervised import SupervisedRun


@pytest.mark.full
@pytest.mark.timeout(600)
def test_old_daemons_refuse_requests(tmp_path, node_zygote):
    with start_release(V040, tmp_path) as release, make_cluster(node_zygote, [release, node_zygote]) as cluster:
        old, new, host = *cluster.nodes.values(), cluster.add()
        old.zygote = node_zygote  # for commands
        with closing(SupervisedRun(old.dirs, [sys.executable, "-c", "pass"], "--job=j", "--nnodes=2")):
            wait_until(lambda: "node-a" in run(host, "nodes"), "the roster", timeout=60, pause=1)
            for one in (old, new, host):
                for job in ("j", "without-roster"):
                    assert "Upgrade the daemon" in run(one, f"cancel --job={job} --timeout=1s", 1)
            new.daemon.kill()
            assert "needs 1 more node" in host.baftd("status", "--job=j").output
