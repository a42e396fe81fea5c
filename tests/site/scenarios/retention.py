"""The durable checkpoints that stay as hours pass, and as space runs short."""

from tests.site.kernel import kernel
from tests.site.registry import scenario
from tests.site.scenarios.restores import durable_steps
from tests.site.system import replace


@scenario(nodes=[1], ranks_per_node=1, shard_gb=0.1, step_seconds=60, save_at=25)
def rollback_reaches_back_an_hour(site):
    site.wait_until(lambda: site.step >= 130, "two hours of training", within=3 * 3600)
    kept, now = durable_steps(site), site.step
    hour_old = [step for step in kept if 45 <= now - step <= 125]
    assert 25 in kept, kept
    assert set(hour_old) - {25}, kept
    assert len(kept) <= 8, kept
    site.nodes[0].roll_back(max(hour_old))
    assert site.wait_for_resume().step == max(hour_old)


@scenario(nodes=[2], ranks_per_node=1, shard_gb=0.1, local_disks=True, save_at=2, settings={"durable_every": "2 steps"})
def fullest_disk_decides_for_all(site):
    from baftd.storage.filesystem.tier import DirectoryTier

    def holders():
        return [node.name for node in site.nodes if any(node.settings.durable_dir.glob("job/step-2.e1/rank-*"))]

    def free_bytes(tier, real=DirectoryTier.free_bytes):
        return 1 if kernel.process.node is site.nodes[1] else real(tier)

    site.wait_until(lambda: site.committed["durable"] >= 12, "more checkpoints than are required")
    assert holders() == ["n0", "n1"]
    replace(DirectoryTier, free_bytes=free_bytes)
    site.wait_until(lambda: not holders(), "the removal of the requested step from both disks", within=30)
