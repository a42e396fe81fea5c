"""Replicas that are not equal. The trainer asserts at every resume that each rank has loaded its own bytes."""

import signal

from tests.site.registry import scenario
from tests.site.scenarios.membership import printed

JOB = {"shard_gb": 1, "data_parallel": True, "defect": "differ"}
EVERY_STEP = {"interval": "1 step"}
DEDUPLICATED = EVERY_STEP | {"deduplicate": "always"}
ON_DEMAND = {"interval": "10 steps"}
ADVICE = 'layout={"model.*": "own"}'


def kill(site, rank=-1, after=0):
    site.wait_until(lambda: site.step >= after, f"step {after}")
    site.sleep(0.5)
    site.send(signal.SIGKILL, site.ranks[rank % site.spec.world])
    return site.wait_for_resume().step


def notices(site):
    return [one.fields["why"] for one in site.log.find("per_rank_state") if "rank" in one.fields]


def expect_own_state(site):
    """Check that no step is refused, that the user gets one notice, and that a rank and a node can be lost."""
    site.wait_until(lambda: site.committed["memory"] >= 8, "step 8")
    assert notices(site) == ["optim.*.momentum differs between ranks, so each rank saves its own"]
    assert kill(site) >= 8
    if site.spec.nodes > 1:
        site.wait_for_commit("peer")
        site.lose(site.nodes[-1])
        site.boot()
        assert site.wait_for_resume().tier != "durable"
    site.wait_for_commit("memory")
    assert not site.log.find("quarantined") + site.log.find("shard_dropped") + site.log.find("steps_in_doubt")


def expect_report(site, tensor):
    def warned():
        found = site.log.find("unprotected")
        return {one.fields["rank"] for one in found if tensor in one.fields["why"] and ADVICE in one.fields["why"]}

    site.wait_until(lambda: len(warned()) == site.spec.world, "a warning on every rank")


def finish(site):
    site.wait_until(lambda: not any(node.supervisor.alive for node in site.nodes), "the end of the job")


def restart_daemon(site):
    site.send(signal.SIGKILL, site.nodes[-1].daemon)
    site.nodes[-1].start_daemon()


@scenario(**JOB, ranks_per_node=1, device=False, differing="optimizer word", settings=EVERY_STEP)
def own_optimizer_state_on_each_node(site):
    expect_own_state(site)


@scenario(**JOB, differing="optimizer word", settings=DEDUPLICATED)
def own_optimizer_state_is_not_deduplicated(site):
    expect_own_state(site)
    equal, differing = sorted({one.fields["bytes"] for one in site.log.find("divided")})
    assert differing == equal * 5 // 4, "only the tensor that differs is saved twice"


@scenario(nodes=[1], **JOB, differing="optimizer", settings=EVERY_STEP)
def own_optimizer_state_in_full_copies(site):
    expect_own_state(site)


@scenario(**JOB, ranks_per_node=1, differing="optimizer word", defect_at=14, steps=24, settings=EVERY_STEP)
def optimizer_state_begins_to_differ_after_a_daemon_restart(site):
    site.wait_until(lambda: site.committed["memory"] >= 5, "step 5")
    restart_daemon(site)
    expect_report(site, "'optim.0.w2.momentum'")
    finish(site)
    assert (site.committed["memory"], notices(site)) == (13, [])


@scenario(**JOB, defect_at=14, steps=32, settings=DEDUPLICATED)
def samples_of_deduplicated_weights_differ(site):
    site.wait_until(lambda: site.committed["memory"] >= 5, "step 5")
    expect_report(site, "'w0'")
    restart_daemon(site)
    finish(site)
    assert site.committed["memory"] == 13
    assert site.log.find("steps_in_doubt", before=14)
    assert all(printed(site, node, ADVICE) for node in site.nodes)


@scenario(nodes=[1], **JOB, device=False, defect_at=10, steps=20, settings=DEDUPLICATED)
def early_difference_leaves_a_checkpoint_beyond_doubt(site):
    expect_report(site, "'w0'")
    assert 0 < kill(site) < site.log.find("steps_in_doubt")[0].fields["first"]
    finish(site)


@scenario(nodes=[1], **JOB, differing="word", steps=12, settings=DEDUPLICATED)
def one_word_differs_before_deduplication(site):
    expect_report(site, "'w0'")
    finish(site)
    assert site.committed["memory"] == 0


@scenario(
    nodes=[1], **JOB, differing="word", defect_at=26, steps=45, settings=DEDUPLICATED | {"durable_every": "5 steps"}
)
def samples_miss_a_difference(site):
    """A later comparison of all bytes finds it, while a durable checkpoint from before is still kept."""
    expect_report(site, "'w0'")
    (doubt,) = site.log.find("steps_in_doubt")
    last = site.committed["memory"]
    assert 10 < doubt.fields["first"] <= 26 <= last
    site.sleep(10)
    assert site.committed["memory"] == last, "equal samples must not end the refusals"
    site.lose(site.nodes[0])  # with the job's history
    site.boot()
    assert 10 < site.wait_for_resume().step < doubt.fields["first"]
    finish(site)


@scenario(
    nodes=[1], **JOB, differing="word", defect_at=21, steps=50,
    settings=DEDUPLICATED | {"interval": "5 steps", "durable_every": "5 steps"},
)  # fmt: skip
def samples_miss_a_difference_while_every_snapshot_is_durable(site):
    expect_report(site, "'w0'")
    assert kill(site) == 20
    finish(site)


@scenario(nodes=[1], **JOB, device=False, differing="word", defect_at=12, steps=400, settings=DEDUPLICATED)
def all_bytes_are_compared_again_in_time(site):
    expect_report(site, "'w0'")
    assert site.log.find("steps_in_doubt")[0].fields["first"] <= 12
    site.sleep(600)
    finish(site)


@scenario(nodes=[1], **JOB, device=False, defect_at=13, steps=16, settings=ON_DEMAND)
def no_salvage_from_a_rank_that_has_begun_to_differ(site):
    assert kill(site, after=14) == 10
    assert "'w0' differed" in site.log.find("step_not_rescued")[0].fields["why"]
    finish(site)


@scenario(**JOB, ranks_per_node=1, device=False, defect_at=13, steps=16, settings=ON_DEMAND)
def no_salvage_from_a_node_that_has_begun_to_differ(site):
    no_salvage_from_a_rank_that_has_begun_to_differ(site)


@scenario(**JOB, ranks_per_node=1, device=False, differing="optimizer word", settings=ON_DEMAND)
def no_salvage_of_own_optimizer_state(site):
    assert kill(site, after=14) == 10


@scenario(nodes=[1], **JOB, device=False, differing="word", defect_at=18, steps=26, settings=ON_DEMAND)
def no_salvage_after_a_quarantine(site):
    assert kill(site, after=24) == 10
    finish(site)


@scenario(nodes=[1], **JOB, device=False, defect_at=10**6, settings=ON_DEMAND)
def salvage_from_an_equal_rank(site):
    assert kill(site, after=14) == 14
