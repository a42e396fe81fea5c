"""Attempts that end with an error or with the loss of a node: which node is suspected, and what happens to it."""

import signal

from tests.site.scenarios._incidents import (
    EVERYWHERE,
    diagnoses,
    expect,
    expect_out,
    expect_stop,
    expect_suspects,
    is_unattended,
    recover,
    train,
    variants,
)
from tests.site.scenarios.membership import names, printed


@variants("roster", "plain", "single", "roster gloo", "plain gloo", "roster hccl")
def only_the_crashed_node_is_suspected(site):
    node = train(site)
    site.inject("segfault", node, local_rank=0, once=True)
    recover(site, 2, within=40)
    expect(site, ("error", node.name))


@variants("roster sockets", "plain sockets")
def rank_that_aborts_right_after_a_crash_is_no_suspect(site):
    """The two deaths are too close to be put in order, so the crashed node may not be named either."""
    site.inject("segfault", train(site), local_rank=0, once=True)
    recover(site, 2, within=40)
    assert all(diagnoses(node) in ([("error", "n1")], [("unknown",)]) for node in site.members)
    expect_out(site)


@variants("roster", "roster attended", "roster gloo wide", "roster sockets")
def hardware_error_replaces_its_node_at_once(site):
    site.inject("ecc", train(site), local_rank=0)
    recover(site, 2, within=40)
    expect(site, ("hardware", "n1"), evicted=["n1"])


@variants("roster", "plain", "single attended")
def hardware_error_without_a_spare(site):
    node = train(site, spares=0)
    site.inject("ecc", node, once=True)
    recover(site, 2, within=40)
    expect(site, ("hardware", node.name))


@variants("roster", "roster attended", "roster gloo", "roster sockets wide")
def second_error_replaces_its_node(site):
    node = train(site)
    site.inject("out_of_memory", node, local_rank=0, once=True)
    site.wait_for_resume()
    site.inject("illegal_access", node, local_rank=0)
    recover(site, 3, within=40)
    expect(site, *[("error", "n1")] * 2, evicted=["n1"])


@variants("roster sockets wide")
def deaths_that_cannot_be_ordered_lead_to_a_trial(site):
    site.inject("segfault", train(site), local_rank=0)
    recover(site, within=120)
    expect_out(site, "n1")
    assert not any("n0" in one.suspects for one in site.nodes[0].incidents)


@variants("roster")
def second_death_replaces_its_node(site):
    site.inject("segfault", train(site), local_rank=0)
    recover(site, 3, within=60)
    expect(site, *[("error", "n1")] * 2, evicted=["n1"])


@variants("roster", "roster attended", "roster gloo", "roster sockets")
def node_fails_before_attaching(site):
    site.inject("missing_library", train(site), phases=("import",))
    site.send(signal.SIGKILL, site.ranks[0])
    recover(site, within=90)
    assert sorted(names(site)) == ["n0", "n2"]
    expect_out(site, "n1")


@variants("roster", "roster attended", "roster gloo")
def bad_spare_is_replaced_too(site):
    site.inject("illegal_access", train(site, spares=2))
    site.inject("missing_library", site.nodes[2], phases=("warm_up",))
    recover(site, 5, within=90)
    expect(site, *[("error", "n1")] * 2, *[("error", "n2")] * 2, evicted=["n1", "n2"])


@variants("roster", "roster attended")
def spare_has_the_same_hardware_error(site):
    for node in (train(site, spares=2), site.nodes[2]):
        site.inject("ecc", node)
    recover(site, 3, within=60)
    expect(site, ("hardware", "n1"), ("hardware", "n2"), evicted=["n1", "n2"])


@variants("roster")
def spare_has_the_same_error(site):
    """At first this looks like an error that follows its rank."""
    for node in (train(site, spares=2), site.nodes[2]):
        site.inject("illegal_access", node)
    recover(site, within=300)
    assert names(site) == ["n0", "n3"]


@variants("roster", "roster attended")
def bug_of_one_rank_protects_no_other_node(site):
    train(site, spares=2)
    bug = site.inject("bug", rank=1, after=4)
    site.wait_until(lambda: printed(site, site.nodes[0], "has followed node rank 1"), "the diagnosis", within=120)
    site.inject("illegal_access", site.nodes[0])
    site.wait_until(lambda: "n0" in site.roster.evicted, "an eviction", within=60)
    site.repair(bug)
    expect_out(site, "n0")


@variants("roster", "roster attended", "plain attended")
def lost_nodes_are_no_crash_loop(site):
    node = train(site)
    for _ in range(4):
        site.lose(node)
        site.boot()
        site.wait_for_resume()
        node = site.members[-1]
    recover(site, 5, within=30)
    assert [kind for kind, *_ in diagnoses(site.nodes[0])] == ["lost"] * 4


def _outage(site, *, tries_spares=False, **conditions):
    train(site)
    site.inject("no_data", **conditions)
    if is_unattended(site):
        site.sleep(60)
        if site.spec.nnodes and not tries_spares:  # A trial during which the outage ends would appear to have helped.
            site.wait_until(lambda: not site.roster.set_aside, "the end of a spare's trial", within=30)
        site.repair()
        site.wait_for_commit("peer" if site.spec.nodes > 1 else "memory", within=120)  # an attempt may just be starting
    else:
        expect_stop(site, "crash loop", within=120)
        deciding = [node for node in site.nodes if printed(site, node, "Not restarting")]
        assert deciding
        assert all(printed(site, node, "unattended") for node in deciding), "the setting is not named"
    if tries_spares:  # The trial during which the outage ends appears to have helped.
        assert not site.roster.evicted
        expect_out(site, *site.roster.history.action.set_aside)
    else:
        expect_out(site)


@variants(*EVERYWHERE, "roster gloo")
def data_outage(site):
    _outage(site, phases=("warm_up", "step"))


@variants("roster", "plain", "single")
def data_outage_before_attaching(site):
    """These errors have no text, so a broken network card would look the same."""
    _outage(site, tries_spares=bool(site.spec.nnodes), phases=("import", "step"))


@variants("roster", "roster attended", "three wide", "plain")
def data_outage_met_in_turn(site):
    _outage(site, in_turn=True)


@variants("roster", "roster attended")
def outage_that_moves_on_clears_an_evicted_node(site):
    site.inject("no_data", train(site))
    site.wait_until(lambda: site.roster.evicted, "an eviction", within=40)
    site.repair()
    site.inject("no_data", site.nodes[0], once=True)
    recover(site, 4, within=60)
    expect(site, *[("error", "n1")] * 2, ("shared_error", "n0"))


@variants("roster", "single")
def outage_is_retried_for_an_hour(site):
    train(site, spares=0)
    site.inject("no_data")
    site.sleep(3500)
    assert all(node.supervisor.alive for node in site.nodes)
    expect_stop(site, "crash loop", within=600)
    times = [one.time for one in site.log.find("struck")]
    assert times[-2] - times[-3] > 4 * (times[2] - times[1]), "the delays have not grown"


@variants("roster", "single", crash_loop_limit=2)
def explicit_crash_loop_limit_applies(site):
    train(site)
    site.inject("no_data")
    expect_stop(site, "crash loop", within=50)


@variants("roster", "plain", "single")
def run_that_has_never_trained_fails_quickly(site):
    site.inject("no_data")
    site.wait_for_resume()
    if site.spec.nnodes:
        site.boot()
    expect_stop(site, "crash loop", within=60)
    expect_out(site)


@variants("roster", "roster attended")
def health_check_finds_what_left_no_error(site):
    train(site).health_problem = "a link is down"
    site.send(signal.SIGABRT, *site.ranks.values())
    recover(site, 2, within=40)
    assert names(site) == ["n0", "n2"]
    expect(site, ("unhealthy", "n1"))


@variants("roster", "roster attended", "plain")
def ranks_that_abort_together_are_no_suspects(site):
    train(site)
    for attempt in (2, 3):
        site.send(signal.SIGABRT, *site.ranks.values())
        recover(site, attempt, within=40)
    expect(site, *[("unknown",)] * 2)
    expect_suspects(site)


@variants("roster")
def outage_counts_against_no_node(site):
    node = train(site)
    site.inject("no_data", once=True)
    recover(site, 2, within=40)
    site.inject("illegal_access", node, once=True)
    recover(site, 3, within=40)
    expect(site, ("shared_error", "n0", "n1"), ("error", "n1"))


@variants("roster")
def outage_hides_a_broken_node(site):
    """Before attaching, all errors look alike, and the outage has already used up the trials."""
    train(site)
    outage = site.inject("no_data", rank=1, phases=("import", "step"))
    site.wait_until(lambda: len(site.roster.history.tried) == 2, "a trial of both nodes", within=120)
    site.sleep(2)
    broken = site.inject("missing_library", site.members[1], phases=("import",)).node
    site.repair(outage)
    recover(site, within=300)
    expect_out(site, broken.name)


@variants("roster sockets wide")
def rank_that_aborts_at_once_is_no_suspect(site):
    """Its signal is seen only sometimes, so this takes several attempts."""
    site.inject("illegal_access", train(site, spares=0), local_rank=0, after=2)
    site.wait_until(lambda: site.attempt == 7, "six failures", within=150)
    site.repair()
    expect(site, *[("error", "n1")] * 6)


@variants("roster", "roster attended", "roster sockets wide", "roster gloo wide", "roster unknown")
def abort_with_a_hardware_error_replaces_its_node_at_once(site):
    site.inject("ecc_abort", train(site), local_rank=0)
    recover(site, 2, within=40)
    expect(site, ("hardware", "n1"), evicted=["n1"])


def _second_abort_replaces_its_node(site, effect):
    site.inject(effect, train(site), local_rank=0)
    recover(site, 3, within=60)
    expect(site, *[("error", "n1")] * 2, evicted=["n1"])


@variants("roster unknown", "roster unknown wide", "roster gloo")
def follower_of_an_abort_is_no_suspect(site):
    _second_abort_replaces_its_node(site, "unknown_abort")


@variants("roster unknown", "roster sockets wide")
def follower_of_an_abort_with_a_known_error_is_no_suspect(site):
    _second_abort_replaces_its_node(site, "illegal_access_abort")


@variants("roster unknown")
def follower_of_a_silent_abort_is_no_suspect(site):
    """The two failures are too close to be put in order, so a trial finds the node."""
    site.inject("silent_abort", train(site), local_rank=0)
    recover(site, within=120)
    expect_out(site, "n1")
    assert not any("n0" in incident.suspects for incident in site.nodes[0].incidents)


@variants("roster sockets", "roster unknown")
def second_error_of_the_script_replaces_its_node(site):
    site.inject("bug", train(site), local_rank=0)
    recover(site, 3, within=60)
    expect(site, *[("error", "n1")] * 2, evicted=["n1"])
