"""The durable checkpoints that stay as hours pass."""

from tests.site.registry import scenario
from tests.site.scenarios.restores import durable_steps


@scenario(nodes=[1], full=True, ranks_per_node=1, shard_gb=0.1, step_seconds=60, save_at=25)
def rollback_reaches_back_an_hour(site):
    site.wait_until(lambda: site.step >= 130, "two hours of training", within=3 * 3600)
    kept, now = durable_steps(site), site.step
    hour_old = [step for step in kept if 45 <= now - step <= 125]
    assert 25 in kept, kept
    assert set(hour_old) - {25}, kept
    assert len(kept) <= 8, kept
    site.nodes[0].roll_back(max(hour_old))
    assert site.wait_for_resume().step == max(hour_old)
