"""From the nodes' evidence to an incident, and from that to the members of the next attempt."""

import signal

import pytest
from msgspec import msgpack, to_builtins

from baftd.supervision.actions import on_operator_restart
from baftd.supervision.diagnosis import diagnose, is_left_to_script
from baftd.supervision.model.incident import BadState, Evidence, Failure, History, Progress, Refusal
from baftd.supervision.model.roster import Eviction
from baftd.supervision.roster.rules import SECOND_CHANCE, drain
from baftd.supervision.stored_roster import decode_roster
from tests.supervision.roster_run import ERROR, FOLLOWS, Run, failed

OTHER = failed("rank 1 raised RuntimeError: CUDA error: an illegal memory access was encountered")
ECC = failed("rank 1 raised RuntimeError: CUDA error: uncorrectable ECC error encountered", "hardware")
STALLS = {"stack": ("load (train.py:2)",), "is_still": True, "collectives": {"0": 5}, "place": (9, 2)}
WAITS = {"stack": ("all_reduce (distributed_c10d.py:1)",), "is_still": True, "collectives": {"0": 6}, "place": (9, 5)}


def died(number=0, **fields):
    return failed("rank 1 (pid 7) died", "", signal=number, **fields)


WATCHDOG = WAITS | died(signal.SIGABRT, has_waited=True)
TRANSPORT = "rank 1 raised RuntimeError: the transport has failed"
UNKNOWN_TIMEOUT = WAITS | failed(TRANSPORT, has_waited=True)
SLOW_READ = STALLS | failed("rank 1 raised OSError: [Errno 5] Input/output error", has_waited=True)


@pytest.mark.parametrize(
    ("a", "b", "kind", "suspects"),
    [
        (FOLLOWS, ERROR, "error", "b"),
        (FOLLOWS, died(), "error", "b"),
        (died(signal.SIGABRT, at=0), died(signal.SIGKILL), "error", "b"),
        ({}, died(signal.SIGABRT), "error", "b"),
        (STALLS, WAITS | died(signal.SIGSEGV, has_waited=True), "error", "b"),
        (failed("rank 0 raised EOFError", at=2), ERROR, "error", "b"),
        (OTHER, ECC, "hardware", "b"),
        (ERROR, ERROR, "shared_error", "ab"),
        (WATCHDOG, STALLS, "hang", "b"),
        (WAITS | died(has_waited=True), STALLS, "hang", "b"),
        (WAITS | failed("error code:507048", "peer", has_waited=True), STALLS, "hang", "b"),
        (WAITS | failed("the timeout of an unknown library", has_waited=True), STALLS, "hang", "b"),
        (WATCHDOG, WAITS, "hang", ""),
        (UNKNOWN_TIMEOUT, UNKNOWN_TIMEOUT, "hang", ""),
        (UNKNOWN_TIMEOUT, failed(TRANSPORT), "shared_error", "ab"),
        (SLOW_READ, SLOW_READ, "shared_error", "ab"),
        (FOLLOWS, FOLLOWS, "unknown", ""),
        (died(), died(), "unknown", ""),
        (died(signal.SIGTERM), died(signal.SIGABRT), "unknown", ""),
    ],
)
def test_only_a_node_with_evidence_of_its_own_is_a_suspect(a, b, kind, suspects):
    incident = Run("ab", 2).end("b", b, a)
    assert (incident.kind, "".join(incident.suspects)) == (kind, suspects)


@pytest.mark.parametrize(("is_late", "kind", "suspects"), [(False, "error", "b"), (True, "hang", "")])
def test_the_first_node_to_give_up_on_a_late_step_is_no_suspect(is_late, kind, suspects):
    incident = Run("ab", 2).end("b", UNKNOWN_TIMEOUT, WAITS, is_late=is_late)
    assert (incident.kind, "".join(incident.suspects)) == (kind, suspects)


@pytest.mark.parametrize(("has_waited", "suspects"), [(False, {"a": 0}), (True, {})])
def test_a_command_whose_rendezvous_may_have_timed_out_is_no_suspect(has_waited, suspects):
    failure = Failure(at=1, summary="the command exited with status 1", has_waited=has_waited)
    evidence = {"a": Evidence(failure=failure), "b": Evidence()}
    assert diagnose(evidence, {"a": 0, "b": 1}, History(), 0).suspects == suspects


@pytest.mark.parametrize("symptom", [(ERROR, FOLLOWS), (STALLS, WATCHDOG)], ids=["error", "stall"])
@pytest.mark.parametrize(
    ("nodes", "failures", "members", "evicted"),
    [("abc", "bab", "ab", ""), ("ab", "bbb", "ab", ""), ("abc", "bb", "ac", "b"), ("abcd", "bb" + 20 * "c", "ac", "")],
)
def test_two_failures_in_a_row_evict_a_node_unless_they_follow_its_rank(symptom, nodes, failures, members, evicted):
    run = Run(nodes, 2)
    assert [run.fail(node, *symptom) for node in failures][-1] == members
    assert "".join(run.roster.evicted) == evicted


@pytest.mark.parametrize(("nodes", "fewest", "members"), [("abc", 2, ["ac"]), ("ab", 1, ["ab", "a"])])
def test_a_hardware_error_evicts_at_once_only_if_a_spare_waits(nodes, fewest, members):
    run = Run(nodes, fewest, 2)
    assert [run.fail("b", ECC) for _ in members] == members
    assert run.roster.history.action.is_excused


@pytest.mark.parametrize(("first", "second", "steps"), [(ERROR, OTHER, 0), (ECC, ECC, 0), (ERROR, ERROR, 500)])
def test_a_broken_replacement_is_evicted_too(first, second, steps):
    run = Run("abcd", 2)
    run.fail("b", first, steps=5000)
    if first is not ECC:
        run.fail("b", first)
        run.fail("c", second, steps=steps)
    assert (run.fail("c", second), list(run.roster.evicted)) == ("ad", ["b", "c"])


NO_ROOM = Refusal(reason="the slots do not fit", is_local=True, is_of_new_job=True)
MISUSE = Refusal(reason="extra is a list")


def refuse(run, nodes, refusal, **fields):
    for node in run.roster.members:
        own = {"refusal": refusal} if node in nodes else {}
        run.report([node], "ended", status=1, evidence=run.evidence(node, ERROR if own else FOLLOWS, **own, **fields))
    run.turn()
    return run.roster.history.action


@pytest.mark.parametrize(
    ("nodes", "refusing", "refusal", "evicted"),
    [("abc", "b", NO_ROOM, ("b",)), ("ab", "b", NO_ROOM, ()), ("abcd", "ab", NO_ROOM, ()), ("abc", "b", MISUSE, ())],
)
def test_a_refusal_ends_the_run_unless_spares_can_replace_its_nodes(nodes, refusing, refusal, evicted):
    action = refuse(Run(nodes, 2), refusing, refusal, steps=2)
    assert (action.evict, refusal.reason in action.stop) == (evicted, not evicted)


def test_a_refusal_on_the_spare_too_ends_the_run_and_clears_the_first_node():
    run = Run("abcd", 2)
    refuse(run, "b", NO_ROOM, steps=2)
    assert run.start() == "ac"
    assert NO_ROOM.reason in refuse(run, "c", NO_ROOM, steps=2).stop
    assert not run.roster.evicted


def test_a_usage_error_of_a_job_that_is_under_way_is_restarted():
    run = Run("ab", 2)
    for steps in (500, 0):
        assert not refuse(run, "b", MISUSE, steps=steps).stop
        assert run.start() == "ab"


def test_a_bug_in_the_script_protects_no_other_node():
    run = Run("abcd", 2)
    for node in "bbc":
        run.fail(node, steps=100)
    assert "the script or its data is the cause" in run.roster.cause
    assert [run.fail("a", OTHER), run.fail("a", OTHER)] == ["ac", "dc"]


@pytest.mark.parametrize("later", ["a", "ac"])
def test_the_same_error_on_other_nodes_readmits_a_node(later):
    run = Run("abc", 2)
    assert [run.fail("b", steps=500), run.fail("b")] == ["ab", "ac"]
    assert (run.end(later).kind, run.roster.evicted) == ("shared_error", {})


@pytest.mark.parametrize(("unattended", "steps", "expected"), [(True, 5, True), (True, 0, False), (False, 5, False)])
def test_only_an_unattended_run_that_has_trained_waits_for_an_outage(unattended, steps, expected):
    run = Run("abc", 2, unattended=unattended)
    assert {run.fail("ab", steps=count) for count in (steps, 0, 0, 0)} == {"ab"}
    assert (run.roster.history.action.keeps_trying, run.roster.history.action.is_excused) == (expected, False)


@pytest.mark.parametrize(("error", "steps"), [(OTHER, 0), (ERROR, 5000)])
def test_an_outage_is_no_first_strike_against_its_nodes(error, steps):
    run = Run("abc", 2)
    assert [run.fail("ab"), run.fail("b", error, steps=steps)] == ["ab", "ab"]


@pytest.mark.parametrize(("outage_steps", "is_evicted"), [([5], False), ([], True)], ids=["outage", "no_outage"])
def test_a_failure_without_a_text_during_an_outage_gets_only_a_trial(outage_steps, is_evicted):
    run = Run("abc", 2, unattended=True)
    for steps in outage_steps:
        run.fail("ab", steps=steps)
    for _ in range(2):
        failure = Failure(at=1, summary="the command exited with status 1")
        run.report("a", "ended", status=1, evidence=Evidence(unattended=True))
        run.report("b", "ended", status=1, evidence=Evidence(unattended=True, failure=failure))
        run.turn()
        members = run.start()
        if members != "ab":
            break
    assert (members, "b" in run.roster.evicted) == ("ac", is_evicted)


def test_a_rack_that_keeps_a_shared_error_changes_places_with_spares():
    run = Run("abcde", 3, unattended=True)
    assert [run.fail("abc", steps=500), run.fail("bc")] == ["abc", "ade"]
    assert (run.roster.evicted, sorted(run.roster.set_aside)) == ({}, ["b", "c"])


def test_a_bug_that_follows_a_rank_becomes_a_crash_loop_despite_spares():
    run, excused = Run("abcde", 2, unattended=True), []
    for _ in range(40):
        run.fail(run.roster.members[1], steps=1)
        excused.append(run.roster.history.action.is_excused)
    assert not any(excused[15:])
    assert not run.roster.evicted


@pytest.mark.parametrize("culprit", "abc")
@pytest.mark.parametrize("unattended", [False, True])
def test_trials_find_a_node_that_leaves_no_evidence(culprit, unattended):
    run = Run("abcd", 3, unattended=unattended)
    is_found = any(culprit not in run.fail("", steps=3) for _ in range(5))
    assert (is_found, list(run.roster.set_aside), run.roster.evicted) == (unattended, [culprit] * unattended, {})


def test_a_lost_node_is_always_excused_and_a_failed_health_check_once():
    run, excused = Run("abcd", 2), []
    for lost, health in (("b", ""), ("c", ""), ("", "no devices"), ("", "no devices")):
        run.lose(lost)
        run.fail("a", health=health)
        excused.append(run.roster.history.action.is_excused)
    assert (excused, run.roster.history.counts) == ([True, True, True, False], {"lost": 2, "unhealthy": 2})


def test_a_crash_loop_undoes_evictions_except_for_hardware():
    run = Run("abcde", 3)
    assert [run.fail("a", ECC), run.fail("b"), run.fail("b")][-1] == "dec"
    run.end("c", OTHER)
    run.report("e", "quit", detail="crash loop")
    run.turn()
    assert (run.roster.result, list(run.roster.evicted)) == ((1, 7, "crash loop"), ["a"])


@pytest.mark.parametrize(("unattended", "is_drained", "members"), [(1, 0, "ab"), (1, 1, None), (0, 0, None)])
def test_an_evicted_node_is_tried_again_before_an_unattended_job_gives_up(unattended, is_drained, members):
    run = Run("abc", 2, unattended=bool(unattended))
    run.fail("b", steps=5)
    run.fail("b")
    if is_drained:
        drain(run.roster, "b", run.now, force=False)
    run.lose("c")
    assert [run.fail(""), run.start(SECOND_CHANCE), run.start()] == [None, None, members]


@pytest.mark.parametrize(("good_step", "stops"), [(13, False), (19, True), (20, False)])
def test_a_divergence_stops_the_run_only_at_the_step_of_the_previous_one(good_step, stops):
    run = Run("ab", 2, unattended=True)
    for good in (19, good_step):
        assert not run.roster.history.action.stop
        run.fail("", others={}, bad_state=BadState(job="j", step=good + 1, good_step=good, reason="NaN"))
    assert (bool(run.roster.history.action.stop), run.roster.status) == (stops, 5)


def late(run, **ranks):
    for node, rank in ranks.items():
        run.report(node, "running", evidence=run.evidence(node, rank, is_late=True, steps=50))
    run.turn()
    return run.roster.incident


def test_a_late_step_is_an_incident_once_no_node_can_be_paused():
    run = Run("ab", 2)
    assert late(run, a=WAITS) is None
    assert late(run, b=STALLS | {"state": "paused"}) is None
    incident = late(run, b=STALLS)
    assert (incident.is_ongoing, incident.suspects, late(run)) == (True, {"b": 1}, incident)
    run.report("ab", "running")
    assert late(run) is None


@pytest.mark.parametrize(
    ("expired", "a", "b", "is_tolerated"),
    [
        ("learned", STALLS, WAITS, True),
        ("learned", STALLS | {"place": (9, 2, 77)}, WAITS, True),
        ("learned", STALLS | {"place": (9, 3)}, WAITS, False),
        ("learned", STALLS | {"state": "stopped"}, WAITS, False),
        ("learned", WAITS, STALLS, False),
        ("fixed", STALLS, WAITS, False),
    ],
)
def test_the_learned_limit_ends_a_rank_once_at_each_place(expired, a, b, is_tolerated):
    run = Run("ab", 2, unattended=True)
    run.fail("a", STALLS, WAITS, steps=50, expired=expired)
    assert ("paused()" in run.roster.history.action.advice) == (expired == "learned")
    assert late(run, a=a, b=b).is_tolerated == is_tolerated


def test_work_that_outlasts_a_collectives_timeout_evicts_no_node():
    run = Run("abc", 2, unattended=True)
    assert [run.fail("a", STALLS, WATCHDOG, steps=50, is_working=True, worked_at=5) for _ in range(2)] == ["ab", "ab"]
    assert "the restart may not repeat it" in run.roster.cause


IN_LOOP = {"lines": (9, 2), "lines_at_boundary": (9, 7, 40)}
SILENT = {"state": "silent", "is_still": True}


@pytest.mark.parametrize(
    ("first", "second", "is_tolerated"),
    [
        (SILENT, STALLS, False),
        (STALLS, SILENT, False),
        (SILENT, SILENT, True),
        (STALLS | IN_LOOP | {"place": (9,)}, STALLS | IN_LOOP, False),
        (STALLS | IN_LOOP | {"place": (9,)}, STALLS | IN_LOOP | {"place": (9,)}, True),
    ],
    ids=["after_unknown", "unknown", "both_unknown", "after_vague", "both_vague"],
)
def test_an_unknown_place_excuses_no_other_place(first, second, is_tolerated):
    run = Run("a", 1, unattended=True)
    run.fail("a", first, steps=50, expired="learned")
    assert late(run, a=second).is_tolerated == is_tolerated


def test_a_start_without_the_cache_is_measured_once_for_each_version_of_the_code():
    run = Run("ab", 2)

    def known():
        return run.roster.history.expects_compilation, run.roster.history.has_uncached_start

    run.fail("a", steps=0, is_uncached=True)
    assert known() == (True, False)
    run.fail("a", steps=5, is_uncached=True)
    run.fail("a", steps=0, is_uncached=True)
    assert known() == (False, True)
    on_operator_restart(run.roster.history, None)
    assert known() == (True, False)


def exit_with_status(run, *, is_finished=True, number=0, rank=None):
    progress = Progress(job="j", resumed=0, step=5, is_finished=is_finished)
    failure = Failure(at=1, summary="the command exited with status 3", signal=number)
    for node in run.roster.members:
        is_culprit = node == run.roster.members[0]
        fields = {"state": "finished", **(rank or {} if is_culprit else {})}
        evidence = run.evidence(node, fields, steps=5, progress=progress, failure=failure if is_culprit else None)
        run.report([node], "ended", status=3, evidence=evidence)
    run.turn()
    run.start()


@pytest.mark.parametrize(
    ("how", "is_own_choice"),
    [({}, True), ({"is_finished": False}, False), ({"number": signal.SIGKILL}, False), ({"rank": ERROR}, False)],
    ids=["status", "unfinished", "killed", "exception"],
)
def test_the_status_of_a_finished_script_is_neither_an_outage_nor_a_nodes_fault(how, is_own_choice):
    run = Run("abc", 2, unattended=True)
    for _ in range(2):
        exit_with_status(run, **how)
    assert run.roster.history.action.keeps_trying != is_own_choice
    assert list(run.roster.evicted) == ([] if is_own_choice else ["a"])


@pytest.mark.parametrize("is_sweep", [False, True])
def test_a_divergence_that_recurs_in_a_sweep_is_left_to_the_script(is_sweep):
    run = Run("ab", 2, unattended=True)
    bad = BadState(job="j", step=20, good_step=19, reason="NaN")
    assert not is_left_to_script(bad, run.roster.history)
    run.fail("", others={}, bad_state=bad, is_sweep=is_sweep)
    assert is_left_to_script(bad, run.roster.history) == is_sweep
    assert run.end("b", died(signal.SIGKILL), bad_state=bad).kind == ("error" if is_sweep else "diverged")


def test_long_work_of_rank_0_in_two_places_does_not_evict_its_node():
    run = Run("abc", 2, unattended=True)
    assert [run.fail("a", STALLS | {"place": (n,)}, WAITS, steps=50, expired="learned") for n in (1, 2)] == ["ab", "ab"]


def test_an_eviction_that_0_4_0_has_stored_can_still_be_undone():
    run = Run("abc", 2)
    reason = f"it was the first to fail in two attempts in a row ({ERROR['failure'].summary})"
    run.roster.evicted["c"] = Eviction(reason=reason, generation=0)
    run.roster = decode_roster(msgpack.encode(to_builtins(run.roster) | {"blame": {"unconfirmed": {"c": 1}}}))
    assert (run.end("b").cleared, run.roster.evicted) == (("c",), {})


def test_an_error_that_follows_its_rank_clears_a_node_despite_another_failure():
    run = Run("abst", 2)
    assert [run.fail("b"), run.fail("b")] == ["ab", "as"]
    assert run.end("s", others=failed("rank 0 had an uncorrectable ECC error", "hardware")).kind == "hardware"
    assert [*run.roster.evicted] == ["a"]


def test_a_death_without_a_known_signal_may_be_one_of_several_aborts():
    incident = Run("ab", 2).end("a", failed("rank 0 died", ""), failed("rank 1 was killed by SIGABRT", "", signal=6))
    assert (incident.kind, incident.suspects) == ("unknown", {})


def test_a_quick_attempt_does_not_shorten_what_the_run_has_learned():
    run = Run("ab", 2)
    run.fail("a", steps=100, start_seconds=900, longest_gap=60)
    run.fail("b", steps=100, start_seconds=30, longest_gap=2)
    assert (run.roster.history.slowest_start, run.roster.history.longest_gap) == (900, 60)


def test_a_loss_is_no_first_strike_against_a_node():
    run = Run("ab", 2)
    run.lose("b")
    assert run.end("").kind == "lost"
    run.join("b")
    assert run.start() == "ab"
    run.join("c")
    assert (run.fail("b"), run.roster.evicted) == ("ab", {})


def test_an_error_that_only_begins_like_a_hardware_error_readmits_no_node():
    beginning = "rank 1 raised RuntimeError: " + "the kernel has failed to run on this device, " * 3
    run = Run("abc", 2)
    assert run.fail("b", failed(beginning + "uncorrectable ECC error", "hardware")) == "ac"
    assert run.end("c", failed(beginning + "index out of range")).cleared == ()
    assert list(run.roster.evicted) == ["b"]


def test_a_spare_that_must_replace_a_drained_node_allows_no_eviction():
    run = Run("abc", 2)
    run.report("b", "stopping")
    run.turn()
    drain(run.roster, "a", run.now, force=False)
    assert run.end("b", ECC).kind == "hardware"
    assert (run.start(), list(run.roster.evicted)) == ("cb", ["a"])


def test_an_evicted_node_gets_no_second_chance_while_its_health_check_fails():
    run = Run("abc", 2, unattended=True)
    run.fail("b", steps=5)
    run.fail("b")
    run.report("b", "unhealthy", detail="no devices")
    run.lose("c")
    assert [run.fail(""), run.start(SECOND_CHANCE)] == [None, None]
    assert list(run.roster.evicted) == ["b"]


def test_a_node_that_exits_before_its_ranks_have_finished_is_at_fault_even_if_others_have():
    run = Run("abc", 2)
    failure = Failure(at=1, summary="the command exited with status 3")
    unfinished = Progress(job="j", resumed=0, step=4)
    finished = Progress(job="j", resumed=0, step=5, is_finished=True)
    for _ in range(2):
        run.report("a", "ended", status=3, evidence=run.evidence("a", {}, progress=unfinished, failure=failure))
        run.report("b", "ended", status=0, evidence=run.evidence("b", {"state": "finished"}, progress=finished))
        run.turn()
        run.start()
    assert list(run.roster.evicted) == ["a"]


def test_a_crash_loop_does_not_readmit_a_node_with_repeated_hardware_errors():
    run = Run("ab", 1, 2)
    assert [run.fail("b", ECC), run.fail("b", ECC)] == ["ab", "a"]
    run.end("a", OTHER)
    run.report("a", "quit", detail="crash loop")
    run.turn()
    assert (run.roster.phase, list(run.roster.evicted)) == ("over", ["b"])
