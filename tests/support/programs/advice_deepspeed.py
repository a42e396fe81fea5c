"""Scripts that get the DeepSpeed integration's warnings, and their edits. See `tests.support.advice`."""

from __future__ import annotations

from typing import Any

import torch

import baft_torch
from baft_torch.integrations.deepspeed import attach
from tests.support.advice import Counter, Table
from tests.support.deepspeed_cpu import import_deepspeed, init_distributed
from tests.support.torch_jobs import make_model

deepspeed = import_deepspeed()
CASES = Table()
DATA = torch.arange(24.0).view(8, 3) / 24


def build(stage: int = 0) -> Any:
    model, config = make_model(), {"train_batch_size": 2, "zero_optimization": {"stage": stage}}
    config["zero_optimization"] |= {"reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
    engine = deepspeed.initialize(
        model=model, optimizer=torch.optim.Adam(model.parameters()), training_data=Rows(), config=config
    )[0]
    engine.training_dataloader.num_local_io_workers = 0
    return engine


class Rows(torch.utils.data.Dataset[torch.Tensor]):
    def __len__(self) -> int:
        return len(DATA)

    def __getitem__(self, index: int) -> torch.Tensor:
        return DATA[index]


def train(engine: Any, ckpt: Any, work: Any = int, *, direct: bool = False, guarded: bool = True) -> object:
    with ckpt:
        ckpt.resume()
        for epoch in range(ckpt.epoch, 3):
            if not (guarded and ckpt.epoch_started):
                engine.optimizer.param_groups[0]["lr"] /= 2
            for batch in engine.training_dataloader if direct else ckpt.batches(engine.training_dataloader, epoch + 1):
                engine.backward(engine(batch).square().mean())
                engine.step()
                work()
                ckpt.step()
    return engine(DATA).tolist(), engine.global_steps


@CASES.add("dataloader_not_resumable", "ckpt.batches(loader, epochs)")
def direct_loop(job: str, edit: str) -> object:
    engine = build()
    return train(engine, attach(engine, job=job), direct=not edit)


@CASES.add("put_back", "if not ckpt.epoch_started:", at_resume=True)
def unguarded(job: str, edit: str) -> object:
    engine = build(3)
    return train(engine, attach(engine, job=job), guarded=bool(edit))


@CASES.add("state_not_saved", "integrations.deepspeed")
def plain_attach(job: str, edit: str) -> object:
    engine = build()
    ckpt = attach(engine, job=job) if edit else baft_torch.attach(engine, engine.optimizer, job=job)
    return train(engine, ckpt, direct=not edit)


@CASES.add("state_not_saved", "in extra= with the same keys")
@CASES.add("state_not_saved", "Pass such state in extra=", persists=True)
def client_state(job: str, edit: str) -> object:
    engine, counter = build(), Counter()
    engine.save_checkpoint = lambda path, client_state: torch.save(client_state, path)
    ckpt = attach(engine, job=job, extra={"tokens": counter} if edit else {})
    train(engine, ckpt, lambda: engine.save_checkpoint(job, client_state={"tokens": 100 * counter.advance()}))
    return counter.count


if __name__ == "__main__":
    init_distributed()
    CASES.main()
