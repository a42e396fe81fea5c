"""Test the log record of a job's final checkpoint."""

from __future__ import annotations

import pytest

from baft_client.snapshot.save_log import log_finished
from baftd.telemetry import get_logger
from baftd.wire.messages import Saved


@pytest.mark.parametrize("note", ["", "no durable tier is on"])
@pytest.mark.parametrize(("kept", "lost"), [(20, False), (10, True)])
def test_unsaved_steps_are_reported_along_with_any_other_note(note: str, kept: int, lost: bool) -> None:
    saved = Saved(step=kept, tier="memory", note=note)
    log_finished(get_logger("test"), saved, 20, "no room.")
    assert ("since step 10 is not saved; no room" in saved.note) == lost
    assert note in saved.note
