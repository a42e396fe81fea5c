"""Stalls as NCCL and HCCL present them: a host enqueues its collectives, and blocks elsewhere.

Node n1 is broken. There is one spare, so a trial that began with the first node would take one more attempt.
"""

from tests.site.scenarios._incidents import expect, expect_out, expect_suspects, recover, train, variants

ACCELERATORS = {"enqueues": True, "hang_timeout": 20}


def _break(site, effect, attempt):
    """Return the reason of the first incident. `attempt` must be the first without the broken node."""
    train(site)
    site.inject(effect, site.members[1], after=2)
    recover(site, attempt, within=700)
    return next(incident.reason for incident in site.nodes[0].incidents if not incident.is_ongoing)


def _expect_trial(site):
    expect_suspects(site)
    assert (site.roster.evicted, [*site.roster.set_aside]) == ({}, ["n1"])


@variants("three", "three attended", early_waits={2: "custom_backward"}, **ACCELERATORS)
def loader_stalls_while_a_rank_waits_in_megatrons_backward(site):
    _break(site, "hang", 3)
    expect(site, *[("hang", "n1")] * 2, evicted=["n1"])


@variants("three", early_waits={0: "dispatch"}, **ACCELERATORS)
def loader_stalls_while_a_waiting_rank_holds_the_gil(site):
    assert "n1 probably stalled" in _break(site, "hang", 3)
    _expect_trial(site)


@variants("three", "three hccl", **ACCELERATORS)
def host_stalls_below_forward(site):
    assert "n1 probably stalled: did not enter" in _break(site, "hang_in_forward", 3)
    _expect_trial(site)


@variants("three", early_waits={0: "fused_update"}, recorder="completed", **ACCELERATORS)
def host_stalls_below_forward_while_a_rank_waits_unseen(site):
    assert "n1 probably stalled: its device has no collective" in _break(site, "hang_in_forward", 3)
    _expect_trial(site)


@variants("three", early_waits={0: "fused_update"}, recorder="started", **ACCELERATORS)
def stalled_device_is_located(site):
    assert "n1 probably stalled: its device has not reached" in _break(site, "device_hang", 3)
    _expect_trial(site)


@variants("three", **ACCELERATORS)
def stalled_device_is_left_to_trials(site):
    assert "A stalled device cannot be located" in _break(site, "device_hang", 5)
    _expect_trial(site)


@variants("three", early_waits={0: "fused_update"}, recorder="completed", **ACCELERATORS)
def rank_that_waits_unseen_for_a_stalled_device_is_no_suspect(site):
    assert "A stalled device cannot be located" in _break(site, "device_hang", 4)
    _expect_trial(site)


@variants("roster", enqueues=True, library="nccl_unknown", ranks_per_node=2)
def unknown_errors_after_a_timeout_lead_to_trials(site):
    """The second stall at a place gets an hour, so the library's watchdog ends it, and the other ranks raise errors."""
    site.inject("dead_link", train(site, spares=2))
    recover(site, 4, within=1600)
    expect_suspects(site)
    assert site.roster.evicted == {}


@variants("three", "three attended", enqueues=True)
def link_error_of_all_nodes_evicts_none(site):
    assert "had a hardware error" in _break(site, "broken_link", None)
    assert site.attempt <= 4
    expect_out(site, "n1")
    assert site.roster.evicted == {}
