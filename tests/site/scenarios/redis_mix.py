"""Record what the daemons of a healthy job ask of Redis. `scripts/bench/_nodes_redis.py` repeats it at any size."""

import json
from functools import partial

from tests.site.kernel import kernel
from tests.site.meter import Meter
from tests.site.registry import scenario
from tests.site.spec import REFERENCE, TYPICAL, UNATTENDED

JOB = REFERENCE | TYPICAL | {"settings": UNATTENDED, "health_check": False, "polls_slowly": False}


def record(warm_up, steps, site):
    """Print each node's number of calls by kind, its rank reports, and the arguments of its roster reports."""
    site.wait_for_commit("peer")
    site.wait_until(lambda: site.committed["memory"] >= warm_up, "the warm-up")
    site.sleep(site.spec.step_seconds / 2)
    meter = Meter(site)
    count, began, first_step = site.redis.observer, kernel.now, site.committed["memory"] + 1
    reports = {node.name: [] for node in site.members}
    roster_reports = {node.name: [] for node in site.members}

    def observe(call):
        count(call)
        if call.kind == "job.report":
            reports[call.node.name].append((kernel.now - began, call.command[-1].hex()))
        elif call.kind == "roster.sync":
            roster_reports[call.node.name].append(next(word for word in call.command if isinstance(word, bytes)).hex())

    site.redis.observer = observe
    site.sleep(steps * site.spec.step_seconds)
    assert site.committed["memory"] == first_step + steps - 1
    figures = {
        "steps": steps,
        "first_step": first_step,
        "step_seconds": site.spec.step_seconds,
        "calls": meter.take()["redis_calls"],
        "reports": reports,
        "roster_reports": roster_reports,
    }
    print("figures", json.dumps(figures))


scenario(name="redis_mix", nodes=[3], nnodes=(3, 3), **JOB)(partial(record, 8, 10))
scenario(name="brief_redis_mix", nodes=[2], nnodes=(2, 2), **JOB)(partial(record, 3, 2))
