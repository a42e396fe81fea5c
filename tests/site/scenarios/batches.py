"""A node sends the reports of its ranks together, without delaying a commit."""

import msgpack

from tests.site.registry import scenario

RANKS = 4


def record_reports(site):
    """Return a list that gets (node, kind, ranks) for each kind and step in a call to Redis."""
    calls = []

    def observe(call):
        if call.kind == "job.report":
            ranks = {}
            for report in msgpack.unpackb(call.command[-1], raw=True)[b"said"]:
                ranks.setdefault((report[b"kind"].decode(), report[b"step"]), []).append(report[b"rank"])
            calls.extend((call.node.name, kind, sorted(found)) for (kind, _), found in ranks.items())

    site.redis.observer = observe
    return calls


@scenario(ranks_per_node=RANKS, shard_gb=1, skew=0.4)
def reports_are_batched(site):
    site.wait_for_commit("peer")
    calls = record_reports(site)
    site.sleep(3 * site.spec.step_seconds)
    site.nodes[0].save()
    for tier in ("memory", "peer", "durable"):
        batches = [ranks for node, kind, ranks in calls if (node, kind) == (site.nodes[0].name, tier)]
        assert batches
        assert batches == [[*range(RANKS)]] * len(batches), f"{tier}: {batches}"


@scenario(ranks_per_node=RANKS, shard_gb=1, skew=0.4, device=False)
def batches_delay_no_commit(site):
    """Host ranks digest their own shards, so a step can be committed as soon as the last rank has sealed it."""
    site.wait_for_commit("peer")
    site.sleep(3 * site.spec.step_seconds)
    step = site.committed["memory"]
    sealed_at = max(event.time for event in site.log.find("sealed", step=step))
    committed_at = min(event.time for event in site.log.find("committed", step=step, tier="memory"))
    assert 0 < committed_at - sealed_at < 0.01
