"""What the daemons save for each cause of an attempt's end, and for causes that coincide."""

from signal import SIGKILL, SIGTERM

from tests.site.registry import scenario
from tests.site.scenarios.faults import kill_job
from tests.site.scenarios.membership import SMALL

SPARSE = {**SMALL, "settings": {"interval": "5 steps", "copies_every": "60 s"}}
ROSTER = {**SPARSE, "nnodes": (2, 2)}


def _train(site):
    """Train until each action would save something new. Return the committed step and the finished one."""
    site.wait_for_commit("peer")
    site.wait_until(lambda: site.step - 2 == site.committed["memory"] > site.committed["peer"], "an unreplicated step")
    site.sleep(1)
    return site.committed["memory"], site.step


def _saved(site):
    """Return the newest step that was committed, replicated ahead of the schedule and made durable."""
    replicated = max((one.fields["step"] for one in site.log.find("replicating_now")), default=0)
    return site.committed["memory"], replicated, site.committed["durable"]


def _stop_daemon(site, node):
    site.send(SIGTERM, node.daemon)
    site.wait_until(lambda: not node.daemon.alive, "the daemon's exit", 30)
    node.start_daemon()


def _start_job(site):
    for node in site.nodes:
        node.start_job()


@scenario(**SPARSE)
def end_by_signal(site):
    _, finished = _train(site)
    site.send(SIGTERM, *site.ranks.values())
    step = site.wait_for_resume(within=30).step
    assert step >= finished
    assert _saved(site) == (step, step, step)


@scenario(**SPARSE)
def end_by_dead_rank_and_signal(site):
    committed, _ = _train(site)
    site.send(SIGKILL, site.ranks[0])
    site.send(SIGTERM, site.ranks[1])
    site.wait_for_resume(within=15)
    assert _saved(site) == (committed, committed, 0)
    assert site.log.find("told_to_end", durable=False)
    assert not site.log.find("last_step_not_committed")


@scenario(**SPARSE)
def end_by_exception(site):
    committed, _ = _train(site)
    for node in site.nodes:
        node.is_broken = True
    assert site.log.wait_for_next("replicating_now", 5)
    for node in site.nodes:
        node.is_broken = False
    site.wait_for_resume(within=15)
    assert _saved(site) == (committed, committed, 0)


@scenario(**ROSTER)
def end_by_drain(site):
    _, finished = _train(site)
    site.nodes[0].roster("drain", "n0", force=True)
    site.boot()
    step = site.wait_for_resume(within=30).step
    assert step >= finished
    assert _saved(site) == (step, 0, 0)


@scenario(**ROSTER)
def end_by_drain_and_shutdown(site):
    _, finished = _train(site)
    site.nodes[0].roster("drain", "n0", force=True)
    assert site.log.wait_for_next("told_to_end", 30)
    _stop_daemon(site, site.nodes[0])
    assert site.committed["durable"] == site.committed["peer"] >= finished
    site.boot()


@scenario(**ROSTER)
def end_by_lost_node(site):
    _train(site)
    site.lose(site.nodes[1])
    site.boot()
    site.wait_for_resume(within=30)
    withdrawn_at = site.log.find("withdrawn")[0].time
    assert all(one.time < withdrawn_at for one in site.log.find("replicating_now"))
    assert not site.committed["durable"]


@scenario(**SPARSE)
def shutdown_while_training(site):
    committed, _ = _train(site)
    _stop_daemon(site, site.nodes[0])
    assert _saved(site) == (committed, committed, 0)
    assert site.committed["peer"] == committed


@scenario(**SPARSE)
def end_by_crash(site):
    committed, _ = _train(site)
    kill_job(site)
    assert not site.log.wait_for_next("crashed", 10)
    site.wait_until(lambda: _saved(site) == (committed,) * 3, "the crash flush", 10)
    _start_job(site)


@scenario(**SPARSE)
def end_by_crash_and_shutdown(site):
    committed, _ = _train(site)
    kill_job(site)
    _stop_daemon(site, site.nodes[0])
    assert _saved(site) == (committed,) * 3
    assert not site.log.find("crashed")
    _start_job(site)


@scenario(**ROSTER | {"start_seconds": 420})
def end_by_crash_with_a_slow_restart(site):
    committed, _ = _train(site)
    site.send(SIGKILL, site.ranks[0])
    assert not site.log.wait_for_next("crashed", 300)
    site.wait_until(lambda: site.committed["durable"] == committed, "the crash flush", 20)
