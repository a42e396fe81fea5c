"""The evidence, incidents and accounts that a roster and its reports keep in Redis. Releases up to 0.4.0 lack them."""

from pathlib import Path

import msgspec
import pytest

from baftd.inspection.incidents import select_incident
from baftd.supervision.model.account import Account
from baftd.supervision.model.roster import Roster, RunReport
from baftd.supervision.stored_roster import decode_roster
from baftd.wire.codec import decode_reply, encode
from baftd.wire.messages.roster import RosterReply
from tests.compat.comparison import differences

GOLDEN = Path(__file__).parent / "golden"
KINDS = {"roster": Roster, "report": RunReport}


def read(name, kind=object):
    packed = (GOLDEN / f"{name}.msgpack").read_bytes()
    return decode_roster(packed) if kind is Roster else msgspec.msgpack.decode(packed, type=kind)


@pytest.mark.parametrize(
    ("name", "kind"),
    [(f"{case}-1/{name}", kind) for case in ("incidents", "account", "cache", "work") for name, kind in KINDS.items()]
    + [("account-1/account", Account), ("earlier-runs-1/account", Account)],
)
def test_every_stored_field_is_read_and_written(name, kind):
    stored, written = read(name), msgspec.msgpack.decode(msgspec.msgpack.encode(read(name, kind)))
    # Only 0.4.0 used these two, and later releases stored an empty `blame`.
    stored.pop("is_excused", None)
    assert not any(stored.pop("blame", {}).values())
    assert [*differences(stored, written, name)] == []


def test_a_full_roster_is_not_nested_too_deeply_for_a_reply():
    reply = RosterReply(rosters={case: read(f"{case}-1/roster", Roster) for case in ("incidents", "account")})
    assert decode_reply([encode(reply)]) == reply


def test_the_blame_of_0_4_0_becomes_an_incident():
    (incident,) = read("roster-1/roster", Roster).history.incidents
    assert (incident.kind, incident.suspects, incident.repeated) == ("error", {"b": 1}, ("b",))
    assert select_incident(read("incidents-1/roster", Roster)).suspects == ["b"]
