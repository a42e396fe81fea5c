"""What the loss of a node costs a job that has a spare."""

from tests.site.registry import scenario
from tests.site.scenarios.membership import printed, start

LARGE = {"nnodes": (2, 2), "ranks_per_node": 1, "shard_gb": 12, "start_seconds": 0.5, "health_check": False}


def restart_time(site):
    return printed(site, site.nodes[0], "Restart 1")[0].time


def lose_a_node(site):
    """Check that the restart waits neither for another step nor for a pass over a shard. Return the steps redone."""
    node = start(site)[1]
    site.wait_for_commit("memory")
    site.sleep(1)
    reached = site.step
    site.lose(node)
    resumed = site.wait_for_resume(within=40)
    (verified,) = site.log.find("verified_early", rank=0)
    assert verified.fields["step"] == resumed.step
    assert verified.time < site.log.find("told_to_end")[0].time
    assert site.log.find("told_to_end")[0].time < site.log.find("rank_died_elsewhere")[0].time + 1
    assert site.log.find("restore_plan")[-1].fields["seconds"] < 0.35  # a pass takes at least 0.4 s
    (lost,) = site.log.find("roster_changed", what="node n1 stopped responding.")
    noticed = max(lost.time, site.log.find("withdrawn")[0].time)  # The daemon's lease may outlast the roster's.
    assert restart_time(site) < noticed + 0.65 + node.check_seconds * site.spec.health_check
    return reached - resumed.step


@scenario(settings={"copies_every": "30 s"}, **LARGE)
def survivor_verifies_the_replicated_step_during_the_lease(site):
    assert lose_a_node(site) > 1
    assert "passed_over" in site.log.shown_by_trainers, "committed steps were lost without a warning"


@scenario(settings={"copies_every": "30 s"}, **{**LARGE, "health_check": True})
def health_check_adds_only_its_own_duration(site):
    lose_a_node(site)
    assert site.log.find("prefetched")[0].time < restart_time(site)


@scenario(data_parallel=True, **LARGE)
def data_parallel_job_redoes_at_most_one_step(site):
    assert lose_a_node(site) <= 1


@scenario(data_parallel=True, settings={"redundancy": "peer", "copies_every": "30 s"}, **LARGE)
def survivor_verifies_the_step_of_the_auxiliary_replicas(site):
    assert lose_a_node(site) <= 1
