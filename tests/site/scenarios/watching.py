"""Supervision and status in jobs that are too large for each node to ask all others."""

import asyncio
from collections import defaultdict

from tests.site.registry import scenario
from tests.site.scenarios._incidents import diagnoses, recover, train
from tests.site.scenarios.membership import SMALL, start
from tests.site.spec import JOB, UNATTENDED, Spec
from tests.site.system import replace

SIZE = 5
"""The smallest job that has a delegate."""
LARGE = {"nodes": [SIZE], "settings": UNATTENDED, "hang_timeout": 20, **SMALL}


def record_questions(site):
    """Return the nodes that each daemon asks, from now on, for their ranks, evidence or status."""
    from baftd.daemon.runtime.context import DaemonContext
    from baftd.wire.messages.nodes.runs import EvidenceRequest
    from baftd.wire.messages.nodes.snapshots import RankStatesRequest
    from baftd.wire.messages.nodes.status import NodeStatusRequest

    asked, real = defaultdict(set), DaemonContext.ask

    async def ask(context, node, message, **options):
        if node != context.node and isinstance(message, RankStatesRequest | EvidenceRequest | NodeStatusRequest):
            asked[context.node].add(node)
        return await real(context, node, message, **options)

    replace(DaemonContext, ask=ask)
    return asked


@scenario(**LARGE)
def one_node_gathers_the_evidence_of_a_hang(site):
    node = train(site)
    asked = record_questions(site)
    site.inject("hang", rank=SIZE - 1, once=True)
    site.wait_until(lambda: all(map(diagnoses, site.nodes)), "the diagnoses", within=60)
    assert len(asked) == 1, sorted(asked)
    assert [diagnoses(member) for member in site.nodes] == [[("hang", node.name)]] * SIZE
    recover(site, 2, within=80)


@scenario(nnodes=(SIZE, SIZE), **LARGE)
def delegate_passes_on_a_pause(site):
    train(site, spares=0)
    asked = record_questions(site)
    site.inject("paused_evaluation", rank=4, once=True, seconds=50)
    site.sleep(60)
    assert (site.attempt, len(asked)) == (1, 1), (site.attempt, sorted(asked))


@scenario(nnodes=(SIZE, SIZE), **LARGE)
def delegate_is_the_lost_node(site):
    train(site)
    leader = site.nodes[0].service.context.leaders[JOB]
    delegate = next(node for node in site.nodes if node.name == leader)
    asked = record_questions(site)
    site.lose(delegate)
    site.wait_for_resume(within=30)
    assert 1 <= len(asked) <= 2, sorted(asked)
    asked.clear()  # The next attempt has a delegate of its own.
    recover(site, 2, within=30)
    assert diagnoses(site.nodes[0]) == [("lost", leader)]
    assert len(asked) <= 1, sorted(asked)


# ------------------------------------------------------------ nodes that hold back commits


def holdbacks(site):
    """Return what the status of every node shows."""
    from baftd.inspection.health import job_issues

    replies = [node.status() for node in site.nodes]
    (found,) = {tuple((each.node, each.kind) for each in reply.progress[JOB].holdbacks) for reply in replies}
    assert any("held back" in issue.text for issue in job_issues(replies[0], JOB)) == bool(found)
    return list(found)


def delay_reports(node, seconds):
    """Make a node's verification take longer. `seconds` returns the delay."""
    monitor = node.service.jobs[JOB].divergence
    real = monitor.screen

    async def screen(slot, shard):
        await asyncio.sleep(seconds())
        await real(slot, shard)

    monitor.screen = screen


EVERY_STEP = {"nodes": [3], "settings": {"interval": "1 step"}, **SMALL}


@scenario(**EVERY_STEP)
def status_names_a_node_that_reports_late(site):
    slow = start(site, spares=0)[1]
    delays = [2.0]
    delay_reports(slow, lambda: delays.pop() if delays else 0.0)
    site.sleep(30)
    assert holdbacks(site) == [], "one late report"
    delays += [2.0] * 100
    site.sleep(45)
    assert holdbacks(site) == [(slow.name, "late")]


@scenario(**EVERY_STEP)
def status_names_a_node_that_does_not_report(site):
    stuck = start(site, spares=0)[1]
    delays = [60.0]
    delay_reports(stuck, lambda: delays.pop() if delays else 0.0)
    site.sleep(45)
    assert holdbacks(site) == [(stuck.name, "missing")]
    site.sleep(40)
    assert holdbacks(site) == []


@scenario(**EVERY_STEP)
def status_names_a_node_that_skips(site):
    start(site, spares=0)
    replace(Spec, has_defect=lambda spec, defect, step, rank=None: (defect, rank, step % 3) == ("skips", 2, 0))
    site.sleep(40)
    assert holdbacks(site) == [("n2", "skips")]


# ------------------------------------------------------------ what a daemon polls


@scenario(nnodes=(2, 2), **SMALL)
def daemon_polls_only_its_own_jobs(site):
    from baftd.supervision.model.roster import Roster
    from baftd.wire.messages import StatusRequest

    first, second = start(site, spares=0)
    store = second.service.context.coordinator.rosters
    foreign = Roster(created_at=0.0, tag="foreign")
    second.service.context.call_in_loop(lambda: asyncio.ensure_future(store.write("foreign", None, foreign)))
    reads, real = set(), type(store).read

    async def read(self, job):
        if self is not store:
            reads.add(job)
        return await real(self, job)

    replace(type(store), read=read)
    site.sleep(25)
    assert first.request(StatusRequest(job=JOB, local=True)).nodes == []
    assert reads == {JOB}
    assert "foreign" in first.request(StatusRequest(job="foreign")).progress
