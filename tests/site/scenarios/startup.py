"""The start of a job whose slots take many steps to pin."""

import signal

from tests.site.registry import scenario
from tests.site.spec import REFERENCE

FEW_RANKS = {**REFERENCE, "ranks_per_node": 3}


@scenario(nodes=[2], **FEW_RANKS)
def pinning_neither_stalls_nor_splits_ranks(site):
    site.wait_for_commit("memory", within=90)
    site.sleep(90)
    trained = site.log.elapsed - site.log.find("restored")[0].time
    assert trained - site.step * site.spec.step_seconds < 10
    sealed, committed = ({event.fields["step"] for event in site.log.find(name)} for name in ("sealed", "committed"))
    # Once all four slots are pinned and in use, a replication may free one between two ranks' ends of a step.
    out_of_slots = {
        event.fields["step"] for event in site.log.find("dead") if event.fields["why"].count(": step ") == 4
    }
    assert sealed - {max(sealed)} - out_of_slots <= committed


@scenario(nodes=[1], **FEW_RANKS, compile_seconds=70)
def restarted_ranks_pin_before_their_first_step(site):
    site.wait_for_commit("memory")
    site.send(signal.SIGKILL, site.ranks[0])
    site.wait_for_resume()
    skipped = len(site.log.find("skipped", kind="pinning"))
    site.wait_for_commit("memory")
    assert len(site.log.find("skipped", kind="pinning")) == skipped


@scenario(nodes=[1], **FEW_RANKS, save_at=2)
def save_waits_for_pinning(site):
    site.wait_until(lambda: site.log.find("durable", step=2), "the saved step", within=120)
