"""When replications run: as often as their cost allows, and at once when training ends."""

import signal
from statistics import fmean

from tests.site.hardware import Rates
from tests.site.registry import scenario
from tests.site.spec import REFERENCE

SLOW_LINK = {
    "ranks_per_node": 1,
    "shard_gb": 4,
    "step_seconds": 6,
    "device": False,
    "rates": Rates(node_network=0.25, pin=0.03),
}
"""A replication takes 16 s. Host ranks pin nothing: that rate only makes pieces small, so a transfer can stop early."""
SPACED = {"copies_every": "2 min"}


def mean_seconds_at_risk(site, seconds):
    samples = []
    for _ in range(seconds):
        site.sleep(1)
        samples.append((site.step - site.committed["peer"]) * site.spec.step_seconds)
    site.log.add("at_risk", mean=fmean(samples))
    return fmean(samples)


def wait_for_round(site):
    before = site.committed["peer"]
    site.wait_until(lambda: site.committed["peer"] > before, "a replication")


def preempt(site, *nodes):
    site.send(signal.SIGTERM, *(process for node in nodes for process in (node.supervisor, node.daemon)))


@scenario(nodes=[2], **SLOW_LINK)
def slow_link_replicates_back_to_back(site):
    wait_for_round(site)
    assert mean_seconds_at_risk(site, 64) < 36


@scenario(nodes=[2], **REFERENCE)
def time_at_risk(site):
    for _ in range(3):
        wait_for_round(site)
    assert mean_seconds_at_risk(site, 200) <= 45


def lose_with_notice(site, seconds):
    node = site.nodes[1]
    before = site.committed["memory"]
    site.wait_until(lambda: site.committed["memory"] > before, "a commit")
    preempt(site, node)
    step = site.step
    site.wait_until(lambda: site.committed["peer"] >= step, "a replica of the last step", within=seconds)
    site.lose(node)
    site.boot()
    assert site.wait_for_resume().step >= step


@scenario(nodes=[2], **SLOW_LINK | {"shard_gb": 8, "rates": Rates(node_network=0.25, pin=0.1)}, settings=SPACED)
def announced_loss_between_rounds(site):
    """The durable write ends first, and the daemon stays for a replication of 32 s."""
    wait_for_round(site)
    site.sleep(20)
    lose_with_notice(site, 45)


@scenario(nodes=[2], **SLOW_LINK | {"rates": Rates(node_network=0.25, disk=0.05)})
def announced_loss_replaces_a_young_round(site):
    """A durable write takes longer than the notice."""
    for _ in range(2):
        wait_for_round(site)
    lose_with_notice(site, 22)


@scenario(nodes=[2], **SLOW_LINK, settings=SPACED)
def no_daemon_waits_for_replicas_without_a_survivor(site):
    wait_for_round(site)
    site.wait_for_commit("memory")
    preempt(site, *site.nodes)
    site.wait_until(lambda: not any(node.daemon.alive for node in site.nodes), "the daemons' exit", within=13)
    for node in list(site.nodes):
        site.lose(node)
        site.boot()


@scenario(nodes=[2], ranks_per_node=1, step_seconds=6, start_seconds=20, settings=SPACED)
def dead_rank_starts_a_replication(site):
    wait_for_round(site)
    site.wait_for_commit("memory")
    step = site.committed["memory"]
    site.send(signal.SIGKILL, site.ranks[1])
    site.wait_until(lambda: site.committed["peer"] >= step, "a replica of the last step", within=5)


@scenario(nodes=[3], ranks_per_node=1, settings=SPACED | {"node_lease": "2 min"})
def stopping_daemon_abandons_a_round_that_cannot_end(site):
    wait_for_round(site)
    site.wait_for_commit("memory")
    _, stopping, down = site.nodes
    site.send(signal.SIGKILL, down.daemon)
    site.send(signal.SIGTERM, stopping.daemon)
    site.wait_until(lambda: not stopping.daemon.alive, "the daemon's exit", within=50)
    stopping.start_daemon()
    down.start_daemon()
