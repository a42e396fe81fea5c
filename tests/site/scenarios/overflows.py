"""Jobs with a loss scaler, whose weights stay finite while every update overflows."""

import signal

from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL, start, statuses
from tests.site.scenarios.rollback import EVERY_STEP, TWO_SLOTS, expect_rollback, expect_stop
from tests.site.spec import UNATTENDED

SCALED = SMALL | {"loss_scale": 16.0, "settings": EVERY_STEP, "step_seconds": 2}
VERDICT_SECONDS = 2 * (4 + 25) + 30
"""Four halvings, the overflows at the lowest scale, and time for the script to recover."""


def overflow_from(site, step):
    site.inject("overflow", every=step, once=True)
    site.wait_until(lambda: site.step >= step + 5, "a few overflows")
    assert not site.log.find("diverged")


def resume_after_verdict(site, within=VERDICT_SECONDS + 30):
    site.wait_until(lambda: site.log.find("diverged"), "the verdict", within)
    attempt = site.attempt
    site.wait_until(lambda: site.attempt > attempt, "the restart")
    site.wait_for_resume()
    return site.oracle.resumes[site.attempt].step


@scenario(nodes=[1, 2], **SCALED)
def stuck_in_overflows(site):
    assert expect_rollback(site, "overflow", 12, within=VERDICT_SECONDS) == 11
    assert site.log.find("durable", step=11)


@scenario(nodes=[2], **SCALED)
def overflows_recur(site):
    site.inject("overflow", every=12)
    expect_stop(site, 11)


@scenario(nodes=[1], **SCALED | {"settings": UNATTENDED | {"interval": "10 steps"}})
def overflows_with_rare_snapshots(site):
    assert expect_rollback(site, "overflow", 35, within=VERDICT_SECONDS) == 30


@scenario(nodes=[1], **SCALED | {"settings": TWO_SLOTS}, steps=60)
def overflows_leave_no_slot_for_another_snapshot(site):
    assert expect_rollback(site, "overflow", 12, within=VERDICT_SECONDS + 50) == 11
    assert statuses(site) == [0]


@scenario(nodes=[1], **SCALED | {"settings": EVERY_STEP | {"durable_every": "2 steps", "durable_keep": "1"}})
def retention_waits_for_the_verdict(site):
    overflow_from(site, 12)
    site.wait_until(lambda: site.step >= 30, "many durable writes")
    written = [event.fields["step"] for event in site.log.find("durable")]
    *_, earlier, before = sorted(step for step in written if step < 12)
    assert site.log.find("removed", step=earlier)
    assert not site.log.find("removed", step=before)


@scenario(nodes=[1], **SCALED | {"settings": EVERY_STEP | {"durable_every": "5 steps"}})
def restart_during_overflows(site):
    overflow_from(site, 12)
    site.send(signal.SIGKILL, site.ranks[0])
    assert resume_after_verdict(site) == 11


@scenario(nodes=[1], **SCALED | {"settings": EVERY_STEP | {"durable_every": "5 steps"}})
def daemon_restart_during_overflows(site):
    overflow_from(site, 12)
    (node,) = site.nodes
    site.send(signal.SIGKILL, node.daemon)
    site.wait_until(lambda: not node.daemon.alive, "the daemon's exit")
    node.start_daemon()
    assert resume_after_verdict(site) == 11


@scenario(nodes=[2], nnodes=(2, 2), **SCALED | {"settings": EVERY_STEP | {"durable_every": "5 steps"}})
def node_loss_during_overflows(site):
    first, *_ = start(site)
    overflow_from(site, 13)
    durable = max(event.fields["step"] for event in site.log.find("durable") if event.fields["step"] < 13)
    site.lose(first)
    assert durable <= resume_after_verdict(site, within=VERDICT_SECONDS + 90) < 13


@scenario(nodes=[1, 2], **SCALED, bad_batches=(1, 2, 3, 9, *range(15, 35), 40), steps=40)
def healthy_overflows(site):
    assert set(statuses(site)) == {0}
    assert site.attempt == 1
    assert not site.log.find("diverged")
    assert [event.fields["step"] for event in site.log.find("durable")][-1:] == [40]


@scenario(nodes=[1], **SCALED | {"settings": EVERY_STEP | {"slots": "2"}}, bad_batches=(5, 6, 7), save_at=7, steps=12)
def save_during_overflows_with_two_slots(site):
    assert statuses(site) == [0]
    assert site.log.find("durable", step=7)
