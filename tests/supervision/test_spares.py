"""Which nodes of a roster may take a node rank, and at which size the job runs."""

import pytest
from msgspec.structs import replace

from baftd.daemon.runs.device_claims import DeviceClaims
from baftd.errors import TryAgain
from baftd.run.preflight import find_devices
from baftd.supervision.model.incident import Failure, Progress, Request
from baftd.supervision.model.roster import Roster, RunReport
from baftd.supervision.roster.rules import drain, readmit, submit
from tests.supervision.roster_run import LEASE, Run, failed

REFUSED = failed("rank 0 (pid 7) raised baftd.errors.LayoutError: this state cannot be resharded")


def launched(commands, nodes):
    run = Run("", nodes)
    for node, command in commands.items():
        run.join(node, command=command)
    run.start()
    run.turn()
    return run


def leave(run, nodes):
    run.report(nodes, "ended", is_leaving=True)
    run.report(set(run.roster.members) - set(nodes) - {n for n, r in run.reports.items() if r.is_leaving}, "ended")
    run.turn()
    run.report(nodes, "left")
    run.turn()


def train(run, seconds=1, **fields):
    progress = Progress(job="j", resumed=0, step=9, first_step=1, first_at=run.roster.started_at + 1)
    fields = {"reshards": True, "unattended": run.unattended, **fields}
    run.report(run.roster.members[:1], "running", progress=replace(progress, last_at=run.now + seconds), **fields)
    run.turn(seconds)
    run.report(run.roster.members[:1], "running", progress=None, reshards=None)
    return run.roster.phase


def add_spare(run, node):
    run.join(node, host=node)


@pytest.mark.parametrize("hosts", ["ab", "xy"])
def test_a_spare_of_an_earlier_launch_never_joins(hosts):
    run = launched(dict.fromkeys("abs", "old"), 2)
    leave(run, "ab")
    run.join(hosts[0], command="new")
    assert run.start() is None
    run.join(hosts[1], command="new with its own argument")
    assert run.start() == hosts
    run.turn(3600)
    run.lose(hosts[1])
    assert run.fail("") is None
    readmit(run.roster, "s", run.now)
    assert run.start() == hosts[0] + "s"


def test_a_spare_stays_if_the_members_return_with_the_same_commands():
    run = launched({"a": "1", "b": "2", "s": "3"}, 2)
    leave(run, "ab")
    run.join("a", command="1")
    assert run.start() == "as"


def test_a_replacement_may_have_arguments_of_its_own():
    run = launched(dict.fromkeys("ab", "monday"), 2)
    leave(run, "b")
    run.join("b", command="tuesday")
    assert run.start() == "ab"
    assert "commands of these nodes differ" in run.roster.events[-1][2]


def test_a_new_launch_takes_over_from_old_spares_once_it_is_complete():
    run = launched(dict.fromkeys("abst", "old"), 2)
    leave(run, "ab")
    assert run.start() == "st"
    run.join("a", command="new")
    run.turn()
    assert (run.roster.phase, [*run.roster.unavailable]) == ("running", ["a"])
    run.join("b", command="new")
    run.turn()
    assert (run.fail(""), run.roster.failures) == ("ab", 0)


def test_a_busy_spare_is_skipped_until_it_is_free():
    run = Run("abs", 2)
    run.report("s", "checking", busy_with=("other",))
    run.turn()
    with pytest.raises(TryAgain):
        drain(run.roster, "b", run.now, force=False)
    run.lose("b")
    assert run.fail("") is None
    run.report("s", "ready", busy_with=())
    assert run.start() == "as"


def test_a_spare_that_another_job_has_taken_first_causes_no_failure():
    run = Run("abst", 2)
    run.lose("b")
    assert run.fail("") == "as"
    run.report("s", "ready", generation=1, busy_with=("other",))
    run.turn()
    run.turn()
    run.report("a", "ended")
    run.turn()
    assert (run.start(), run.roster.failures, run.roster.account.entries[-1].kind) == ("at", 1, "busy")


def test_jobs_that_were_launched_on_the_same_nodes_share_spares_too():
    run = Run("", 2)
    run.join("abs", busy_with=("other",))
    assert (run.start(), run.start(3 * LEASE)) == (None, "ab")
    run.lose("b")
    assert run.fail("") == "as"


def test_a_launch_prefers_free_nodes():
    run = Run("", 2)
    run.join("a", busy_with=("other",))
    run.join("bc")
    assert run.start() == "bc"


def test_the_spare_that_has_waited_longest_goes_first():
    run = Run("abz", 2)
    run.turn(60)
    run.turn(60)
    add_spare(run, "c")
    run.lose("b")
    assert run.fail("") == "az"


@pytest.mark.parametrize(
    ("first", "second", "is_granted"),
    [
        ({}, {}, False),
        ({"CUDA_VISIBLE_DEVICES": "0,1"}, {}, False),
        ({"CUDA_VISIBLE_DEVICES": "0,1"}, {"CUDA_VISIBLE_DEVICES": "1, 2"}, False),
        ({"CUDA_VISIBLE_DEVICES": "0,1"}, {"CUDA_VISIBLE_DEVICES": "2,3"}, True),
        ({"CUDA_VISIBLE_DEVICES": ""}, {}, True),
        ({"ASCEND_VISIBLE_DEVICES": "0-3"}, {"ASCEND_VISIBLE_DEVICES": "2"}, False),
        (
            {"CUDA_VISIBLE_DEVICES": "0", "SLURM_JOB_GPUS": "0"},
            {"CUDA_VISIBLE_DEVICES": "0", "SLURM_JOB_GPUS": "4"},
            True,
        ),
    ],
)
def test_the_daemon_gives_devices_to_one_of_two_jobs_that_choose_it_at_once(first, second, is_granted):
    claims = DeviceClaims("s", lambda: 0.0)
    roster = Roster(created_at=0, phase="running", attempts=2, members=["s"], nodes={"s": "id"})
    one, two = (
        RunReport(instance="id", nnodes=(1, 1), state="ready", devices=find_devices(e)) for e in (first, second)
    )
    assert claims.follow("one", one, roster, ())
    assert claims.follow("two", two, roster, ()) == is_granted
    assert claims.annotate("two", two, ()).busy_with == ("one",) * (not is_granted)
    claims.follow("one", replace(one, state="left"), roster, ())
    assert claims.follow("two", two, roster, ())


def test_a_job_without_a_roster_makes_a_spare_busy():
    report = RunReport(instance="id", nnodes=(1, 1))
    assert DeviceClaims("s", lambda: 0.0).annotate("j", report, {"j", "other"}).busy_with == ("other",)


def shrunken(**options):
    run = Run("abcd", 2, 4, **options)
    train(run)
    run.lose("cd")
    assert run.fail("", steps=9) == "ab"
    return run


def test_a_refused_reshard_makes_the_job_wait():
    run = shrunken()
    assert (run.fail("ab", REFUSED), run.roster.failures) == (None, 1)
    run.join("cd")
    assert run.start() == "abcd"


def test_an_outage_does_not_make_a_shrunken_job_wait():
    assert shrunken().fail("ab") == "ab"


def test_a_job_without_reshard_shrinks_only_after_a_code_change():
    run = Run("abc", 2, 3)
    train(run, reshards=False)
    run.lose("c")
    assert run.fail("", steps=9) is None
    submit(run.roster, Request(kind="restart"), run.now)
    assert run.start() == "ab"


@pytest.mark.parametrize("unattended", [False, True])
def test_an_unattended_job_grows_once_for_a_returning_rack(unattended):
    run = shrunken(unattended=unattended)
    add_spare(run, "c")
    assert train(run, 40) == "running"
    add_spare(run, "d")
    assert train(run, 40) == "running"
    assert train(run, 40) == ("ending" if unattended else "running")
    assert run.fail("") == "abcd"


def test_a_job_that_fails_at_its_larger_size_goes_back():
    run = shrunken(unattended=True)
    add_spare(run, "c")
    train(run, 100)
    assert run.fail("") == "abc"
    assert run.fail("abc") == "ab"
    assert (train(run), train(run, 3600)) == ("running", "running")


def test_a_typo_after_a_restart_sets_no_node_aside():
    run = Run("abs", 2, unattended=True)
    submit(run.roster, Request(kind="restart"), run.now)
    run.fail("", steps=9, progress=Progress(job="j", resumed=0, step=9))
    for _ in range(6):
        assert run.fail("", ranks=(), failure=Failure(at=1, summary="the command exited with status 1")) == "ab"
    assert "only its output has the error" in run.roster.account.entries[-1].reason
