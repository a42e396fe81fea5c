"""One member is unreachable, slow or stalls: what status says, how the others replicate, and what a restore reads."""

import signal
from functools import partial

from tests.site.half_alive import KINDS
from tests.site.registry import scenario
from tests.site.spec import JOB, REFERENCE_RATES, UNATTENDED

TYPICAL = {"ranks_per_node": 1, "shard_gb": 11, "step_seconds": 6.0, "rates": REFERENCE_RATES}
THREE = {"nodes": [3], "nnodes": (3, 3), "settings": UNATTENDED, **TYPICAL}
PARITY = {"settings": UNATTENDED | {"redundancy": "parity"}}
PAIRS = UNATTENDED | {"redundancy": "parity", "parity_group": "2"}
OFTEN_DURABLE = {"settings": UNATTENDED | {"durable_every": "60s"}}
FEW_STEPS = 6
LINK_FAULTS = {
    "partition": KINDS["isolated_member"].begin,
    "blocked_port": KINDS["blocked_member"].begin,
    "blocked_output": KINDS["mute_member"].begin,
}


def settle(site, spares=0):
    site.wait_for_resume()
    for _ in range(spares):
        site.boot()
    for _ in range(2):
        site.wait_for_commit("peer")


def read_status(node):
    """Return the job's health and the text of its issues."""
    from baftd.inspection.health import job_health, job_issues

    status = node.status()
    return job_health(status, JOB), "\n".join(issue.text for issue in job_issues(status, JOB))


def expect_warning(site, text, nodes=None):
    for node in nodes or site.members:
        health, issues = read_status(node)
        assert health != "healthy", f"{node.name} calls the job healthy at step {site.step}, {site.committed}"
        assert text in issues, f"{node.name} does not say {text!r}: {issues}"


def holders(node):
    reports = node.service.jobs[JOB].replicas.placement.reports
    return reports[max(reports)].holders


def sender_to(site, holder):
    return next(node for node in site.members if holder.name in holders(node))


def steps_lost_with(site, node, within):
    site.lose(node)
    trained = site.step
    return trained - site.wait_for_resume(within=within).step


def impaired_member(site, impair, newest=None):
    """The others replicate around the member, the durable tier covers it, and replication returns to normal."""
    settle(site)
    victim, began = site.members[1], site.step
    usual = [holders(node) for node in site.members]
    impair(victim)
    site.sleep(140)
    lags = []
    for _ in range(40):
        site.sleep(10)
        lags.append((newest() if newest else site.step) - site.committed["peer"])
    print("lags", lags)
    assert sorted(lags)[len(lags) // 2] <= FEW_STEPS
    assert max(lags) <= 2 * FEW_STEPS
    assert site.committed["durable"] > began + 40, "the member's shards were not written again"
    expect_warning(site, f"node {victim.name} is left out")
    site.impair.end()
    site.wait_until(lambda: site.log.find("rejoined_replication"), "replicas of the member", within=360)
    site.sleep(60)
    assert [holders(node) for node in site.members] == usual
    for node in site.members:
        loss = node.status().jobs[0].node_loss
        assert (loss.tier, loss.why, loss.left_out, loss.late) == ("peer", "", "", False)


@scenario(**THREE)
def replication_around_a_blocked_port(site):
    impaired_member(site, site.impair.block_port)


@scenario(**THREE)
def replication_around_a_partitioned_node(site):
    impaired_member(site, site.impair.partition)


@scenario(**THREE | {"nodes": [4], "nnodes": (4, 4)})
def replication_around_a_slow_link(site):
    impaired_member(site, site.impair.slow_link)
    assert {read_status(node)[0] for node in site.members} == {"healthy"}


@scenario(**THREE | PARITY | {"nodes": [4], "nnodes": (4, 4)})
def parity_around_a_blocked_port(site):
    impaired_member(site, site.impair.block_port)


@scenario(**THREE | PARITY | {"nodes": [4], "nnodes": (4, 4)})
def parity_around_a_partitioned_node(site):
    impaired_member(site, site.impair.partition)


@scenario(**THREE | PARITY | {"nodes": [4], "nnodes": (4, 4)})
def parity_around_a_slow_link(site):
    impaired_member(site, site.impair.slow_link)


@scenario(**THREE | PARITY)
def node_lost_beside_a_slow_parity_member(site):
    """The two others form a group, and hold each other's parity."""
    settle(site, spares=1)
    victim = site.members[1]
    site.impair.slow_link(victim)
    site.sleep(100)
    expect_warning(site, f"node {victim.name} is left out")
    assert steps_lost_with(site, site.members[0], within=90) <= FEW_STEPS
    site.impair.end()


@scenario(**THREE | {"nodes": [4], "nnodes": (4, 4), "settings": PAIRS})
def parity_pairs_around_a_slow_link(site):
    """At first, neither node of the slow pair can tell whose link it is."""
    settle(site)
    victim = site.members[1]
    site.impair.slow_link(victim)

    def left_out():
        return [node for node in site.members if node.service.jobs[JOB].replicas.placement.left_out_until > 0]

    site.wait_until(lambda: left_out() == [victim], "the slow node alone to be left out", within=1200)
    site.sleep(40)
    assert site.step - site.committed["peer"] <= FEW_STEPS
    site.impair.end()


@scenario(**TYPICAL | PARITY | {"nodes": [3]})
def parity_waits_if_all_links_are_slow(site):
    for node in site.nodes:
        site.impair.slow_link(node, 0.055)
    site.wait_for_resume()
    site.wait_for_commit("peer", within=600)
    assert not site.log.find("left_out_of_replication")
    site.impair.end()


@scenario(**THREE)
def replication_with_a_stalling_daemon(site):
    """The daemon misses most snapshots, so the replicas are compared with the newest commit."""
    impaired_member(site, site.impair.stall, lambda: site.committed["memory"])


@scenario(**THREE)
def healthy_node_lost_beside_a_slow_link(site):
    """The lost node's replicas were on the slow node."""
    settle(site, spares=1)
    victim = site.members[1]
    sender = sender_to(site, victim)
    site.impair.slow_link(victim)
    site.sleep(90)
    expect_warning(site, f"node {victim.name} is left out")
    assert steps_lost_with(site, sender, within=90) <= FEW_STEPS
    site.impair.end()


@scenario(**THREE)
def node_lost_while_it_is_left_out(site):
    """It costs no more than if the last step with its replicas had been kept."""
    settle(site, spares=1)
    victim, replicated = site.members[1], site.committed["peer"]
    site.impair.block_port(victim)
    site.wait_until(lambda: site.committed["peer"] > replicated + 2, "a round without the node", within=120)
    site.lose(victim)
    assert site.wait_for_resume(within=120).step >= replicated
    site.impair.end()


@scenario(**THREE | {"local_disks": True})
def slow_node_is_awaited_without_shared_storage(site):
    """Nothing else would survive its loss."""
    settle(site)
    victim, replicated = site.members[1], site.committed["peer"]
    site.impair.slow_link(victim)
    site.sleep(150)
    assert site.committed["peer"] <= replicated + 1
    expect_warning(site, f"replication waits for {victim.name}")
    site.impair.end()


@scenario(**TYPICAL)
def slow_link_between_two_nodes_is_reported(site):
    settle(site)
    assert read_status(site.nodes[0])[0] == "healthy"
    site.impair.slow_link(site.nodes[1])
    site.sleep(90)
    expect_warning(site, "replication waits for n0, n1")
    site.impair.end()


@scenario(**TYPICAL | {"nodes": [3]})
def long_rounds_are_healthy(site):
    """All links are equally slow, so a round takes 200 s, and the replicated step gets twice as old."""
    for node in site.nodes:
        site.impair.slow_link(node, 0.055)
    site.wait_for_resume()
    while site.log.elapsed < 1200:
        site.sleep(20)
        assert read_status(site.nodes[0])[0] == "healthy", read_status(site.nodes[0])
    site.impair.end()


def lose_node_behind_a_slow_holder(site, steps_since_durable):
    """Return the durable step, the replicated step, and the node to lose, whose holder has just become slow."""
    settle(site, spares=1)
    site.members[0].save()
    durable = site.committed["durable"]
    site.wait_until(lambda: site.committed["peer"] >= durable + steps_since_durable, "newer replicas", within=2000)
    victim = site.members[1]
    sender = sender_to(site, victim)
    site.impair.slow_link(victim)
    return durable, site.committed["peer"], sender


def step_resumed_after_repair(site):
    site.sleep(240)
    assert len(site.oracle.resumes) == 1, "the restore has not waited"
    site.impair.end()
    return site.wait_for_resume(within=60).step


@scenario(**THREE)
def restore_redoes_steps_instead_of_a_slow_transfer(site):
    durable, _, sender = lose_node_behind_a_slow_holder(site, 2)
    site.lose(sender)
    assert site.wait_for_resume(within=120).step >= durable
    site.impair.end()


@scenario(**THREE)
def first_slow_transfer_makes_a_step_durable(site):
    """Otherwise the lost node's shards would have to cross the slow link, since a restore never starts over."""
    settle(site, spares=1)
    victim = site.members[1]
    sender = sender_to(site, victim)
    site.impair.slow_link(victim)
    site.wait_until(lambda: site.log.find("not_sent"), "a canceled transfer", within=60)
    site.wait_until(lambda: site.committed["durable"], "a durable step", within=20)
    assert not site.log.find("left_out_of_replication"), "the write has waited for the second holder"
    site.lose(sender)
    site.wait_for_resume(within=120)
    site.impair.end()


def impaired_pair(site, fault):
    """Neither node can be left out, so each may hold the only copy of the other's shards, behind the bad link."""
    settle(site, spares=1)
    healthy, victim = site.members
    getattr(site.impair, fault)(victim)
    durable = site.wait_until(lambda: site.committed["durable"], "a durable step", within=70)
    site.sleep(30)
    assert site.committed["durable"] == durable, "the write was repeated too soon"
    site.boot()
    site.lose(healthy)
    assert site.wait_for_resume(within=240).step >= durable
    site.impair.end()


for redundancy in ("auto", "parity"):
    for fault in ("partition", "block_port", "slow_link"):
        scenario(
            name=f"{fault}_in_{redundancy}_pair_makes_a_step_durable",
            nodes=[2],
            nnodes=(2, 2),
            settings=UNATTENDED | {"redundancy": redundancy},
            **TYPICAL,
        )(partial(impaired_pair, fault=fault))


def stranded_replicas(site, fault, seconds, node_rank):
    """A node is lost so soon after its holder's links have failed that no step is durable yet."""
    settle(site, spares=2)
    holder = site.members[node_rank]
    lost, replicated = sender_to(site, holder), site.committed["peer"]
    LINK_FAULTS[fault](site.impair, holder)
    site.sleep(seconds)
    site.lose(lost)
    assert site.wait_for_resume(within=300).step >= replicated
    site.wait_for_commit("memory")
    site.impair.end()


for nodes, redundancy in ((2, "auto"), (3, "auto"), (2, "parity")):
    for fault in LINK_FAULTS:
        for seconds, node_rank in ((1, 0), (9, 1), (17, 0)):
            scenario(
                name=f"loss_{seconds}_s_after_{fault}_among_{nodes}_with_{redundancy}",
                nodes=[nodes],
                nnodes=(nodes, nodes),
                settings=UNATTENDED | {"redundancy": redundancy},
                shard_gb=1,
            )(partial(stranded_replicas, fault=fault, seconds=seconds, node_rank=node_rank))


@scenario(**TYPICAL, settings={"durable_every": "1h"})
def failing_pair_keeps_a_recent_durable_step(site):
    settle(site)
    site.impair.partition(site.nodes[1])
    site.sleep(620)
    assert len(site.log.find("durable")) == 3 * len(site.nodes)
    site.impair.end()


@scenario(**TYPICAL, settings={"redundancy": "none"}, data_parallel=True)
def partition_without_redundancy_causes_no_write(site):
    settle(site)
    site.impair.partition(site.nodes[1])
    site.sleep(120)
    assert not site.committed["durable"]
    site.impair.end()


@scenario(**THREE | {"shard_gb": 1})
def abandoned_step_leaves_a_slow_link_to_the_restore(site):
    """Nothing is durable yet. A shard takes 80 s, and twice as long if the slow node still sends its own."""
    settle(site, spares=1)
    victim = site.members[1]
    sender = sender_to(site, victim)
    site.impair.slow_link(victim)
    site.wait_for_commit("memory")
    site.sleep(1)
    site.lose(sender)
    site.wait_for_resume(within=130)
    site.impair.end()


@scenario(**THREE | PARITY | {"shard_gb": 1})
def abandoned_parity_leaves_a_slow_link_to_the_restore(site):
    """The rebuild takes 80 s, and twice as long if the slow node still encodes the abandoned step."""
    settle(site, spares=1)
    site.impair.slow_link(site.members[1])
    site.wait_for_commit("memory")
    site.sleep(1)
    site.lose(site.members[0])
    site.wait_for_resume(within=140)
    site.impair.end()


@scenario(**THREE | {"settings": UNATTENDED | {"durable_every": "1h"}})
def restore_waits_for_a_slow_transfer_that_beats_redoing(site):
    _, replicated, sender = lose_node_behind_a_slow_holder(site, 100)
    site.lose(sender)
    assert step_resumed_after_repair(site) >= replicated


@scenario(**THREE)
def restore_waits_for_a_slow_transfer_if_storage_fails(site):
    _, replicated, sender = lose_node_behind_a_slow_holder(site, 2)
    site.impair.break_storage(next(node for node in site.members[::2] if node is not sender), "fail")
    site.lose(sender)
    assert site.wait_for_resume(within=1500).step >= replicated
    site.impair.end()


@scenario(**THREE)
def restore_waits_for_the_step_that_an_operator_selected(site):
    _, _, sender = lose_node_behind_a_slow_holder(site, 2)
    site.sleep(5)
    selected, survivor = site.committed["peer"], next(node for node in site.members[::2] if node is not sender)
    site.lose(sender)
    site.sleep(12)
    survivor.roll_back(selected)
    assert step_resumed_after_repair(site) == selected


def broken_storage(site, how):
    """Status names the node, and restores from memory and from replicas do not wait for its storage."""
    settle(site, spares=1)
    victim = site.members[1]
    site.impair.break_storage(victim, how)
    site.sleep(200)
    expect_warning(site, victim.name, site.members[::2])
    expect_warning(site, "durable write", [victim])
    site.send(signal.SIGKILL, site.ranks[0])
    trained = site.step
    assert trained - site.wait_for_resume(within=90).step <= FEW_STEPS
    site.wait_for_commit("peer")
    assert steps_lost_with(site, site.members[0], within=120) <= FEW_STEPS
    site.impair.end()


for how in ("fail", "hang"):
    scenario(name=f"storage_{how}s_on_one_node", **THREE | OFTEN_DURABLE)(partial(broken_storage, how=how))
