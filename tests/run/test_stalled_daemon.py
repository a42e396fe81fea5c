"""The last request of a run, to a real daemon that is stopped or absent."""

from unittest.mock import Mock

from baftd.run.jobs import request_despite_stall
from baftd.wire.messages import StatusReply, StatusRequest


def test_the_request_is_repeated_until_the_daemon_answers(daemon, run_dirs):
    def thaw_and_go_on():
        daemon.thaw()
        return False

    is_canceled = Mock(side_effect=thaw_and_go_on)
    with daemon.paused():
        reply = request_despite_stall(run_dirs.settings(), StatusRequest(), is_canceled)
    assert isinstance(reply, StatusReply)
    assert is_canceled.called


def test_a_canceled_request_is_not_repeated(daemon, run_dirs):
    is_canceled = Mock(side_effect=[True])
    with daemon.paused():
        assert request_despite_stall(run_dirs.settings(), StatusRequest(), is_canceled) is None
    is_canceled.assert_called_once()


def test_the_wait_ends_after_connect_timeout(daemon, run_dirs):
    is_canceled = Mock(side_effect=[False])
    with daemon.paused():
        assert request_despite_stall(run_dirs.settings(connect_timeout="0.5 s"), StatusRequest(), is_canceled) is None
    is_canceled.assert_called_once()


def test_an_absent_daemon_is_not_waited_for(run_dirs):
    is_canceled = Mock(return_value=True)
    assert request_despite_stall(run_dirs.settings(), StatusRequest(), is_canceled) is None
    is_canceled.assert_not_called()
