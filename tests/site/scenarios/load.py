"""A busy Redis, a busy event loop and late ranks. See `costs.py`, and `test_growth.py` for large clusters."""

from itertools import pairwise

from tests.site.costs import REDIS_PRICES, price
from tests.site.kernel import kernel
from tests.site.registry import scenario
from tests.site.spec import REFERENCE, TYPICAL

TYPICAL_RANK = REFERENCE | TYPICAL | {"ranks_per_node": 1}


@scenario(ranks_per_node=1, shard_gb=1, start_seconds=1, step_seconds=1)
def work_takes_time(site):
    """Redis serves one call at a time, and a daemon answers only when its loop has done the earlier work."""
    site.wait_for_commit("memory")
    served = []
    site.redis.observer = lambda call: served.append((call, kernel.now))
    site.redis.slowdown = 1000
    site.sleep(5)
    site.redis.slowdown = 1
    scripts = [(at, 1000 * price(call.work, REDIS_PRICES)) for call, at in served if call.script]
    assert len(scripts) > 20
    assert all(later >= at + seconds - 1e-6 for (at, seconds), (later, _) in pairwise(scripts))

    began = kernel.now
    site.nodes[0].loop.charge(callbacks=100_000)
    site.nodes[0].status()
    assert kernel.now - began > 1


def _is_planned_probe(site, step):
    """Return whether the job has agreed to take no snapshot at `step`, in order to measure the cost of the others."""
    from baftd.checkpoint.model.cadence import is_probe

    schedules = [event.fields for event in site.log.find("interval") if event.fields["from_step"] <= step]
    return bool(schedules) and is_probe(step, schedules[-1]["probe"])


def _commit_every_step(site, steps):
    site.wait_for_commit("peer")
    first = site.step + 1
    site.wait_until(lambda: site.committed["memory"] >= first + steps, f"{steps} steps")
    committed = {event.fields["step"] for event in site.log.find("committed", tier="memory")}
    sealed = {event.fields["step"] for event in site.log.find("sealed")}
    due = {step for step in range(first, first + steps) if step in sealed or not _is_planned_probe(site, step)}
    missing = sorted(due - committed)
    assert not missing, f"steps {missing} were not committed"


@scenario(nodes=[3], **TYPICAL_RANK, jitter=0.5)
def late_ranks_cost_no_commit(site):
    """The latest of 3 ranks is 0.9 s late on average, like that of 2,048 with a jitter of 0.11 s."""
    _commit_every_step(site, 12)


@scenario(nodes=[8], **TYPICAL_RANK, jitter=0.5)
def late_ranks_cost_no_commit_for_long(site):
    _commit_every_step(site, 100)
