"""Daemons that reach Redis but not each other: members are replaced, and other nodes block nothing."""

import signal
from functools import partial

from tests.site import network
from tests.site.registry import scenario
from tests.site.scenarios._incidents import diagnoses, expect_out, expect_stop, recover
from tests.site.scenarios.around import read_status
from tests.site.scenarios.membership import SMALL, names, start
from tests.site.spec import JOB, UNATTENDED

LAGGING = {"ranks_per_node": 1, "shard_gb": 11, "step_seconds": 2.0, "start_seconds": 2}
"""A replication takes several steps, so the newest commit is lost with a node."""

IMPAIRMENTS = {
    "blocked": lambda site, node: site.impair.block_port(node),
    "mute": lambda site, node: site.impair.block(node, network.ANY),
    "isolated": lambda site, node: site.impair.partition(node),
    "stalling": lambda site, node: site.impair.stall(node, 7, every=8),
}


def _run_case(function, words, site):
    function(site, *words)


def each(cases, **spec):
    """Register a scenario for each case, which is a name and the fields of `Spec` that it adds."""

    def register(function):
        for name, fields in cases.items():
            run = partial(_run_case, function, name.split())
            label = f"{function.__name__}-{name.replace(' ', '-')}"
            scenario(name=label, **({"settings": UNATTENDED} | spec | fields))(run)
        return function

    return register


def leader(site):
    name = site.members[0].service.context.leaders[JOB]
    return next(node for node in site.members if node.name == name)


def followers(site):
    return [node for node in site.members if node is not leader(site)]


def crash(site, besides=()):
    """Kill a rank on a healthy node, so that the crash itself casts no suspicion on the impaired ones."""
    rank = next(rank for rank in site.ranks.values() if rank.node not in besides)
    site.send(signal.SIGKILL, rank)


def lose_with_newest_commit(site, node):
    site.wait_until(lambda: site.committed["memory"] > site.committed["peer"] + 1, "replicas that lag")
    site.lose(node)


def kinds(site):
    return {kind for node in site.nodes for kind, *_ in diagnoses(node)}


def blamed(site):
    """Return the nodes that have been called unreachable."""
    incidents = (incident for node in site.nodes for incident in node.incidents if incident.kind == "unreachable")
    return {name for incident in incidents for name in incident.suspects}


def resume_within(site, attempts, within=240):
    last = site.attempt + attempts
    site.wait_for_resume(within=within)
    assert site.attempt <= last, f"the job resumed in attempt {site.attempt}, and not by attempt {last}"
    assert "hang" not in kinds(site)


def add_bystander(site):
    """Start a daemon that has no part in the job."""
    node = site.boot()
    node.supervisor.exit(0)
    site.sleep(2)
    return node


# ---------------------------------------------------------------------- nodes outside the job


@each({how: {} for how in IMPAIRMENTS}, nodes=[3], nnodes=(3, 3), **LAGGING)
def bystander_delays_no_recovery(site, how):
    start(site)
    IMPAIRMENTS[how](site, add_bystander(site))
    lose_with_newest_commit(site, site.members[-1])
    resume_within(site, 1, within=40)
    expect_out(site)
    site.wait_for_commit("peer")
    assert not isinstance(saved := site.members[0].save(), Exception), saved
    site.impair.end()


@each({"plain": {}}, nodes=[3], **LAGGING)
def bystander_blocks_no_launch(site, _):
    start(site, spares=0)
    site.impair.block_port(add_bystander(site))
    lose_with_newest_commit(site, site.members[-1])
    site.boot()
    resume_within(site, 1)
    site.impair.end()


@each({"local": {"local_disks": True}, "shared": {}}, nodes=[3], nnodes=(3, 3), **LAGGING)
def participants_are_known_again_after_redis_is_emptied(site, _):
    start(site)
    site.impair.block_port(add_bystander(site))
    site.redis.kill()
    site.redis.start(empty=True)
    for _ in range(2):
        site.wait_for_commit("peer")
    lose_with_newest_commit(site, site.members[-1])
    resume_within(site, 1)
    site.impair.end()
    for node in site.nodes:  # The site reads every node's disk back.
        (node.settings.durable_dir / JOB).mkdir(parents=True, exist_ok=True)


@each({"blocked": {}}, nodes=[3], nnodes=(3, 3), **LAGGING)
def unknown_node_is_awaited_after_redis_is_emptied(site, _):
    """Nothing shows that the silent node lacks the newest step, and it is not the job's to evict."""
    start(site)
    stranger = add_bystander(site)
    site.impair.block_port(stranger)
    site.redis.kill()
    lose_with_newest_commit(site, site.members[-1])
    site.redis.start(empty=True)
    resumes, witness = len(site.oracle.resumes), site.members[0]
    site.wait_until(lambda: diagnoses(witness).count(("unreachable", stranger.name)) == 3, "three refusals")
    assert len(site.oracle.resumes) == resumes
    expect_out(site)
    site.impair.end()
    site.wait_for_resume()


@each({how: {} for how in IMPAIRMENTS}, nodes=[3], nnodes=(3, 3), **LAGGING)
def unreachable_spare_is_not_tried_for_ever(site, how):
    start(site)
    broken = site.nodes[-1]
    site.sleep(20)  # The spare that has waited longer goes first.
    site.boot()
    site.sleep(5)
    IMPAIRMENTS[how](site, broken)
    lose_with_newest_commit(site, site.members[-1])
    resume_within(site, 3)
    assert {*site.roster.evicted, *site.roster.set_aside} <= {broken.name}
    site.impair.end()


@each({how: {} for how in IMPAIRMENTS if how != "stalling"}, nodes=[3], nnodes=(3, 3), **SMALL)
def unreachable_spare_is_found_while_it_waits(site, how):
    start(site)
    broken = site.nodes[-1]
    site.sleep(20)  # The spare that has waited longer goes first.
    healthy = site.boot()
    IMPAIRMENTS[how](site, broken)
    site.wait_until(lambda: broken.name in site.roster.unavailable, "the finding", within=45)
    site.sleep(2)
    health, issues = read_status(site.members[0])
    assert (health, f"no contact with spare {broken.name}" in issues) == ("warning", True), issues
    site.lose(site.members[-1])
    resume_within(site, 1)
    assert healthy in site.members
    expect_out(site)
    site.impair.end()
    site.wait_until(lambda: not site.roster.unavailable, "the spare's return", within=30)


@each({"one": {}, "all": {}}, nodes=[2], nnodes=(2, 2), **SMALL)
def spares_are_not_blamed_for_unreachable_members(site, count):
    start(site, spares=2 if count == "all" else 1)
    for node in site.members[: 2 if count == "all" else 1]:
        site.impair.block_port(node)
    for _ in range(90):
        site.sleep(1)
        assert not site.roster.unavailable
    site.impair.end()


@each({"blocked": {}}, nodes=[3], nnodes=(3, 3), **SMALL)
def evicted_node_returns_in_place_of_an_unreachable_spare(site, _):
    """The spare is blocked too late to be found while it waits."""
    start(site)
    flaky, spare = site.ranks[0].node, site.nodes[-1]
    site.send(signal.SIGKILL, site.ranks[0])
    site.wait_for_resume()
    site.wait_for_commit("peer")
    site.impair.block_port(spare)
    site.send(signal.SIGKILL, site.ranks[0])
    site.wait_until(lambda: spare in site.members, "the eviction")
    resume_within(site, 4, within=300)
    assert flaky in site.members
    expect_out(site, spare.name)
    site.impair.end()


# ---------------------------------------------------------------------- members

SIZES = {str(size): {"nodes": [size], "nnodes": (size, size)} for size in (2, 3, 6)}
MEMBERS = {
    f"{how} {role} {size}": fields
    for how in IMPAIRMENTS
    for role in ("leader", "follower")
    for size, fields in SIZES.items()
}


def impair_member(site, how, role):
    victim = leader(site) if role == "leader" else followers(site)[-1]
    IMPAIRMENTS[how](site, victim)
    site.sleep(20)
    return victim


@each(MEMBERS, **SMALL)
def unreachable_member_is_replaced(site, how, role, _):
    start(site, spares=2)
    victim = impair_member(site, how, role)
    committed = site.committed["memory"]
    crash(site, besides=[victim])
    resume_within(site, 3)
    if how != "stalling":
        assert site.oracle.resumes[site.attempt].step >= committed, "the victim's shards could have been written"
        assert not site.log.find("passed_over"), "a rank has warned although no step was lost"
    is_tolerated = how == "stalling" and victim in site.members  # A restore may fit between two stalls.
    expect_out(site, *[] if is_tolerated else [victim.name])
    assert blamed(site) <= {victim.name}
    site.impair.end()


@each({name: {} for name in MEMBERS if name.endswith(" 3")}, nodes=[3], settings={}, **SMALL)
def unreachable_member_is_named_without_a_roster(site, how, role, _):
    start(site, spares=0)
    victim = impair_member(site, how, role)
    crash(site, besides=[victim])
    resumes = len(site.oracle.resumes)
    site.wait_until(lambda: len(site.oracle.resumes) > resumes or not victim.supervisor.alive, "the end", within=300)
    assert "hang" not in kinds(site)
    site.impair.end()
    if len(site.oracle.resumes) > resumes:
        assert how == "stalling"
        return
    for node in site.nodes:
        assert ("unreachable", victim.name) in diagnoses(node), (node.name, diagnoses(node))
    expect_stop(site, "the job could not resume", within=120)


@each({"blocked follower": {}, "isolated leader": {}}, nodes=[3], nnodes=(3, 3), settings={}, **SMALL)
def unreachable_member_is_named_without_a_spare(site, how, role):
    start(site, spares=0)
    victim = impair_member(site, how, role)
    crash(site, besides=[victim])
    site.wait_until(lambda: not any(node.supervisor.alive for node in site.nodes), "the end of the run", within=300)
    site.impair.end()
    assert kinds(site) == {"error", "unreachable"}
    expect_stop(site, f"node {victim.name} cannot be replaced, because there is no spare", within=1)


def cut(site, direction, one, other):
    if direction != "inbound":
        site.impair.block(one, other)
    if direction != "outbound":
        site.impair.block(other, one)


DIRECTIONS = ("both", "inbound", "outbound")
PAIRS = {f"{way} {name}": fields for way in DIRECTIONS for name, fields in (("roster", SIZES["3"]), ("plain", {}))}


@each(PAIRS, nodes=[3], **SMALL)
def third_member_leads_two_that_cannot_reach_each_other(site, direction, _):
    start(site, spares=0)
    one, (other, third) = leader(site), followers(site)
    cut(site, direction, one, other)
    site.sleep(20)
    crash(site, besides=[one, other])
    resume_within(site, 1)
    assert leader(site) is third
    site.impair.end()


@each({way: {} for way in DIRECTIONS}, **SIZES["2"], **SMALL)
def one_of_two_members_that_cannot_reach_each_other_is_replaced(site, direction):
    start(site, spares=2)
    pair = names(site)
    cut(site, direction, *site.members)
    site.sleep(20)
    crash(site)
    resume_within(site, 3)
    (evicted,) = site.roster.evicted
    assert evicted in pair
    site.impair.end()


@each({"both": {}}, **SIZES["3"], **LAGGING)
def spare_that_cannot_reach_its_replicas_is_replaced(site, _):
    start(site)
    spare = site.nodes[-1]
    site.sleep(20)
    site.boot()
    site.sleep(5)
    for node in followers(site):
        site.impair.partition(spare, node)
    site.wait_for_commit("peer")
    lose_with_newest_commit(site, site.members[(site.members.index(leader(site)) + 1) % 3])
    resume_within(site, 3)
    assert site.roster.evicted.keys() <= {spare.name}
    site.impair.end()


@each({"blocked": {}}, **SIZES["6"], **SMALL)
def two_unreachable_members_are_replaced_together(site, _):
    start(site, spares=2)
    site.members[0].save()
    victims = followers(site)[-2:]
    for node in victims:
        site.impair.block_port(node)
    crash(site, besides=victims)
    resume_within(site, 3)
    expect_out(site, *sorted(node.name for node in victims))
    site.impair.end()


@each({"all": {}}, **SIZES["3"], **SMALL)
def outage_between_all_daemons_leaves_no_node_evicted(site, _):
    start(site, spares=2)
    for node in site.nodes:
        site.impair.block_port(node)
    crash(site)
    attempt = site.attempt
    site.wait_until(lambda: site.attempt >= attempt + 6, "five failed attempts")
    site.impair.end()
    site.wait_for_resume(within=180)
    assert not site.roster.evicted, site.roster.evicted


@each({"blocked": {}}, **SIZES["3"], **SMALL)
def short_outage_evicts_no_member(site, _):
    start(site, spares=1)
    victim = impair_member(site, "blocked", "follower")
    crash(site, besides=[victim])
    site.wait_until(lambda: "unreachable" in kinds(site), "a failed attempt")
    site.impair.end()
    recover(site, within=60)
    expect_out(site)


@each({f"{how} {role}": {} for how in IMPAIRMENTS for role in ("leader", "follower")}, **SIZES["3"], **LAGGING)
def unreachable_replica_holder_does_not_block_a_restore(site, how, role):
    """Its neighbor is lost, so the spare needs the replicas that it holds, or else the durable step."""
    start(site, spares=2)
    site.members[0].save()
    site.wait_for_commit("peer")
    victim = leader(site) if role == "leader" else followers(site)[-1]
    IMPAIRMENTS[how](site, victim)
    site.lose(site.members[site.members.index(victim) - 1])
    resume_within(site, 3)
    assert blamed(site) | {*site.roster.evicted, *site.roster.set_aside} <= {victim.name}
    site.impair.end()
