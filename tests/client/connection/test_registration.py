"""A trainer registers again if the daemon's slots are no longer those that it maps."""

from __future__ import annotations

import pytest

from baft_client.connection.session_state import Identity, SessionState
from baftd.wire.messages import Cadence, Declared, ErrorReply, Grant, Reply, SlotInfo, WireToken

TOKEN = WireToken(1, "a" * 32)


def declared(id: int, slot: int) -> Declared:
    slots, grants = [SlotInfo(slot, f"slot-{slot}", 1)], [Grant(TOKEN, slot, 1)]
    return Declared(TOKEN, 1, "control", slots, 1, grants, Cadence(TOKEN, 0, 1), id=id)


@pytest.fixture
def state() -> SessionState:
    state = SessionState(Identity("job", 0, 1, TOKEN.incarnation, 1, 1), on_fenced=print, on_demand=print)
    state.set_token(TOKEN)
    return state


@pytest.mark.parametrize("while_mapping", [False, True])
@pytest.mark.parametrize("message", [Grant(TOKEN, 3, 1), ErrorReply("usage", "", must_register=True)])
def test_replaced_slots_cause_a_new_registration(state: SessionState, message: Reply, while_mapping: bool) -> None:
    state.on_message(first := declared(5, 0))
    if while_mapping:
        state.on_message(message)
    state.end_registration(first)
    if not while_mapping:
        state.on_message(message)
    assert (state.must_register, state.granted) == (True, 0)
    state.on_message(second := declared(6, 3))
    state.end_registration(second)
    assert (state.must_register, state.take_grant()) == (False, Grant(TOKEN, 3, 1))
