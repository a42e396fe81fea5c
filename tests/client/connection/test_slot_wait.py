"""A forced snapshot waits for its slot until the daemon reports a stall. `tests/site` covers the timing."""

from types import SimpleNamespace

import pytest

from baft_client.connection.session_state import SLOT_WORK_PHASES, SLOT_WORK_TIMEOUT, Identity, SessionState
from baftd.errors import Unreachable
from baftd.wire.messages import NoGrant, WireToken
from baftd.wire.messages.idle import IdleReply

TOKEN = WireToken(1, "a" * 32)
BACKSTOP = SLOT_WORK_PHASES * (1 + SLOT_WORK_TIMEOUT)


@pytest.mark.parametrize(
    ("timeout", "allocating", "last_progress", "expected"),
    [
        pytest.param(None, False, 0, 601, id="default timeout"),
        pytest.param(30, False, 100, 130, id="counted from the last progress"),
        pytest.param(0, False, 0, 11, id="short timeout"),
        pytest.param(float("inf"), False, 0, BACKSTOP, id="no timeout"),
        pytest.param(30, True, 0, BACKSTOP, id="allocation"),
        pytest.param(30, False, None, BACKSTOP, id="the query fails"),
    ],
)
def test_duration_of_the_wait_for_a_slot_that_is_never_granted(timeout, allocating, last_progress, expected):
    waits = []

    def request(message, timeout, patient):
        if last_progress is None:
            raise Unreachable("no answer.")
        return IdleReply(min(message.limit, max(0, sum(waits) - last_progress)))

    state = SessionState(Identity("job", 0, 1, TOKEN.incarnation, 1, 1), on_fenced=print, on_demand=print)
    state.set_token(TOKEN)
    state.on_message(NoGrant(TOKEN, "no slot is free", allocating=allocating, pending=True))
    state.link, state.save_timeout = SimpleNamespace(request=request), timeout
    state.wait_for = lambda condition, seconds: waits.append(seconds) or condition()
    assert state.take_grant(1) is None
    assert sum(waits) == expected
