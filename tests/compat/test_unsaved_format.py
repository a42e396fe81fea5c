"""The stored fields that say why a step is unsaved, or that it is being saved. Releases up to 0.4.0 lack them."""

import json
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from baftd.checkpoint.commit.events import StepAborted
from baftd.checkpoint.model.reports import SkipReport
from baftd.daemon.runtime.activity import JobActivity
from baftd.supervision.model.roster import SAVING, Roster, RunReport
from baftd.supervision.roster.rules import Observation, advance
from scripts.harness.redis_server import RedisServer
from tests.coordination.stage import FACTORIES, INSTANCE_ID, NODE, Stage, begin, report, run, send_report

GOLDEN = Path(__file__).parent / "golden" / "unsaved-1"


def test_the_activity_file_keeps_the_reason():
    (record,) = msgspec.json.decode((GOLDEN / "activity.json").read_bytes(), type=list[JobActivity])
    assert (record.name, record.state) == ("demo", "finished")
    assert "handle" in record.unsaved


def test_a_skip_in_redis_is_written_and_read(tmp_path):
    hashes, reason = json.loads((GOLDEN / "redis.json").read_text()), "2 tensors have changed:\nw, b"

    async def scenario(stage, client):
        coordinator = await stage.open()
        try:
            token = await begin(coordinator, "a" * 32, 2)
            await send_report(coordinator, SkipReport(stage.view.store, NODE, INSTANCE_ID, token, 1, 3, reason, 3, ()))
            for key, fields in hashes.items():
                assert {name: client.hget(key, name).decode() for name in fields} == fields
                client.delete(key)
                client.hset(key, mapping=fields)
            await send_report(coordinator, report(stage, token, 0, 3, 2))
            assert [event.reason for event in stage.events_of(StepAborted)] == [reason]
        finally:
            await coordinator.close()

    with RedisServer(append_only=False) as server, server.client() as client:
        run(scenario(Stage(FACTORIES["redis"], tmp_path, server.url), client))


@pytest.mark.parametrize(("status", "detail"), [(0, ""), (5, "step 7 was not saved")])
def test_a_stored_roster_waits_for_the_last_save(status, detail):
    roster = msgspec.msgpack.decode((GOLDEN / "roster.msgpack").read_bytes(), type=Roster)
    saving = msgspec.msgpack.decode((GOLDEN / "report.msgpack").read_bytes(), type=RunReport)
    assert roster.status == saving.status == SAVING
    advance(roster, Observation(10.0, {"a": saving}, {"a": 0}), 10)
    assert (roster.phase, roster.status) == ("running", SAVING)
    advance(roster, Observation(11.0, {"a": replace(saving, status=status, detail=detail)}, {"a": 0}), 10)
    assert (roster.phase, roster.result) == ("over", (1, status, detail))
