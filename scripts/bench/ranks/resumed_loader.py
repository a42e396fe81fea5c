"""One process of restart.py: `train FRONT_END BATCHES`, `resume FRONT_END BATCHES` or `track WORKERS`."""

from __future__ import annotations

import contextlib
import gc
import sys
import time
from collections.abc import Iterable
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset
from transformers import Trainer, TrainingArguments

import baft_torch
from baft_torch.integrations.transformers import enable

BATCH_SIZE, BATCH_SECONDS, WORKERS = 8, 0.005, 2
ACCUMULATION = 20
"""Batches per step, which shortens the preparation."""


class Samples(Dataset[Any]):
    """Samples with a random transform, whose batches take `seconds` to load."""

    def __init__(self, seconds: float, batches: int = 12_000) -> None:
        self.seconds, self.length = seconds, batches * BATCH_SIZE

    def __len__(self) -> int:
        return self.length

    def __getitems__(self, indices: list[int]) -> list[dict[str, torch.Tensor]]:
        time.sleep(self.seconds)
        return [{"x": index / self.length + torch.rand(64)} for index in indices]


class Model(torch.nn.Linear):
    """A layer that returns its loss."""

    def forward(self, x: torch.Tensor) -> Any:
        """Return the loss, as Trainer expects it."""
        return {"loss": super().forward(x).square().mean()}


class FirstBatch(BaseException):
    """Carries the time at which the resumed Trainer had its first batch."""


def own_loop(batches: int, *, resumes: bool) -> float:
    """Train up to `batches`, or return the seconds from `resume()` to the next batch."""
    model = Model(64, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1e-5)
    loader = DataLoader(Samples(BATCH_SECONDS * resumes), BATCH_SIZE, shuffle=True, num_workers=WORKERS)
    with contextlib.closing(baft_torch.attach(model, optimizer, job=f"loop-{batches}")) as ckpt:
        began = time.perf_counter()
        ckpt.resume()
        for batch in ckpt.batches(loader, 1):
            if resumes:
                _check_position(ckpt.batch_index, batches)
                break
            model(**batch)["loss"].backward()
            if (ckpt.batch_index + 1) % ACCUMULATION == 0:
                optimizer.step()
                optimizer.zero_grad()
                ckpt.step()
            if ckpt.batch_index + 1 == batches:
                ckpt.save(durable=False)
                break
        return time.perf_counter() - began


def trainer_loop(batches: int, *, resumes: bool, with_baftd: bool) -> float:
    """Train up to `batches` and save, or return the seconds from `train()` to the next batch."""

    class Timed(Trainer):
        def get_batch_samples(self, iterator: Any, *_: Any) -> Any:
            next(iterator)
            _check_position(self.state.global_step * ACCUMULATION, batches)
            raise FirstBatch(time.perf_counter())

    steps = batches // ACCUMULATION
    arguments = TrainingArguments(
        "trainer", max_steps=steps + resumes, gradient_accumulation_steps=ACCUMULATION,
        per_device_train_batch_size=BATCH_SIZE, dataloader_num_workers=WORKERS, lr_scheduler_type="constant",
        save_strategy="no" if with_baftd else "steps", save_steps=steps, report_to=[], use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    trainer = (Timed if resumes else Trainer)(Model(64, 1), arguments, train_dataset=Samples(BATCH_SECONDS * resumes))
    if with_baftd:
        enable(trainer, job="trainer")
    began = time.perf_counter()
    try:
        trainer.train(resume_from_checkpoint=(resumes and not with_baftd) or None)
    except FirstBatch as reached:
        return float(reached.args[0] - began)
    return 0.0


def tracking_ratio(workers: int) -> float:
    """Return the time per batch with `ckpt.batches()` relative to without, from alternating passes."""

    def seconds(batches: Iterable[Any]) -> float:
        times = [time.perf_counter() for _ in batches]
        return times[-1] - times[9]  # without starting and stopping the workers

    model, plain, tracked = Model(64, 1), 0.0, 0.0
    loaders = [DataLoader(Samples(BATCH_SECONDS, 200), BATCH_SIZE, shuffle=True, num_workers=workers) for _ in range(2)]
    with contextlib.closing(baft_torch.attach(model, torch.optim.SGD(model.parameters()), job="tracking")) as ckpt:
        ckpt.resume()
        for epoch in range(2):
            plain += seconds(loaders[0])
            tracked += seconds(ckpt.batches(loaders[1], epoch + 1))
    return tracked / plain


def _check_position(actual: int, expected: int) -> None:
    if actual != expected:
        raise RuntimeError(f"resumed at batch {actual} instead of {expected}")


def main() -> None:
    """Print the figure."""
    action, name, *count = sys.argv[1:]
    gc.collect()  # the first collection after a fork copies every page
    torch.manual_seed(0)
    if action == "track":
        result = tracking_ratio(int(name))
    elif name == "loop":
        result = own_loop(int(*count), resumes=action == "resume")
    else:
        result = trainer_loop(int(*count), resumes=action == "resume", with_baftd=name == "trainer")
    print("RESULT", result, flush=True)


if __name__ == "__main__":
    main()
