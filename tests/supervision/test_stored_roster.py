"""A roster that release 0.4.0 has stored reads like a current one."""

from pathlib import Path

import msgpack
import pytest
from msgspec.msgpack import encode

from baftd.inspection.roles import describe_run
from baftd.inspection.runs import with_roster
from baftd.supervision.stored_roster import decode_roster
from baftd.wire.messages.job_reports import JobProgress

GOLDEN = Path(__file__).parents[1] / "compat" / "golden" / "roster-1" / "roster.msgpack"


def stored(**changes):
    return decode_roster(msgpack.packb(msgpack.unpackb(GOLDEN.read_bytes()) | changes))


def test_its_evictions_and_failures_are_kept():
    roster = stored()
    assert [incident.suspects for incident in roster.history.incidents] == [{"b": 1}]
    assert {kind: total.count for kind, total in roster.account.totals.items()} == {"unknown": 2}
    assert not roster.account.entries


@pytest.mark.parametrize(
    ("result", "outcome"), [((1, 7, "crash loop"), "failed"), ((1, 0, ""), "finished"), ((0, 0, ""), "vanished")]
)
def test_its_result_is_the_outcome(result, outcome):
    roster = stored(phase="over", result=result, nodes={})
    assert with_roster(JobProgress(state="inactive"), roster, 100).outcome == outcome
    assert describe_run(roster).detail.endswith("crash loop") == (outcome == "failed")
    assert decode_roster(encode(roster)) == roster, "it is migrated only once"
