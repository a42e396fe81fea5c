"""Jobs whose command succeeds although their last step is lost. Every node must fail, and give the reason."""

from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL, printed, statuses
from tests.site.spec import JOB

SHORT = SMALL | {"steps": 16, "settings": {"interval": "1 step"}}
REPLICAS = SHORT | {"ranks_per_node": 2, "data_parallel": True, "defect": "differ"}


def expect_in_status(site, reason):
    from baftd.inspection.health import job_health, job_issues
    from baftd.wire.messages import StatusRequest

    for node in site.nodes:
        status = node.request(StatusRequest(remains=True))
        issues = [issue.text for issue in job_issues(status, JOB)]
        assert job_health(status, JOB) in ("warning", "degraded"), (node.name, issues)
        assert any(reason in text for text in issues), (node.name, issues)


def expect_failure(site, reason):
    """Check the status, the ranks' warnings and every `baftd run`, during the training and after it."""
    site.wait_for_resume()
    if site.spec.nnodes:
        site.boot()
    if site.spec.defect_at < site.spec.steps:
        site.wait_until(lambda: site.step == site.spec.steps - 1, "the last step but one")
        expect_in_status(site, reason)
        warned = {one.fields["rank"] for one in site.log.find("unprotected") if reason in one.fields["why"]}
        assert warned == set(site.ranks), warned
    assert set(statuses(site)) == {5}
    assert all(printed(site, node, reason) for node in site.nodes)
    expect_in_status(site, reason)


@scenario(nodes=[1], **REPLICAS)
def replicas_differ_from_the_start(site):
    expect_failure(site, "differ")


@scenario(nnodes=(2, 2), **REPLICAS, defect_at=6)
def replicas_begin_to_differ(site):
    expect_failure(site, "differ")
    assert site.committed["durable"] == 5


@scenario(nnodes=(2, 2), **REPLICAS, defect_at=16, finishes=False)
def last_step_is_quarantined_after_the_ranks_have_left(site):
    expect_failure(site, "differ")


@scenario(**SHORT, defect="skips", defect_at=2)
def rank_of_another_node_skips(site):
    from tests.site.trainer import SKIP_REASON

    expect_failure(site, SKIP_REASON)


@scenario(nnodes=(2, 2), **SHORT, defect="nan", defect_at=6)
def weights_turn_nan(site):
    expect_failure(site, "non-finite")


@scenario(nnodes=(2, 2), **SHORT, defect="nan", defect_at=1)
def weights_are_nan_from_the_start(site):
    expect_failure(site, "non-finite")


@scenario(nnodes=(2, 2), **SHORT)
def fenced_job_trains_to_its_end(site):
    from baftd.daemon.recovery import manual_restore
    from baftd.wire.messages import RestoreRequest

    manual_restore.MANUAL_SUFFIX = "0" * 16  # The epoch looks like that of another launch, which causes no restart.
    site.wait_for_commit("peer")
    site.nodes[0].request(RestoreRequest(JOB, force=True))
    site.sleep(10)
    expect_in_status(site, "fenced")
    site.boot()
    assert statuses(site) == [5, 5, 5]
    assert all(printed(site, node, "its trainers were fenced") for node in site.nodes)
    assert not site.log.find("skipped", kind="cadence", step=10)


@scenario(nnodes=(2, 2), **SHORT, finishes=False)
def run_saves_the_last_step_of_ranks_that_have_left(site):
    site.wait_for_resume()
    site.boot()
    assert statuses(site) == [0, 0, 0]
