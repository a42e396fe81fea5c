"""A node that needs an interim coordinator asks only its host."""

from tests.site.meter import Meter
from tests.site.registry import scenario


@scenario(nodes=[4], ranks_per_node=1, shard_gb=1)
def only_the_host_is_asked_for_an_interim_coordinator(site):
    site.wait_for_commit("peer")
    site.sleep(2)
    meter = Meter(site)
    host, *bystanders, cut_off = site.nodes
    site.redis.silent_for.add(cut_off.name)
    site.wait_until(lambda: site.log.find("interim_coordinator"), "an interim coordinator")
    site.wait_for_commit("memory", within=30)
    probes = meter.take()["messages"]["interim_probe"]
    assert probes[host.name] == 4
    assert [probes[node.name] for node in bystanders] == [1, 1], "only the host looks for members"
    site.redis.reconnect()


@scenario(nodes=[10], ranks_per_node=1, shard_gb=1, compile_seconds=10)
def nodes_wait_for_an_unknown_host_of_an_interim_coordinator(site):
    """Before the first commit, no node knows where rank 0 runs."""
    site.wait_for_resume()
    site.sleep(2)
    meter = Meter(site)
    site.redis.kill()
    site.wait_for_commit("memory", within=60)
    probes = meter.take()["messages"]["interim_probe"]
    assert [probes[node.name] for node in site.nodes[1:]] == [1] * 9
    site.redis.start()
