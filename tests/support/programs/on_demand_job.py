"""A two-rank job, with DDP or a two-stage pipeline, that injects faults into its forward pass.

Options:
    out: Directory for the results. Each rank appends to `resumed-<rank>`, and writes its final state to `state-<rank>`.
    job: Name of the job.
    pipeline: Run a pipeline instead of DDP.
    faults: (rank, step, fault) triples. After `step` has finished, the rank raises (`raise`) or sends itself the named
        signal. Each fault occurs once per `out`.
    hold_at: After this step, write `holding-<rank>` and wait until the file `continue` exists.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.nn.parallel import DistributedDataParallel

import baft_torch
from scripts.harness.daemon import wait_until
from tests.support.framework_jobs import digest, options

STEPS = 16
STEP_SECONDS = 0.03


def inject(out: Path, rank: int, step: int, fault: str) -> None:
    marker = out / f"fault-{rank}-{step}"
    if marker.exists():
        return
    marker.touch()
    if fault == "raise":
        raise torch.OutOfMemoryError("injected")
    os.kill(os.getpid(), signal.Signals[fault])


def main() -> None:
    given = options()
    out = Path(given["out"])
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model: nn.Module = nn.Sequential(nn.Linear(16, 64), nn.Dropout(0.2), nn.Linear(64, 16))
    schedule = None
    if given.get("pipeline"):
        # With known shapes, the stage runs no extra forward pass that would draw random numbers after a resume.
        example = torch.zeros(4, 16, requires_grad=rank > 0), torch.zeros(4, 16, requires_grad=True)
        stage = PipelineStage(model, rank, 2, torch.device("cpu"), input_args=example[0], output_args=example[1])
        schedule = Schedule1F1B(stage, 2, loss_fn=nn.functional.mse_loss)
    else:
        model = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    torch.manual_seed(1 + rank)
    faults = {step: fault for owner, step, fault in given.get("faults", ()) if owner == rank}
    with baft_torch.attach(model, optimizer, job=given["job"], schedule=schedule) as ckpt:
        first = ckpt.resume()
        with (out / f"resumed-{rank}").open("a") as resumed:
            resumed.write(f"{first}\n")
        for step in range(first, STEPS):
            batch = torch.randn(8, 16)
            time.sleep(STEP_SECONDS)
            if step in faults:
                inject(out, rank, step, faults[step])
            if step == given.get("hold_at"):
                (out / f"holding-{rank}").touch()
                wait_until((out / "continue").exists, "the test did not continue", timeout=90)
            if schedule is None:
                nn.functional.mse_loss(model(batch), batch).backward()
            elif rank == 0:
                schedule.step(batch)
            else:
                schedule.step(target=batch)
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
    (out / f"state-{rank}").write_text(digest({**model.state_dict(), "rng": torch.get_rng_state()}))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
