"""In a session with device tensors, a device error skips a snapshot and never reaches the training loop."""

from __future__ import annotations

from collections import Counter

import pytest

from baft_client.engine.factory import load_engine
from baft_client.restore.shard_reader import ShardReader
from baft_client.source import OutcomeKind
from baft_mindspore._ascend import AscendRuntime
from baft_mindspore._device import StreamCopier
from tests.support.fakes.device import FakeDevice
from tests.support.fakes.scripted_daemon import ScriptedDaemon
from tests.support.trainer import Trainer, places


class Idle:
    """A framework that gives no stream, and has always computed everything."""

    def stream(self) -> int:
        """See `Computing`."""
        return 0

    def synchronize(self) -> None:
        """See `Computing`."""


def sealed(daemon: ScriptedDaemon) -> dict[str, bytes]:
    """The tensors of the newest image."""
    engine = load_engine(None, prefer="python")
    try:
        with ShardReader(daemon.image(), engine, job="job", rank=0) as image:
            return {name: image.array(name).tobytes() for name in image.stored_names}
    finally:
        engine.stop()


@pytest.mark.parametrize("kernel", ["6.1.0", "5.10.0"])
def test_what_a_device_refuses_costs_a_snapshot_and_nothing_else(library: str, kernel: str) -> None:
    device = FakeDevice(library, 0)
    with places() as where, where.daemon() as daemon, Trainer(where, size=5000) as trainer:
        trainer.session.device = StreamCopier(AscendRuntime(0, library=library, kernel=kernel), Idle())
        for source in trainer.sources:
            source.device = True
        trainer.join()
        outcomes: Counter[OutcomeKind] = Counter()
        for call in range(0, 60, 2):
            device.fail(call)
            outcomes[trainer.one_step().kind] += 1
            device.fake.fake_fail(-1, -1, 0)
            trainer.wait_for_grant()
            assert trainer.one_step().kind is OutcomeKind.SEALED
            assert trainer.session.settle(5)
            assert sealed(daemon) == trainer.bytes()
            trainer.wait_for_grant()
        assert set(outcomes) == {OutcomeKind.SKIPPED, OutcomeKind.SEALED}
        assert min(outcomes.values()) > 5
    assert device.fake.fake_held() == 0
    assert device.fake.fake_misused() == 0
