"""`CheckpointStore.should_load` chooses between the store and a checkpoint that the script keeps elsewhere."""

import pytest
import torch
import torch.distributed.checkpoint as dcp

from baft_torch.integrations.dcp import CheckpointStore
from tests.support.rollback import roll_back


@pytest.mark.full
@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_the_newer_checkpoint_wins_until_a_rollback(daemon):
    settings = daemon.dirs.settings()
    with CheckpointStore("job", settings=settings) as store:
        assert not store.should_load
        dcp.save({"weight": torch.ones(4)}, storage_writer=store.writer(5))
    for initial_step, should_load in ((5, True), (10, False)):
        with CheckpointStore("job", settings=settings, initial_step=initial_step) as store:
            assert store.should_load == should_load
    roll_back(daemon, "job", 5)
    with CheckpointStore("job", settings=settings, initial_step=10) as store:
        assert (store.should_load, store.resume_step) == (True, 5)
        state = {"weight": torch.zeros(4)}
        dcp.load(state, storage_reader=store.reader())
        assert state["weight"].tolist() == [1.0] * 4
