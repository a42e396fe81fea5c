"""The results of `baftd cancel` and `baftd restart`, with canned daemon replies."""

import pytest

from baftd.cli.common import job_request
from baftd.cli.common.route import Route
from baftd.supervision.model.account import END, Account, Entry
from baftd.supervision.model.incident import Request
from baftd.supervision.model.roster import Roster
from baftd.wire.messages.operating import RunsReply, RunState
from baftd.wire.messages.roster import RosterReply, RosterRequest

RUNNING = RunState(True, Account(), None)
CANCELED = {"kind": END, "status": 125, "action": "step 7 is durable"}
RESTART = {"kind": "restart", "step": 7}
RESUMED = RESTART | {"steps_lost": 1}


def state(entries):
    numbered = [Entry(number=number, at=0, reason="why", **one) for number, one in enumerate(entries, 1)]
    return RunState(True, Account(entries=numbered), None)


@pytest.fixture
def answer(monkeypatch):
    def install(*replies):
        queue = [RosterReply(), *replies]
        monkeypatch.setattr(Route, "ask", lambda *_: queue.pop(0) if queue[1:] else queue[0])

    monkeypatch.setattr(job_request, "SILENCE_TIMEOUT", 0)
    monkeypatch.setattr(job_request, "POLL_INTERVAL", 0.001)
    return install


@pytest.mark.parametrize(
    ("command", "accounts", "code", "text"),
    [
        ("cancel", [[CANCELED], [CANCELED]], 0, "was canceled: step 7 is durable."),
        ("cancel", [[CANCELED], []], 75, "stays in effect"),
        ("cancel", [[CANCELED], [CANCELED | {"evidence": ("the disk is full",)}]], 5, "the disk is full"),
        ("cancel", [[{"kind": END, "status": 0}]] * 2, 0, "finished by itself"),
        ("cancel", [[CANCELED]], 6, "on b no longer reports"),
        ("restart", [[RESUMED], [RESUMED]], 0, "resumed from step 6; 1 step lost"),
        ("restart", [[RESUMED], [RESTART]], 75, "stays in effect"),
        ("restart", [[RESTART], [RESTART, {"kind": "error"}]], 5, "new attempt of job j has failed: why"),
        ("restart", [[RESTART, CANCELED]] * 2, 5, "has ended with status 125"),
        ("restart", [[RESUMED, {"kind": END, "status": 0}]] * 2, 0, "resumed from step 6"),
    ],
)
def test_result(cli, answer, command, accounts, code, text):
    answer(RunsReply({"a": RUNNING, "b": RUNNING}), RunsReply(dict(zip("ab", map(state, accounts), strict=False))))
    status, out, err = cli(command, "--job=j", "--timeout=1ms")
    assert (status, text in out + err) == (code, True)


@pytest.mark.parametrize(
    ("reply", "code", "text"),
    [
        (RunsReply(errors={"b": "b does not answer."}), 6, "not found, but b does not answer"),
        (RunsReply({"a": RunState(True, Account(), Request(kind="cancel"))}), 1, "is ending"),
        (RunsReply({"a": RunState(True, None, None)}), 1, "under another name"),
        (RunsReply({"a": state([RESUMED])}), 75, "no result"),
    ],
)
def test_no_restart(cli, answer, reply, code, text):
    answer(reply)
    status, _, err = cli("restart", "--job=j", "--timeout=1ms")
    assert (status, text in err) == (code, True)


def test_a_restart_between_attempts_reports_the_next_one(cli, answer):
    waiting = RunsReply({"a": state([{"kind": "error", "action": "restarting"}])})
    unaware = RunState(True, state([RESUMED | {"step": 2}]).account, Request(kind="restart"))
    answer(waiting, waiting, RunsReply({"a": unaware}), RunsReply({"a": state([RESUMED | {"kind": "error"}])}))
    assert cli.json("restart", "--job=j", "--timeout=10s")[1]["step"] == 6


def test_a_request_that_redis_has_lost_is_repeated(cli, serve):
    server = serve({RosterRequest: RosterReply({"j": Roster(created_at=0, phase="running", attempts=1)})})
    assert cli("cancel", "--job=j", "--timeout=1ms")[0] == 75
    assert [one.action for one in server.received[:4]] == ["list", "submit", "list", "submit"]
