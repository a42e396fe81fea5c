"""Check that a script without a seed stays as random as it is without baftd, and still resumes exactly."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import re
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from mindspore import dataset
from mindspore.dataset import vision
from mindspore.dataset.core.config import _config
from mindspore.train import LambdaCallback, Model

from baft_mindspore import BaftCallback, attach
from baft_mindspore._state._pipeline import Pipeline
from baft_mindspore._state.aux_state import reshard_aux_state
from baft_mindspore._state.data_seed import DATA_SEED, UNSET
from baft_mindspore._state.iterator_seeds import IteratorSeeds
from baft_mindspore._state.split import SplitWatch
from baftd.checkpoint.serialization import state_tree
from scripts.harness.daemon import ROOT, wait_until
from tests.support.programs.mindspore_checks import Logged, run
from tests.support.programs.mindspore_order_checks import Step, samples
from tests.support.programs.mindspore_sink import emulate_sink_mode

EPOCHS, ROWS, BATCH = 3, 96, 24
STEPS = ROWS // BATCH
IMAGE = np.arange(256, dtype=np.uint8).reshape(16, 16, 1)
Build = Callable[[], Any]
_jobs = (f"job{number}" for number in itertools.count())


def numbers(**options: Any) -> Any:
    return dataset.GeneratorDataset([(number,) for number in range(ROWS)], "x", **options)


def crops() -> Any:
    images = dataset.NumpySlicesDataset(np.stack([IMAGE] * ROWS), "x", shuffle=False)
    return images.map(vision.RandomCrop(1), num_parallel_workers=1)


def weighted() -> Any:
    return numbers(sampler=dataset.WeightedRandomSampler([1.0] * ROWS, ROWS))


def subset() -> Any:
    return numbers(sampler=dataset.SubsetRandomSampler(list(range(ROWS))))


def in_workers(transform: Callable[[Any], Any]) -> Any:
    return numbers(shuffle=False).map(transform, python_multiprocessing=True, num_parallel_workers=2)


def crop_eagerly(_number: Any) -> Any:
    return vision.RandomCrop(1)(IMAGE)


def nested() -> Any:
    """Return a stream over a shuffled dataset, as in MindSpore's GAN tutorial."""
    return dataset.GeneratorDataset(numbers(shuffle=True).project("x"), "x")


def indexed_and_previewed(**options: Any) -> Any:
    """Return a dataset whose source has drawn its mapping of indices before the job could set a seed."""
    inner = numbers(shuffle=True)
    inner[0]
    return dataset.GeneratorDataset(inner, "x", shuffle=True, **options)


def files() -> Any:
    paths = [Path(tempfile.gettempdir(), f"part{part}.csv") for part in range(6)]
    for part, path in enumerate(paths):
        path.write_text("".join(f"{number}\n" for number in range(part, ROWS, 6)))
    return dataset.CSVDataset(list(map(str, paths)), column_defaults=[0], column_names=["x"], num_parallel_workers=1)


def new_process() -> None:
    """Forget all seeds."""
    os.environ["BAFTD_INCARNATION"] = os.urandom(16).hex()
    DATA_SEED.__init__()
    _config.set_seed(UNSET)


def loop(job: str, build: Build, until: int, *, totals: Sequence[int] = range(1, EPOCHS + 1)) -> list[Any]:
    seen: list[Any] = []
    step = Step(seen.append)
    with contextlib.closing(attach(step.dense, step.optimizer, job=job)) as ckpt:
        ckpt.resume(takeover=True)
        for epochs in totals:
            for batch in ckpt.batches(build().batch(BATCH), epochs, prefetch=False):
                step(*batch)
                ckpt.step()
                if ckpt.steps == until:
                    ckpt.save(durable=False)
                    return seen
    return seen


def train(job: str, build: Build, until: int, *, calls: int = EPOCHS, epochs: int = EPOCHS, sinks: bool = False):
    seen: list[Any] = []
    model = Model(Step(seen.append))
    baft = BaftCallback(job, model, takeover=True, finish=False)

    def crash(_run_context: Any) -> None:
        if baft.ckpt.steps == until:
            baft.ckpt.save(durable=False)
            raise KeyboardInterrupt

    data = build().batch(BATCH)
    length = {"epoch": epochs // calls * STEPS, "sink_size": 1} if sinks else {"epoch": epochs // calls}
    with contextlib.suppress(KeyboardInterrupt):
        for _ in range(calls):
            callbacks = [LambdaCallback(on_train_step_begin=crash), baft]
            model.train(train_dataset=data, callbacks=callbacks, dataset_sink_mode=sinks, **length)
        baft.finish()
    return seen


def launch(
    script: Callable[..., list[Any]], build: Build, failures: Sequence[int] = (), job: str = ""
) -> list[list[int]]:
    """Return the samples of each epoch of a job that fails after these steps. Every job gets the same seed."""
    job, seen = job or next(_jobs), []
    for attempt, until in enumerate((*failures, -1)):
        new_process()
        os.environ["BAFTD_INCARNATION"] = f"{attempt + 1:07x}{os.urandom(13).hex()[:25]}"
        seen += script(job, build, until)
    flat = list(itertools.chain.from_iterable(seen))
    return [flat[epoch * len(flat) // EPOCHS : (epoch + 1) * len(flat) // EPOCHS] for epoch in range(EPOCHS)]


def expect_fresh_and_exact(script: Callable[..., list[Any]], build: Build) -> None:
    epochs = launch(script, build)
    assert len(set(map(tuple, epochs))) == EPOCHS, f"an epoch repeats another one in {script} {build}: {epochs}"
    with Logged() as log:
        assert launch(script, build, [STEPS + 1, 2 * STEPS]) == epochs, f"{script} {build}: {log.text}"
    assert not {"other_batches", "other_draws"} & set(log.text.split()), log.text


def check_each_call_draws_new_numbers() -> None:
    expect_fresh_and_exact(loop, crops)
    expect_fresh_and_exact(train, partial(numbers, shuffle=True))


def check_an_inner_dataset_reshuffles_and_resumes() -> None:
    expect_fresh_and_exact(partial(loop, totals=[EPOCHS]), nested)
    expect_fresh_and_exact(loop, indexed_and_previewed)
    for epoch in launch(loop, partial(indexed_and_previewed, num_parallel_workers=2), [1]):
        assert sorted(epoch) == list(range(ROWS))


def check_a_weighted_sampler_draws_new_samples_in_each_epoch() -> None:
    expect_fresh_and_exact(partial(train, calls=1), weighted)


def check_a_weighted_sampler_that_cannot_be_repeated_is_reported() -> None:
    def shuffled() -> Any:
        return weighted().shuffle(4)

    with Logged() as log:
        epochs = launch(partial(loop, totals=[EPOCHS]), shuffled, [1])
    assert len({tuple(sorted(epoch)) for epoch in epochs}) == EPOCHS
    assert "drawn again" in log.text


def check_eager_transforms_treat_samples_differently() -> None:
    for build in (lambda: numbers(shuffle=False).map(crop_eagerly), partial(in_workers, crop_eagerly)):
        first, *_ = launch(partial(loop, totals=[EPOCHS]), build)
        assert len(set(first[:BATCH])) > BATCH // 2, first


def check_eager_transforms_leave_the_order_of_a_subset_alone() -> None:
    def build() -> Any:
        return subset().map(lambda number: number + 0 * crop_eagerly(number)[0, 0, 0], num_parallel_workers=1)

    expect_fresh_and_exact(partial(train, calls=1), build)


def check_the_script_keeps_its_own_randomness() -> None:
    new_process()
    np.random.seed(1)
    random.seed(1)
    loop(next(_jobs), partial(numbers, shuffle=True), 2)
    assert (np.random.random(), random.random()) == (np.random.RandomState(1).random(), random.Random(1).random())
    validation = numbers(shuffle=True).batch(ROWS)
    assert samples(next(iter(validation))) != samples(next(iter(validation)))


def check_a_seed_that_a_callback_sets_stays() -> None:
    new_process()
    model = Model(Step(list))
    seeding = LambdaCallback(on_train_epoch_begin=lambda _: dataset.config.set_seed(7))
    model.train(1, crops().batch(BATCH), [seeding, BaftCallback(next(_jobs), model)])
    assert dataset.config.get_seed() == 7


def check_a_split_stays_the_same() -> None:
    def split(part: int) -> Any:
        return numbers(shuffle=False).split([0.5, 0.5])[part]

    first, *later = map(set, launch(loop, partial(split, 0), [3, 6], "split"))
    assert later == [first, first]
    new_process()
    assert not loop("split", partial(split, 0), -1)
    assert set(samples(next(iter(split(1).batch(ROWS))))) == set(range(ROWS)) - first


def check_a_split_leaves_eager_transforms_random() -> None:
    def build() -> Any:
        return numbers(shuffle=False).split([0.5, 0.5])[0].map(crop_eagerly)

    first, *_ = launch(partial(loop, totals=[EPOCHS]), build)
    assert len(set(first[:BATCH])) > BATCH // 2, first


def check_a_split_leaves_an_inner_dataset_reshuffling() -> None:
    def build() -> Any:
        return dataset.zip((numbers(shuffle=False).split([0.5, 0.5])[0].rename("x", "y"), nested())).project("x")

    expect_fresh_and_exact(partial(loop, totals=[EPOCHS]), build)


def check_splits_of_all_sources_stay_the_same() -> None:
    def rows() -> Any:
        return dataset.NumpySlicesDataset(np.arange(ROWS), "x", shuffle=False)

    def folder() -> Any:
        for number in range(ROWS):
            Path("folder", f"{number:03}").mkdir(parents=True, exist_ok=True)
            Path("folder", f"{number:03}", "image.jpg").write_bytes(b"undecoded")
        return dataset.ImageFolderDataset("folder", shuffle=False)

    def mapped() -> Any:
        return rows().map(lambda x: x, num_parallel_workers=1)

    def split(source: Build, part: int) -> Any:
        data = source().split([0.5, 0.5])[part]
        return data.project(data.get_col_names()[-1])

    scripts = (loop, partial(loop, totals=[EPOCHS]), train, partial(train, calls=1))
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        for script, source in itertools.product(scripts, (rows, folder, mapped)):
            first, *later = map(set, launch(script, partial(split, source, 0), [1, 4]))
            assert later == [first, first], (script, source)
            held_out = samples(next(iter(split(source, 1).batch(ROWS))))
            assert set(held_out) == set(range(ROWS)) - first, (script, source)


def check_a_split_outside_the_pipeline_stays_the_same() -> None:
    def split(part: int) -> Any:
        return numbers(shuffle=False).split([0.5, 0.5])[part].project("x")

    first, *later = map(set, launch(loop, lambda: dataset.GeneratorDataset(split(0), "x"), [3]))
    assert later == [first, first]
    assert set(samples(next(iter(split(1).batch(ROWS))))) == set(range(ROWS)) - first


def check_a_filtered_split_keeps_its_length() -> None:
    def build() -> Any:
        return numbers(shuffle=False).split([0.5, 0.5])[0].filter(lambda x: x % 2 == 0, "x")

    lengths = set()
    for _ in range(4):
        new_process()
        os.environ["BAFTD_INCARNATION"] = f"1234567{os.urandom(13).hex()[:25]}"
        step, data = Step(list), build()
        with contextlib.closing(attach(step.dense, step.optimizer, job=next(_jobs))) as ckpt:
            ckpt.resume()
            lengths |= {len(list(ckpt.batches(data, 1))), data.get_dataset_size()}
    assert len(lengths) == 1, lengths


def check_an_extended_training_continues_its_transforms() -> None:
    def launch_for(job: str, epochs: int) -> list[Any]:
        new_process()
        dataset.config.set_seed(3)
        return train(job, crops, -1, calls=1, epochs=epochs)

    job = next(_jobs)
    with Logged() as log:
        extended = launch_for(job, 1) + launch_for(job, 2) + launch_for(job, 4)
    assert extended == launch_for(next(_jobs), 4)
    assert "dataloader_unverified" not in log.text


def check_the_real_device_queue_gets_the_seed() -> None:
    def send(begin: int) -> list[int]:
        seen: list[int] = []
        data = numbers(shuffle=True).map(lambda x: seen.append(int(x)) or x, num_parallel_workers=1)
        with IteratorSeeds(Pipeline(data), None, begin, sinks=True).sending(0):
            queue = data.device_que()
            queue.send(1)
        wait_until(lambda: len(seen) == ROWS, "the queue reads all rows")
        return seen

    DATA_SEED.choose("1234567")
    assert send(0) == send(0) != send(STEPS)


def check_resharding_keeps_the_epoch_that_selects_the_seed() -> None:
    trees = {rank: {"reader": {"stop": {}, "call": {"epoch": 2, "rng": {"rank": rank}}}} for rank in range(2)}
    aux_state, _ = reshard_aux_state(trees, step=9, world=4)
    assert aux_state.position.reader["call"] == {"epoch": 2, "rng": {}}


def check_the_golden_seed_and_split_load() -> None:
    """The file has the seeds of calls that begin at epochs 0 and 1, and the record of samples 5, 1 and 2."""
    golden = state_tree.decode((ROOT / "tests/compat/golden/mindspore-script-1/unseeded.bin").read_bytes())
    DATA_SEED.restore(golden["rng"])
    for epoch, seed in enumerate(golden["seeds"]):
        with IteratorSeeds(Pipeline(crops()), None, 0).creating(range(epoch, EPOCHS), epoch):
            assert dataset.config.get_seed() == seed
    watch = SplitWatch(world=1)
    watch.load(golden["split"])
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        (finding,) = watch.observe(numbers(sampler=dataset.SubsetRandomSampler([5, 1, 3])), begins_epoch=False)
        assert np.load(re.search(r"np\.load\('(.*?)'\)", finding.remedy)[1]).tolist() == [5, 1, 2]


def check_unseeded_matrix() -> None:
    def draw(_number: Any) -> Any:
        return np.int64(random.randrange(1000))

    sharded = partial(numbers, shuffle=True, num_shards=1, shard_id=0)
    builds = [crops, weighted, subset, files, nested, indexed_and_previewed, partial(in_workers, draw)]
    builds += [
        lambda: numbers(shuffle=False).shuffle(8),
        lambda: nested().shuffle(2),
        lambda: nested().take(48).repeat(2),
    ]
    scripts = (loop, partial(loop, totals=[EPOCHS]), partial(loop, totals=[1, EPOCHS]), train, partial(train, calls=1))
    with tempfile.TemporaryDirectory() as directory, patch("tempfile.tempdir", directory):
        for script, build in itertools.product(scripts, builds):
            expect_fresh_and_exact(script, build)
        expect_fresh_and_exact(loop, sharded)
        emulate_sink_mode([], build=False)
        for calls, build in itertools.product(
            (1, EPOCHS), (crops, files, subset, nested, partial(numbers, shuffle=True))
        ):
            expect_fresh_and_exact(partial(train, calls=calls, sinks=True), build)


def main() -> None:
    """Run the check named on the command line."""
    run(globals())


if __name__ == "__main__":
    main()
