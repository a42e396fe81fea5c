"""Which node's summary describes a job, and how a checkpoint's row describes it."""

from types import SimpleNamespace

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.status.job_summary import limit_to_surveyed, select_summary
from baftd.inspection.rows import checkpoint_row
from baftd.storage.base.interface import DurableCheckpoint
from baftd.wire.messages.job_reports import JobReport, JobSummary, TierCheckpoint


def report(state="training", epoch=3, has_memory=True, **summary):
    return JobReport(job="j", state=state, epoch=epoch, has_memory=has_memory, summary=JobSummary(**summary))


def test_a_replacement_shows_its_own_checkpoints_and_the_costs_of_the_whole_job():
    reports = {
        "old": report(resume_step=57, restarts=1, goodput=0.6, restart_seconds=20, measured_from=1),
        "new": report(resume_step=58, restarts=2, goodput=1.0, measured_from=3),
        "replaced": report("inactive", resume_step=58, restarts=2, goodput=0.9),
    }
    expected = JobSummary(resume_step=58, restarts=1, goodput=0.6, restart_seconds=20, measured_from=1)
    assert select_summary(reports, "new") == expected


def test_goodput_says_from_when_it_counts_if_the_first_members_do_not_report():
    late = {"new": report(restarts=2, goodput=1.0, measured_from=3)}
    first = {"old": report(restarts=2, goodput=0.6, measured_from=1)}
    assert select_summary(late, "new").partial_from == 3
    assert select_summary(late | first, "new").partial_from is None


def test_a_node_without_the_job_shows_the_summary_of_a_member():
    reports = {
        "gone": report("failed", epoch=2, resume_step=90),
        "member": report(resume_step=57),
        "rebooted": report(has_memory=False, resume_step=50),
    }
    assert {select_summary(reports, node).resume_step for node in ("idle", "rebooted")} == {57}


def test_a_survey_removes_the_steps_that_are_lost():
    summary = JobSummary(resume_step=57, checkpoints={"memory": TierCheckpoint(57), "durable": TierCheckpoint(50)})
    assert limit_to_surveyed(summary, 55) == JobSummary(resume_step=55, checkpoints={"durable": TierCheckpoint(50)})
    assert limit_to_surveyed(summary, 0) == JobSummary()


def test_a_durable_checkpoint_has_its_full_size_while_one_shard_is_in_memory():
    checkpoint = CheckpointId(1, 40)
    locations = SimpleNamespace(
        durable=DurableCheckpoint("j", checkpoint, "complete", "", world=2, nbytes=200, parts=(None, None)),
        shards={0: SimpleNamespace(world=2, updates=40, image_length=90)},
        tiers=lambda world, history: [],
        grouped_locations=list,
    )
    assert checkpoint_row("j", checkpoint, locations, History(), None).bytes == 200
