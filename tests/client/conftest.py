"""Fixtures for session tests: temporary directories, a scripted daemon and a connected trainer."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from baft_client.source import OutcomeKind
from tests.support.fakes.scripted_daemon import ScriptedDaemon
from tests.support.trainer import Places, Trainer, places


@pytest.fixture
def where() -> Iterator[Places]:
    """Create the directories of one test."""
    with places() as found:
        yield found


@pytest.fixture
def scripted(where: Places) -> Iterator[ScriptedDaemon]:
    """Run a scripted daemon in those directories. The `daemon` fixture runs a real one."""
    with where.daemon() as running:
        yield running


@pytest.fixture(params=["native", "python"])
def trainer(request: pytest.FixtureRequest, where: Places, scripted: ScriptedDaemon) -> Iterator[Trainer]:
    """Yield a trainer with four registered 1 MiB tensors that has completed one step and audits every snapshot."""
    with Trainer(where, tensors=4, size=256 << 10, engine=request.param, audit=1) as made:
        made.join()
        assert made.one_step().kind is OutcomeKind.SEALED
        yield made
