"""Replication and restores that must fill a fast link, and survive a slow one."""

from dataclasses import replace

from tests.site.registry import scenario
from tests.site.spec import REFERENCE, REFERENCE_RATES, TYPICAL

SLOW_LINK = REFERENCE | {"shard_gb": 80, "step_seconds": 30.0, "rates": replace(REFERENCE_RATES, node_network=1.25)}


def _time_rounds(site, count):
    """Return the seconds that the first `count` replications take. No transfer may be interrupted."""
    from baftd.daemon.replication.replicator import Replicator

    began, start = {}, Replicator.start

    def record(replicator, command):
        if command.checkpoint is not None:
            began.setdefault(command.checkpoint.step, site.log.elapsed)
        start(replicator, command)

    def rounds():
        commits = site.log.find("committed", tier="peer")
        return [*{one.fields["step"]: one.time - began[one.fields["step"]] for one in commits}.values()]

    Replicator.start = record
    site.wait_until(lambda: len(rounds()) >= count, f"{count} replications")
    site.log.add("rounds", seconds=rounds())
    for name in ("no_copies", "fetch_goes_on", "not_sent"):
        assert not site.log.find(name), site.log.find(name)[0]
    return rounds()


def _replace_node(site):
    """Return the seconds from the loss of a node until the job has resumed from its replicas."""
    lost_at = site.log.elapsed
    site.lose(site.nodes[-1])
    site.boot()
    assert site.wait_for_resume().step > 0
    site.log.add("replaced", seconds=site.log.elapsed - lost_at)
    return site.log.elapsed - lost_at


@scenario(nodes=[2], **REFERENCE | {"ranks_per_node": 2, "step_seconds": 10.0})
def concurrent_replication(site):
    """One stream for each shard would need 32 s, and as long again to allocate its buffer."""
    assert _time_rounds(site, 1)[0] <= 30


@scenario(nodes=[2], **REFERENCE, settings={"interval": "8 steps"})
def replication_fills_the_link(site):
    """The link needs 15.4 s. The first two rounds also allocate their buffers."""
    *first, third = _time_rounds(site, 3)
    assert max(first) <= 30, first
    assert third <= 20, third


@scenario(nodes=[2], **REFERENCE | TYPICAL | {"encrypted": True}, settings={"interval": "8 steps"})
def replication_with_tls(site):
    """Four streams need 14.7 s, and the link would need 3.5 s."""
    assert 13 <= _time_rounds(site, 3)[-1] <= 20


@scenario(nodes=[2], **REFERENCE | {"ranks_per_node": 1, "shard_gb": 384}, settings={"interval": "16 steps"})
def replication_of_one_huge_rank(site):
    """One stream would need 256 s."""
    assert _time_rounds(site, 1)[0] <= 40


@scenario(nodes=[2], **SLOW_LINK, settings={"interval": "2 steps", "durable_every": "10 h"})
def replication_on_a_slow_link(site):
    """The link needs 512 s."""
    assert _time_rounds(site, 1)[0] <= 540
    assert 512 <= _replace_node(site) <= 700
    for node in site.nodes:  # the final check cannot wait for two more rounds
        node.hardware.rates = REFERENCE_RATES


@scenario(nodes=[4], **REFERENCE, settings={"interval": "8 steps", "redundancy": "parity"})
def parity_at_real_size(site):
    """Each stream requests two pieces of 6 GB, so the site needs about 10 s for each of the other members."""
    assert _time_rounds(site, 3)[-1] <= 40
    assert _replace_node(site) <= 200  # a batch has two pieces here, and so a single stream
