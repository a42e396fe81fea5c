"""An operator's life with a job of eight nodes, each of which has memory for five times its own state."""

import pytest

from scripts.harness.auto_parallel import environment
from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Zygote
from tests.support.auto_parallel import graph_zygote
from tests.support.sharded_cluster import JOB, MEMORY_FACTOR, NODES, ShardedCluster, recover_from_everything

TORCH_PROGRAM = "tests.support.programs.torch_sharded_job"
TORCH_STATE_BYTES = 6 << 20
PANGU_PROGRAM = "tests.support.programs.mindspore_pangu_job"
PANGU_STATE_BYTES = 5_900_000


def reshard(cluster, job, step, *flags):
    """Resume a job whose matrices were saved whole or by rows, by columns. Return the global state that it loads."""
    assert cluster.command("restore", f"--step={step}", *flags, job=job)["step"] == step
    with cluster.training(resumes_at=step, job=job, reshard=True, axis=1, gather_at=[step]) as launch:
        return launch.steps(0, "global")[step]


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_recover_convert_and_reshard(node_zygote):
    with (
        Zygote(TORCH_PROGRAM) as ranks,
        ShardedCluster(node_zygote, ranks, TORCH_PROGRAM, TORCH_STATE_BYTES) as cluster,
    ):
        pinned, epoch = recover_from_everything(cluster)
        selection = (f"--step={pinned}", f"--epoch={epoch}")
        assert cluster.command("verify")["ok"]

        cluster.command("fork", *selection, "--as=fork")
        exported = cluster.base / "exported"
        with cluster.training(resumes_at=pinned, job="fork"):
            cluster.command("export", *selection, "--format=dcp", f"--to={exported}")
        expected = cluster.assert_exact(gather_at=[pinned]).steps(0, "global")[pinned]
        assert {"up", "up.exp_avg", "up.exp_avg_sq", "up.step"} < expected["state"].keys()

        cluster.command("import", str(exported), job="imported")
        assert reshard(cluster, "imported", pinned) == expected

        del cluster.placement[NODES // 2 :]
        for node in cluster.placement:  # Each now has twice the state.
            node.dirs.more["memory_limit"] = f"{MEMORY_FACTOR * 2 * TORCH_STATE_BYTES} B"
        cluster.reboot()
        assert reshard(cluster, JOB, pinned, f"--epoch={epoch}") == expected


@pytest.mark.full
@pytest.mark.timeout(3000)
def test_pangu_recovers(node_zygote, run_dirs):
    with graph_zygote(PANGU_PROGRAM, path=[ROOT / "scripts/examples"]) as ranks:
        env = environment(run_dirs.base / "sockets") | {"GLOG_v": "3", "MS_DEV_RUNTIME_CONF": "new_pipeline:False"}
        with ShardedCluster(node_zygote, ranks, PANGU_PROGRAM, PANGU_STATE_BYTES, env) as cluster:
            recover_from_everything(cluster)
            cluster.assert_exact()
