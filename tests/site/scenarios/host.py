"""Digests and allocations use the cores of a large host."""

from tests.site.registry import scenario
from tests.site.spec import REFERENCE
from tests.site.system import replace


@scenario(nodes=[1], **REFERENCE, settings={"interval": "8 steps"})
def large_host(site):
    """One pass over the node's 384 GB takes 3.84 s at the speed of its memory."""
    from baftd.daemon.slots.files import SlotFiles

    digests, verify = [], SlotFiles.verify

    def timed_verify(*args, **options):
        start = site.log.elapsed
        shard = verify(*args, **options)
        digests.append((start, site.log.elapsed))
        return shard

    replace(SlotFiles, verify=timed_verify)
    site.wait_for_commit("memory", within=120)
    registered = site.log.find("declared")[0].time
    for slot, seconds in enumerate([6, 25]):
        backed = site.log.find("slot_backed", slot=slot)
        assert len(backed) == 8
        assert backed[-1].time - registered < seconds
    for _ in range(2):
        site.wait_for_commit("memory")
    starts, ends = zip(*digests[-8:], strict=True)
    site.log.add("node_digested", seconds=max(ends) - min(starts))
    assert 3.84 <= max(ends) - min(starts) < 5  # the ranks start up to 0.6 s apart
