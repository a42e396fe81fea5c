"""The state of a StatefulDataLoader's worker belongs to its batch, even if the worker has loaded further ones."""

import threading
from contextlib import closing
from itertools import islice

import pytest
import torch
from torch.utils.data import IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from baft_torch._data.attached import LoaderState

_has_read_ahead = threading.Event()


class LateBatch:
    """Holds up the thread of the worker's queue until the worker has begun its second batch."""

    def __init__(self, tokens):
        self.tokens = tokens

    def __reduce__(self):
        assert _has_read_ahead.wait(60)
        return list, (self.tokens,)


class PackedTokens(IterableDataset):
    """Packs documents of three tokens into pairs. Like torchtitan's dataset, it does not copy its buffer."""

    def __init__(self):
        self.read, self.buffer = 0, []

    def __iter__(self):
        while True:
            self.buffer.extend(range(self.read, self.read + 3))
            self.read += 3
            if self.read > 3:
                _has_read_ahead.set()
            while len(self.buffer) >= 2:
                batch, self.buffer = self.buffer[:2], self.buffer[2:]
                yield LateBatch(batch)

    def state_dict(self):
        return {"read": torch.tensor(self.read), "buffer": self.buffer}

    def load_state_dict(self, state):
        self.read, self.buffer = int(state["read"]), state["buffer"]


@pytest.mark.parametrize("start_method", ["fork", pytest.param("spawn", marks=pytest.mark.full)])
def test_a_resume_repeats_no_tokens_if_the_worker_was_ahead_of_its_queue(start_method):
    events = []

    def run(saved, batches):
        loader = StatefulDataLoader(
            PackedTokens(), batch_size=None, num_workers=1, multiprocessing_context=start_method, timeout=120
        )
        with closing(LoaderState(loader, lambda event, _: events.append(event))) as state:
            if saved:
                state.load(saved, lambda: None)
            try:
                return list(islice(loader, batches)), state.state()
            finally:
                loader._iterator._shutdown_workers()

    before, saved = run(None, 1)
    after, _ = run(saved, 3)
    assert before + after == [[0, 1], [2, 3], [4, 5], [6, 7]]
    assert events == ["dataloader_unverified"]  # no probe precedes the second batch
