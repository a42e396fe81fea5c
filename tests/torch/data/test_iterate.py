"""`ckpt.iterate()` gives a loop that counts steps the batches of an uninterrupted run, from any number of loaders."""

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import baft_torch
from baftd.errors import UsageError
from tests.support.torch_jobs import make_model, update

STEPS = 14


class Noisy(Dataset):
    def __len__(self):
        return 10

    def __getitem__(self, index):
        return index + torch.rand(())


class Stream(IterableDataset):
    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield self.position

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


LOADERS = {
    "shuffled": lambda: DataLoader(range(100, 112), 3, shuffle=True),
    "noisy": lambda: DataLoader(Noisy(), 2, shuffle=True),
    "workers": lambda: DataLoader(Noisy(), 2, shuffle=True, num_workers=1),
    "sampler": lambda: DataLoader(range(9), 3, sampler=DistributedSampler(range(9), 1, 0)),
    "stream": lambda: StatefulDataLoader(Stream(), 2),
}


def forever(loader):
    for epoch in range(1000):
        if hasattr(loader.sampler, "set_epoch"):
            loader.sampler.set_epoch(epoch)
        yield from loader


def take(step, first, second):
    """Draw before each fetch, and read the second loader only in some steps."""
    taken = [torch.rand(()).item(), next(first).tolist(), torch.rand(()).item()]
    return [*taken, next(second).tolist()] if step % 3 == 2 else taken


def job(daemon):
    model = make_model().eval()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    ckpt = baft_torch.attach(model, optimizer, job="job", settings=daemon.dirs.settings())
    return ckpt, lambda: update(model, optimizer, torch.ones(3))


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "kinds", [("shuffled", "noisy"), ("sampler", "stream"), pytest.param(("noisy", "workers"), marks=pytest.mark.slow)]
)
def test_every_resume_continues_both_loaders(daemon, kinds, caplog):
    torch.manual_seed(1)
    iterators = [forever(LOADERS[kind]()) for kind in kinds]
    expected = [take(step, *iterators) for step in range(STEPS)]

    taken = []
    for limit in (1, 3, 4, 5, 9, 12, STEPS):
        ckpt, train = job(daemon)
        torch.manual_seed(1)
        first, second = (LOADERS[kind]() for kind in kinds)
        with ckpt:
            start = ckpt.resume()
            iterators = ckpt.iterate(first), ckpt.iterate(second, name="second")
            for step in range(start, limit):
                taken.append(take(step, *iterators))
                train()
                ckpt.step()
    assert taken == expected
    assert not caplog.text


def test_a_position_outlasts_a_launch_that_does_not_use_it(daemon):
    taken = []
    for name in ("web", "code", "web"):
        ckpt, train = job(daemon)
        with ckpt:
            ckpt.resume()
            taken.append(next(ckpt.iterate(DataLoader(range(9)), name=name)).item())
            train()
            ckpt.step()
    assert taken == [0, 0, 1]


def test_a_job_can_change_between_batches_and_iterate(daemon):
    taken = []
    for is_endless in (False, True, True, False):
        ckpt, train = job(daemon)
        with ckpt:
            ckpt.resume()
            loader = DataLoader(range(3))
            taken.append(next(ckpt.iterate(loader) if is_endless else ckpt.batches(loader, 2)).item())
            train()
            ckpt.step()
    assert taken == [0, 1, 2, 0]


def test_a_batch_fetched_after_the_last_step_is_trained_by_a_longer_run(daemon):
    taken = []
    for _ in range(2):
        ckpt, train = job(daemon)
        with ckpt:
            ckpt.resume()
            batches = ckpt.iterate(DataLoader(range(9)), name="web")
            taken.append(next(batches).item())
            train()
            ckpt.step()
            next(batches)
    assert taken == [0, 1]


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("trained", [4, 10])
def test_more_data_continues_at_the_same_sample(daemon, kind, trained, caplog):
    taken = []
    for samples, limit in ((20, trained), (40, 20)):
        ckpt, train = job(daemon)
        with ckpt:
            ckpt.resume()
            for batch in ckpt.batches(kind(range(samples), 2), 1):
                taken += batch.tolist()
                train()
                ckpt.step()
                if ckpt.steps == trained < 10:
                    break
        assert len(taken) == 2 * limit
    assert taken == list(range(40))
    assert not caplog.text


def test_misuse_is_refused_with_the_next_step(daemon):
    ckpt, _ = job(daemon)
    first, second = DataLoader(range(3)), DataLoader(range(3))
    with ckpt:
        with pytest.raises(UsageError, match="before resume"):
            ckpt.iterate(first)
        ckpt.resume()
        with pytest.raises(UsageError, match="Pass the DataLoader itself"):
            ckpt.iterate(enumerate(first))
        ckpt.iterate(first)
        with pytest.raises(UsageError, match="Give each further training loader a name"):
            ckpt.iterate(second)
        with pytest.raises(UsageError, match="Give each further training loader a name"):
            ckpt.batches(second, 1)
        with pytest.raises(UsageError, match="already saved in another way"):
            ckpt.iterate(first, name="again")
        with pytest.raises(UsageError, match="has no batch in epoch 0"):
            next(ckpt.iterate([], name="empty"))
