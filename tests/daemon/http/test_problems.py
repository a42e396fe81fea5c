"""The web page and `baftd status` report the same problems."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from baftd.daemon.http.redaction import Redactor
from baftd.daemon.http.views import daemon_view, jobs_view
from baftd.wire.messages import ClientStatus, IncompleteStatus, NodeLossStatus
from baftd.wire.messages.job_reports import JobProgress
from tests.cli.samples import STATUS


def test_the_page_shows_an_incompatible_peer() -> None:
    view = daemon_view(replace(STATUS, incompatible=["node b speaks protocol 2"]), Redactor([]), stopping=False)
    assert view["issues"] == [{"severity": "degraded", "text": "Incompatible: node b speaks protocol 2"}]


@pytest.mark.parametrize(
    ("changes", "health", "text"),
    [
        ({"problems": ["writes fail: disk full"], "durable_failure": "disk full"}, "degraded", "Unprotected: writes"),
        ({"durable_failure": "disk full"}, "warning", "Not durable: disk full"),
        ({"incomplete": IncompleteStatus(4, 9.0, "no slot", True)}, "degraded", "No snapshot has completed for 9 s"),
        ({"node_loss": NodeLossStatus(steps=4, step=8, tier="peer", why="b is full")}, "warning", "b is full"),
        ({"clients": [ClientStatus(rank=1, pid=7, state="dead")]}, "warning", "Died on node-a: rank 1"),
    ],
)
def test_the_page_explains_a_jobs_health(changes: dict[str, Any], health: str, text: str) -> None:
    status = replace(STATUS, jobs=[replace(STATUS.jobs[0], **changes)], progress={"gpt": JobProgress(state="training")})
    [job] = jobs_view([], ["gpt"], status, Redactor([]))
    [issue] = job["issues"]
    assert job["health"] == issue["severity"] == health
    assert text in issue["text"]
