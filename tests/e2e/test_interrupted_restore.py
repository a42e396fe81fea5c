"""A rollback that is interrupted before it has fenced the job does not happen later."""

import json
import signal
import subprocess
import sys

import pytest

from baftd.errors import TryAgain
from baftd.wire.client import Connection
from baftd.wire.messages import RestoreRequest
from baftd.wire.messages.operator import RestoreQuery
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.support.deployment import deploy

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
@pytest.mark.parametrize("where", ["login host", "node"])
@pytest.mark.sample(1)
def test_interrupted_rollback_is_canceled(node_zygote, where, number):
    with Cluster(1, zygote=node_zygote, durable_every="1 h") as cluster:
        node = cluster["node-a"]
        attempt = cluster.launch([node.name], steps=1_000_000, pause=0.05, elements=1 << 16)
        attempt.wait_committed(2)
        step = json.loads(node.baftd("save", "--job=job", "--json").output)["step"]
        node.dirs.more["durable_rate"] = "1 kB/s"  # The write of the newest step does not finish.
        node.daemon.restart()
        wait_until(lambda: cluster.committed(node.name) > step + 5, "a newer step")
        host = node if where == "node" else cluster.add()
        command = [sys.executable, "-m", "baftd.cli.main", "restore", "--job=job", f"--step={step}", "--force"]
        with subprocess.Popen(command, env=host.dirs.environ(), stderr=subprocess.PIPE, text=True) as process:
            try:
                wait_until(lambda: len(list(cluster.durable.glob("job/step-*"))) == 2, "the write")
            finally:
                process.send_signal(number)
            _, output = process.communicate(timeout=60)
        assert number == signal.SIGKILL or "neither fenced nor rolled back" in output, output
        wait_until(lambda: "restore_canceled" in node.daemon.log, "the cancellation", timeout=60)
        attempt.wait_committed(cluster.committed(node.name) + 3)
        assert node.daemon.status().jobs[0].epoch == 1
        node.die()


def test_cancellation_that_is_early_or_late(node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=5, save=[2])
        with Connection(site.nodes[0].dirs.socket) as connection:
            assert not connection.request(RestoreQuery("early", cancel=True)).is_applied
            with pytest.raises(TryAgain, match="was canceled"):
                connection.request(RestoreRequest("job", step=2, command="early"))
            assert connection.request(RestoreRequest("job", step=2, command="late")).step == 2
            state = connection.request(RestoreQuery("late", cancel=True))
        assert state.is_applied
        assert "--step 5 --epoch 1" in state.changes
        assert site.train().start == 2
