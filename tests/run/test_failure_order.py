"""Which of an abort and an error on another node has ended the attempt."""

import signal

import pytest

from tests.supervision.roster_run import Run, failed

UNKNOWN = "rank 0 raised RuntimeError: the transport has failed"
UNFINISHED = "rank 0 left: the process exited without calling finish() or close()"
SCRIPT = "rank 0 raised IndexError: list index out of range"
DEVICE = "rank 0 raised RuntimeError: CUDA error: an illegal memory access was encountered"


def aborted(at, source="", number=signal.SIGABRT, **fields):
    return failed("rank 1 (pid 7) aborted: a text", source, at=at, signal=number, **fields)


@pytest.mark.parametrize(
    ("error", "abort", "suspects"),
    [
        pytest.param(UNKNOWN, aborted(9.99, is_timed=True), "b", id="printed just before"),
        pytest.param(UNFINISHED, aborted(9.99, is_timed=True), "b", id="printed before a wrapper's exit"),
        pytest.param(SCRIPT, aborted(9.99, is_timed=True), "b", id="printed before a script's error"),
        pytest.param(UNKNOWN, aborted(9), "b", id="silent and clearly before"),
        pytest.param(SCRIPT, aborted(9), "b", id="silent and clearly before a script's error"),
        pytest.param(UNKNOWN, aborted(9.8), "", id="silent and too close"),
        pytest.param(UNFINISHED, aborted(9.8, number=0), "", id="unseen signal and too close"),
        pytest.param(UNKNOWN, aborted(10.01, is_timed=True), "", id="the relay may have been late"),
        pytest.param(UNKNOWN, aborted(10.01, "own", is_timed=True), "b", id="a device's error decides"),
        pytest.param(SCRIPT, aborted(9.8), "a", id="a script's error decides"),
        pytest.param(DEVICE, aborted(9), "a", id="a known error is not outranked"),
        pytest.param(UNKNOWN, aborted(10.01), "a", id="seen alive afterward"),
        pytest.param(UNKNOWN, aborted(11, is_timed=True), "a", id="printed afterward"),
        pytest.param(UNKNOWN, aborted(9, has_waited=True), "a", id="a watchdog"),
        pytest.param(UNKNOWN, aborted(9.99, "peer", is_timed=True), "a", id="a follower"),
    ],
)
def test_an_abort_outranks_the_weak_errors_after_it(error, abort, suspects):
    incident = Run("ab", 2).end("b", abort, failed(error, at=10))
    assert "".join(incident.suspects) == suspects


def test_an_exit_without_an_error_after_a_wait_is_no_cause():
    incident = Run("ab", 2).end("b", {}, failed(UNFINISHED, has_waited=True))
    assert (incident.kind, incident.suspects) == ("hang", {})
