"""The evidence, incidents and accounts that a roster and its reports keep in Redis. Releases up to 0.4.0 lack them."""

from pathlib import Path

import msgspec
import pytest

from baftd.checkpoint.model._account import Account
from baftd.checkpoint.model._roster import Roster, RunReport
from baftd.inspection._incidents import select_incident
from baftd.wire.codec import decode_reply, encode
from baftd.wire.messages._roster import RosterReply

GOLDEN = Path(__file__).parent / "golden"
KINDS = {"roster": Roster, "report": RunReport}


def read(name, kind=object):
    return msgspec.msgpack.decode((GOLDEN / f"{name}.msgpack").read_bytes(), type=kind)


@pytest.mark.parametrize(
    ("name", "kind"),
    [(f"{case}-1/{name}", kind) for case in ("incidents", "account", "cache", "work") for name, kind in KINDS.items()]
    + [("account-1/account", Account)],
)
def test_every_stored_field_is_read_and_written(name, kind):
    stored, written = read(name), msgspec.msgpack.decode(msgspec.msgpack.encode(read(name, kind)))
    assert {key: written[key] for key in stored} == stored


def test_a_full_roster_is_not_nested_too_deeply_for_a_reply():
    reply = RosterReply(rosters={case: read(f"{case}-1/roster", Roster) for case in ("incidents", "account")})
    assert decode_reply([encode(reply)]) == reply


def test_a_roster_of_0_4_0_has_no_incident():
    assert select_incident(read("roster-1/roster", Roster)) is None
    assert select_incident(read("incidents-1/roster", Roster)).suspects == ["b"]
