"""What every node says about a job while its nodes change."""

import signal
from unittest.mock import ANY

from tests.site.kernel import kernel
from tests.site.registry import scenario
from tests.site.scenarios._incidents import SITES, recover, train, variants
from tests.site.scenarios.membership import SMALL, start, statuses
from tests.site.spec import JOB
from tests.site.system import replace


def expect(site, state, health, step):
    """Check the status of all nodes, and return that of the first."""
    from baftd.inspection.health import job_health, job_issues
    from baftd.wire.messages import StatusRequest

    replies = [node.request(StatusRequest(remains=True)) for node in site.nodes]
    for reply in replies:
        progress = reply.progress[JOB]
        assert (progress.state, job_health(reply, JOB)) == (state, health), (progress, [*job_issues(reply, JOB)])
        assert abs(progress.step - step) <= 1, (reply.node, progress.step, step)
    return replies[0]


def roles(status):
    return {one.name: one.role for one in status.progress[JOB].run.nodes}


@scenario(nnodes=(2, 2), **SMALL | {"start_seconds": 5})
def status_follows_a_replacement(site):
    from baftd.inspection.health import node_issues
    from baftd.wire.messages import ListRequest

    first, lost = start(site, spares=0)
    site.lose(lost)
    site.sleep(40)
    status = expect(site, "waiting", "warning", site.step)
    assert roles(status) == {"n0": "member", "n1": "lost"}
    assert "n1" in str(*node_issues(status))
    assert "n1" in first.request(ListRequest()).absent
    site.boot()
    site.wait_until(lambda: first.roster().phase == "running", "the next attempt")
    assert roles(expect(site, "starting", ANY, site.step)) == {"n0": "member", "n2": "member"}
    site.boot()
    site.wait_for_commit("peer")
    status = expect(site, "training", "healthy", site.step)
    assert roles(status) == {"n0": "member", "n2": "member", "n3": "spare"}
    assert ([*node_issues(status)], first.request(ListRequest()).absent) == ([], "")


@scenario(nnodes=(2, 2), **SMALL)
def status_follows_an_eviction_and_a_rollback(site):
    from baftd.wire.messages import PinRequest, RestoreRequest

    first, broken, _ = start(site)
    saved = first.save().step
    first.request(PinRequest(JOB, saved))
    broken.is_broken = True
    site.wait_until(lambda: any(one.has_moved for one in first.roster().evicted.values()), "an eviction")
    site.sleep(20)
    assert roles(expect(site, "training", "healthy", site.step))["n1"] == "evicted"
    site.buggy_rank = 0
    assert statuses(site) == [1, 1, 1]
    assert "crash loop" in expect(site, "failed", "warning", site.step).progress[JOB].run.detail
    newest = site.committed["durable"]
    for step in (saved, newest):
        assert first.request(RestoreRequest(JOB, step)).step == step
        expect(site, "failed", "warning", step)
    site.buggy_rank, broken.is_broken = None, False
    for node in site.nodes:
        node.start_job()


# ------------------------------------------------------------ an outage of Redis


def banner(node):
    from baftd.inspection.health import daemon_issues

    return " ".join(map(str, daemon_issues(node.status())))


@scenario(nnodes=(2, 2), **SMALL)
def status_names_the_interim_coordinator(site):
    first = start(site)[0]
    site.sleep(25)  # The spare learns of the other nodes.
    site.redis.kill()
    site.wait_until(lambda: banner(first), "the banner", within=30)
    assert "Job job commits nothing" in banner(first), banner(first)
    site.wait_for_commit("memory", "peer", within=60)
    for node in site.nodes:
        assert "Job job keeps committing through its interim coordinator on n0" in banner(node), banner(node)
        assert "nothing" not in banner(node)
        assert node.progress().interim_coordinator == "n0"
    site.redis.start()
    site.wait_until(lambda: not (banner(first) or first.progress().interim_coordinator), "the return", within=60)


# ------------------------------------------------------------ erased memory


@scenario(**SMALL)
def status_forgets_erased_steps(site):
    """The ranks wait in `resume()` after all nodes have rebooted, and the durable tier does not answer in time."""
    from baftd.storage.filesystem.tier import DirectoryTier

    def list_slowly(*args, real=DirectoryTier.list, **options):
        kernel.sleep(max(0, until - kernel.now))
        return real(*args, **options)

    durable = start(site, spares=0)[0].save().step
    site.wait_for_commit("memory", "peer")
    for node in list(site.nodes):
        site.lose(node)
    first, _ = [site.boot(name) for name in ("n0", "n1")]
    site.wait_until(lambda: len(site.log.find("started")) == 4, "the daemons")
    until = kernel.now + 9
    replace(DirectoryTier, list=list_slowly)
    site.sleep(3)
    assert (committed := first.status().jobs[0].committed) == {"durable": durable}, committed
    assert [*first.service.context.activity.records[JOB].checkpoints] == ["durable"]  # for the page and the metrics


# ------------------------------------------------------------ ranks that have died


def watch_deaths(site, condition):
    """Return the deaths that status has reported until `condition` holds, and how many the metrics count."""
    from baftd.inspection.health import job_issues

    texts, deadline = set(), kernel.now + 400
    while not condition():
        assert kernel.now < deadline, "the attempt has not ended"
        found = [issue.text for node in site.nodes for issue in job_issues(node.status(), JOB)]
        texts |= {text for text in found if text.startswith("died on")}
        site.sleep(0.5)
    logs = [node.service.context.activity for node in site.nodes]
    return texts, sum(log.counts(log.records[JOB]).rank_deaths for log in logs if JOB in log.records)


def after(seconds):
    until = kernel.now + seconds
    return lambda: kernel.now > until


def has_resumed(site):
    count = len(site.oracle.resumes)
    return lambda: len(site.oracle.resumes) > count


@variants("roster wide", "plain wide")
def survivors_of_a_lost_node_have_not_died(site):
    from tests.site.scenarios.faults import restart_daemon

    site.lose(train(site, spares=0))
    site.wait_until(lambda: not any(rank.alive for rank in site.ranks.values()), "the end of the attempt", within=90)
    assert watch_deaths(site, after(5)) == (set(), 0)
    restart_daemon(site, site.nodes[0])
    site.sleep(5)
    assert watch_deaths(site, after(2)) == (set(), 0)
    assert [(rank.state, rank.was_terminated) for rank in site.nodes[0].status().jobs[0].clients] == [
        ("dead", True)
    ] * 2
    site.boot()


@variants("roster wide", "plain wide", "single")
def only_the_killed_rank_has_died(site):
    node, rank = train(site, spares=0), site.spec.world - 1
    site.send(signal.SIGKILL, site.ranks[rank])
    assert watch_deaths(site, has_resumed(site)) == ({f"died on {node.name}: rank {rank}"}, 1)


@variants(*SITES, hang_timeout=20)
def rank_that_is_killed_for_a_hang_has_not_died(site):
    train(site, spares=0)
    site.inject("freeze", rank=1, once=True)
    assert watch_deaths(site, has_resumed(site)) == (set(), 0)
    site.wait_for_commit("memory")
    site.send(signal.SIGKILL, site.ranks[1])
    expected = {f"died on {site.ranks[1].node.name}: rank 1"}, 1
    assert (deaths := watch_deaths(site, has_resumed(site))) == expected, deaths


@variants(*SITES, floats=True)
def ranks_that_are_rolled_back_have_not_died(site):
    train(site, spares=0)
    site.inject("nan", rank=1, once=True)
    assert watch_deaths(site, has_resumed(site)) == (set(), 0)


@variants(*SITES)
def ranks_that_an_operator_ends_have_not_died(site):
    node = train(site, spares=0)
    node.order("restart")
    assert watch_deaths(site, has_resumed(site)) == (set(), 0)
    recover(site, 2, within=60)
    site.inject("freeze", rank=1, once=True)
    site.sleep(5)
    node.order("cancel")
    assert watch_deaths(site, lambda: not any(one.supervisor.alive for one in site.nodes)) == (set(), 0)
    for node in site.nodes:
        node.start_job()


# ------------------------------------------------------------ slow nodes


def add_work(site, seconds):
    """Make each rank compute for `seconds(node name)` more in each step, and then wait for the others in a window."""
    from baft_client.session import Session
    from baftd.scheduling.events import EventKind

    def fence(session, *args, real=Session.fence):
        kernel.sleep(seconds(kernel.process.node.name))
        session.windows.register("loop")
        with session.windows.waiting(EventKind.WAIT_COLLECTIVE):
            site.groups[-2].all_reduce(session.rank)
        return real(session, *args)

    replace(Session, fence=fence)


def issues(node):
    from baftd.inspection.health import job_issues

    return " ".join(map(str, job_issues(node.status(), JOB)))


WORK = {"step_seconds": 0.05, "skew": 0.0, "shard_gb": 0.1, "twins": 3, "settings": {"interval": "1 step"}}


@variants("three", device=False, **WORK)
@scenario(name="slow_device_is_named", nodes=[3], nnodes=(3, 3), **SMALL | WORK)
def slow_node_is_named(site):
    factors = {}
    add_work(site, lambda node: factors.get(node, 1) * kernel.random.gauss(1, 0.03))
    first = start(site)[0]
    assert "stragglers are not watched: fewer than 32 steps have been measured" in issues(first), issues(first)
    site.wait_until(lambda: site.step > 40, "40 steps")
    assert (unwatched := expect(site, "training", "healthy", site.step).progress[JOB].unwatched) == {}, unwatched
    factors["n1"] = 1.3
    site.wait_until(lambda: site.step > 65, "25 slow steps")
    assert [one.node for one in expect(site, "training", "warning", site.step).progress[JOB].stragglers] == ["n1"]
    assert "`baftd drain n1`" in issues(first)
    assert site.attempt == 1
    first.roster("drain", "n1")
    recover(site, within=60)
    expect(site, "training", "healthy", site.step)


@scenario(**SMALL)
def status_says_that_a_job_without_waits_is_not_watched(site):
    first = start(site, spares=0)[0]
    site.wait_until(lambda: site.step > 12, "12 steps")
    assert expect(site, "training", "healthy", site.step).progress[JOB].unwatched == {"no_waits": ["n0", "n1"]}
    assert "stragglers are not watched: the ranks time no waits" in issues(first)


@scenario(nodes=[3], nnodes=(3, 3), **SMALL)
def preemption_is_recorded_although_the_daemons_exit_at_once(site):
    """A spare's daemon has nothing to save, and those of a small job need less time than a report."""
    nodes = start(site, spares=2)
    site.sleep(2)
    site.send(signal.SIGTERM, *(process for node in nodes for process in node.processes))
    site.wait_until(lambda: not any(node.processes for node in nodes), "the exit of all processes", 60)
    site.sleep(15)
    for node in nodes:
        site.lose(node)
        site.boot()
    site.wait_for_resume()
    entries = site.roster.account.entries
    assert [entry.outcome for entry in entries] == ["terminated"], entries


@scenario(nodes=[2], nnodes=(2, 2), **SMALL)
def vanished_run_claims_no_step_of_an_earlier_one(site):
    nodes = start(site, spares=0)
    site.send(signal.SIGKILL, site.ranks[0])
    step = site.wait_for_resume().step
    site.wait_until(lambda: site.committed["peer"] > step + 2, "further steps")
    site.send(signal.SIGKILL, *(one for node in nodes for one in node.processes if one is not node.daemon))
    for node in nodes:
        node.start_job()
    site.wait_for_resume()
    end = site.roster.account.entries[-1]
    assert end.outcome == "vanished"
    assert not 0 < end.step <= step + 2
