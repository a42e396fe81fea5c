"""A checkpoint that follows a resume has all that the first one had, even if its step took no batch."""

from contextlib import closing
from unittest.mock import Mock

from torch.utils.data import DataLoader

from baft_torch._data.data import DataState
from baft_torch._state import rng
from baftd.checkpoint.serialization.state_tree import decode, encode


class LoadsLazily:
    """Applies a state at its next fetch, and reports the old position until then."""

    def __init__(self):
        self.count = self.loaded = 0
        self.source = iter(())  # a loader that holds an iterator is not probed

    def __iter__(self):
        self.count, self.loaded = self.loaded, 0
        while self.count < 20:
            self.count += 1
            yield self.count

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.loaded = state["count"]


def launch(saved, loader, batches, *, layout_change=""):
    """Take one step with this many batches, or without a loader. Return them and the checkpoint."""
    with closing(DataState(None, lambda *_: None)) as data:
        if layout_change:
            data.load_resharded_batches(saved, keep_state=False, layout_change=layout_change)
        elif saved:
            data.load(saved, lambda: None)
        iterator = None if loader is None else data.iterate(loader, "name", Mock())
        taken = [int(next(iterator)) for _ in range(batches)]
        data.step()
        return taken, decode(encode({**data.state(), "rng": rng.capture({})}))


def test_a_state_that_has_not_taken_effect_is_saved_again():
    _, first = launch(None, LoadsLazily(), 5)
    _, second = launch(first, LoadsLazily(), 0)
    taken, third = launch(second, LoadsLazily(), 2)
    assert taken == [6, 7]
    assert launch(third, LoadsLazily(), 1)[0] == [8]


def test_a_loader_that_was_not_opened_after_resharding_keeps_its_fraction_of_the_epoch():
    _, first = launch(None, DataLoader(range(20)), 8)
    _, second = launch(first, None, 0, layout_change="there are twice as many ranks")
    assert launch(second, DataLoader(range(10)), 1)[0] == [4]
