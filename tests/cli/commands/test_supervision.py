"""What `restore`, `restart` and `cancel` promise for each kind of `baftd run`, with canned daemon replies."""

import pytest
from msgspec.structs import replace

from baftd.cli.common import supervision
from baftd.cli.common.route import Route
from baftd.supervision.model.account import Account
from baftd.supervision.model.incident import Request
from baftd.supervision.model.roster import SAVING, Roster
from baftd.wire.messages import RestoreReply, RestoreRequest
from baftd.wire.messages.operating import RunsReply, RunState, TrainerState
from baftd.wire.messages.roster import RosterReply, RosterRequest

WATCHING = RunState(True, Account(), None, TrainerState(epoch=2, has_run=True, is_watched=True))
UNAWARE = replace(WATCHING, trainers=TrainerState(epoch=2, has_run=True))
WITHOUT_RANKS = replace(WATCHING, trainers=TrainerState())
CANCELED = replace(WATCHING, pending=Request(kind="cancel"))
SILENT = RunState(False, None, None, TrainerState(epoch=2, has_run=True))
LEFT_OVER = replace(SILENT, trainers=TrainerState(epoch=1, has_run=True))
NO_RUN = RunState(False, None, None, TrainerState(epoch=2))
ROSTER = Roster(created_at=0, phase="running", attempts=1, members=["a", "b"], nodes={"a": "1", "b": "2"})
ADVICE = {True: "next: `baftd run` restarts", False: "next: restart the job", None: "If none does, restart the job"}


def runs(*states, **fields):
    return RunsReply(dict(zip("ab", states, strict=False)), **fields)


@pytest.fixture
def answer(monkeypatch):
    """Give successive answers about the runs, and collect the requests that change the job."""

    def install(roster, *replies):
        queue, changes = list(replies), []

        def ask(route, message, kind, **options):
            if isinstance(message, RestoreRequest) or message.request is not None:
                changes.append(message)
            if isinstance(message, RestoreRequest):
                return RestoreReply("j", 2, 5, 5, 2, [], [], ["rank 0 (pid 7) on node a"], 0, 1.0)
            if isinstance(message, RosterRequest):
                return RosterReply({"j": roster} if roster else {})
            return queue.pop(0) if queue[1:] else queue[0]

        monkeypatch.setattr(Route, "ask", ask)
        return changes

    monkeypatch.setattr(supervision, "POLL_INTERVAL", 0)
    return install


@pytest.mark.parametrize(
    ("roster", "replies", "restarts", "warning"),
    [
        pytest.param(None, [runs(WATCHING), runs(WITHOUT_RANKS)], True, "", id="already restarting"),
        pytest.param(None, [runs(WATCHING), runs(UNAWARE)], True, "", id="already resumed"),
        pytest.param(None, [runs(SILENT), runs(WATCHING)], True, "", id="reports late"),
        pytest.param(None, [runs(WATCHING, LEFT_OVER)], True, "", id="ranks of an earlier attempt"),
        pytest.param(None, [runs(WATCHING), runs()], False, "Stop them now", id="exits meanwhile"),
        pytest.param(None, [runs(WITHOUT_RANKS)], None, "if the fenced ranks", id="perhaps no restarts left"),
        pytest.param(None, [runs(CANCELED)], False, "", id="canceled"),
        pytest.param(None, [runs(NO_RUN)], False, "nothing that they train is saved", id="no run"),
        pytest.param(None, [runs(WATCHING, NO_RUN)], None, "on b have no `baftd run`", id="no run on one node"),
        pytest.param(None, [runs(WATCHING, errors={"b": "down"})], None, "if the fenced", id="silent node"),
        pytest.param(ROSTER, [runs(WATCHING, UNAWARE)], True, "", id="one member suffices"),
        pytest.param(replace(ROSTER, status=SAVING), [runs(WITHOUT_RANKS)], False, "", id="finishing"),
        pytest.param(replace(ROSTER, request=CANCELED.pending), [runs(WATCHING)], False, "", id="canceled roster"),
    ],
)
def test_restore_says_what_follows(cli, answer, roster, replies, restarts, warning):
    answer(roster, *replies)
    code, out, err = cli("restore", "--job=j", "--force")
    assert code == 0
    assert ADVICE[restarts] in out
    assert "torchrun" not in out
    assert warning in err if warning else not err
    answer(roster, *replies)
    assert cli.json("restore", "--job=j", "--force")[1]["restarts"] is restarts


@pytest.mark.parametrize(
    ("roster", "reply", "commands", "text"),
    [
        (None, runs(SILENT), ["restore --force", "restart", "cancel"], "on a does not respond"),
        (None, runs(WATCHING, SILENT), ["restore --force", "restart", "cancel"], "on b does not respond"),
        (None, runs(UNAWARE), ["restore --force", "restart"], "do not report to their `baftd run`"),
        (ROSTER, runs(UNAWARE, UNAWARE), ["restore --force", "restart"], "do not report to their `baftd run`"),
    ],
)
def test_a_command_that_a_run_would_ignore_changes_nothing(cli, answer, monkeypatch, roster, reply, commands, text):
    monkeypatch.setattr(supervision, "REPORT_TIMEOUT", 0)
    changes = answer(roster, reply)
    for command in commands:
        code, _, err = cli(*command.split(), "--job=j")
        assert code == 1
        assert text in err
    assert not changes
