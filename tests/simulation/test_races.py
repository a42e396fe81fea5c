"""Orders of events that few seeds reach. Each test checks that its fault occurs, and that the job commits afterward."""

from __future__ import annotations

from dataclasses import replace

import pytest

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.node.leftovers import Loss, Purpose
from tests.simulation.broken import NoStore
from tests.simulation.cluster import Rules
from tests.simulation.directed import DirectedJob, Intercept
from tests.simulation.scheduler import Violation

REPLICATED = CommitPolicy(copies=True)


def is_report(method: str, *args: object) -> bool:
    return method == "report"


def is_join(method: str, *args: object) -> bool:
    return method == "join"


def test_ranks_agree_on_a_cadence_that_changes_before_the_first_snapshot_after_a_resume() -> None:
    job = DirectedJob(replace(REPLICATED, interval_fixed=False))
    job.start()
    job.train_to(20)
    run = job.start()
    pause = job.train_to(20)
    job.until(lambda: job.view.is_replicated_by_current_attempt)  # These reports carry no progress.

    job.oracle.stable_from = job.sched.now
    early, late = run.processes.values()
    boundary = Intercept(late, "boundary")
    pause.release()
    job.until(lambda: early.filling)
    job.n1.propose(every=2, probe=0)
    job.until(lambda: late.cadence.every == 2)
    assert early.filling
    boundary.release()

    job.until(lambda: job.view.committed.step == 21)
    job.must_commit()


def test_slow_transfers_of_auxiliary_state_yield_their_slots_to_the_trainer() -> None:
    job = DirectedJob(CommitPolicy(), aux=0)
    transfers = Intercept(job.n0.aux, "_fetched")
    run = job.start()
    job.until(lambda: run.step > 20)

    assert len(transfers.calls) > job.cluster.slots
    assert job.oracle.commits == 20
    transfers.release()
    job.must_commit()


def test_a_replica_holder_without_a_free_buffer_leaves_the_source_slot_unpinned() -> None:
    """This checks the simulated holder, whose leaked pins would look like a fault of the state machine."""
    job = DirectedJob(REPLICATED, rules=Rules(buffer_for=lambda *args: None))
    job.start()
    refusals = Intercept(job.n0.copying, "_refused", duplicate=True)
    job.until(lambda: refusals.calls)

    assert [slot.sending for slot in job.n0.core.tables[0].verified_slots()] == [0]
    job.cluster.rules = Rules()
    job.must_commit()


def test_a_job_resumes_although_its_wiped_coordinator_has_received_only_outdated_joins() -> None:
    job = DirectedJob(CommitPolicy())
    first_joins = Intercept(job.coordinator, "call", is_join, duplicate=True)
    job.until(job.launcher.all_joined)
    first_joins.stop()
    job.start()
    job.train_to(5)

    new_joins = Intercept(job.coordinator, "call", is_join)
    job.coordinator.crash(wiped=True, downtime=0.1)
    job.until(lambda: job.coordinator.core and new_joins.calls)
    first_joins.release()
    assert job.launcher.all_joined()
    assert job.view.token is None

    run = job.start()
    assert (run.token.epoch, run.plan.step) == (2, 5)
    new_joins.release()
    job.must_commit()


def deliver_old_reports_to_a_restarted_coordinator(job: DirectedJob) -> None:
    """Repeat the reports of step 1 after its slots were reused, and before the nodes have reported a newer step."""
    old_reports = Intercept(job.coordinator, "call", is_report, duplicate=True)
    run = job.start()
    job.until(lambda: job.view.committed)
    old_reports.stop()
    job.until(lambda: not job.n0.machine.holds(run.token, 1))

    new_reports = Intercept(job.coordinator, "call", is_report)
    job.coordinator.crash(wiped=False, downtime=0.1)
    job.until(lambda: job.launcher.all_joined() and new_reports.calls)
    old_reports.release()
    assert job.view.committed is None
    new_reports.release()


def test_a_restarted_coordinator_rejects_reports_to_its_predecessor() -> None:
    job = DirectedJob(CommitPolicy())
    deliver_old_reports_to_a_restarted_coordinator(job)
    job.must_commit()


def test_reports_to_an_earlier_coordinator_would_commit_a_freed_step_without_the_store_check() -> None:
    job = DirectedJob(CommitPolicy(), rules=Rules(coordinator=NoStore))
    with pytest.raises(Violation, match=r"step-1\.e1 was committed, but n0 does not hold"):
        deliver_old_reports_to_a_restarted_coordinator(job)


def test_a_delayed_parity_request_does_not_take_the_buffer_of_a_newer_step() -> None:
    job = DirectedJob(REPLICATED, group=2)
    job.start()
    old_requests = Intercept(job.n0.grouping, "encode", lambda _, ask, __: ask.checkpoint.step == 1, duplicate=True)
    job.until(lambda: job.oracle.copied_commits == 2)
    assert {sender for sender, *_ in old_requests.calls} == {job.n0, job.n1}

    reports = Intercept(job.coordinator, "call", lambda method, *args: is_report(method) and args[0].tier == "peer")
    job.until(lambda: job.view.replicating in {one.metadata.checkpoint for one in job.n0.machine.parity.values()})
    newer = job.view.replicating
    old_requests.release()
    job.wait(1.0)
    reports.release()

    assert job.view.peer == newer
    job.must_commit()


@pytest.mark.parametrize("crashed", ["trainer", "daemon"])
def test_a_replica_does_not_evict_the_replicated_step_of_a_disconnected_rank(crashed: str) -> None:
    job = DirectedJob(REPLICATED, finite=True)
    run, capacity = job.start(), job.cluster.capacity
    job.until(lambda: job.view.peer)
    requests = Intercept(job.n1.copying, "keep")
    replication = Intercept(job.n1.copying, "start")
    job.train_to(2)
    assert job.view.peer.step == 1

    if crashed == "trainer":
        run.processes[0].die()
    else:
        Intercept(run.processes[0], "reconnect")
        job.n0.kill_daemon()
        job.n0.start_daemon()
    job.wait(0.1)
    assert 0 in job.n0.core.allocator.unregistered_ranks()

    # The node needs its shards of both steps, one replica, and the slot that is granted to a live trainer.
    rest = capacity.limit - (3 + run.processes[0].alive) * capacity.shard_bytes(2)
    assert capacity.allocate(job.n0, rest, Purpose.REPLICA)
    assert not capacity.allocate(job.n0, rest + 1, Purpose.REPLICA)
    assert job.n0.machine.holds(run.token, 1)

    requests.stop()
    replication.stop()
    assert job.start().plan.step == 2
    job.must_commit()


def test_durable_shards_of_the_previous_world_size_are_evicted_from_a_full_node() -> None:
    job = DirectedJob(CommitPolicy(durable=True, durable_steps=3), finite=True)
    first = job.start()
    job.train_to(3)
    job.until(lambda: job.view.durable == job.view.committed)

    # The ranks swap nodes and fail before they train, which leaves both shards on each node.
    job.cluster.nodes = {"n1": job.n1, "n0": job.n0}
    loaded = Intercept(job.start(), "_train")
    job.until(lambda: loaded.calls)
    assert all(job.n1.machine.sealed(rank, first.token, 3) for rank in (0, 1))

    assert job.start(world=4).plan.step == 3
    job.must_commit()
    assert job.cluster.capacity.evicted[Loss.DURABLE]
