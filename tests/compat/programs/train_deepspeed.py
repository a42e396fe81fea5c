"""Train with DeepSpeed for two epochs of four steps: ZeRO-2 in fp16, or ZeRO-3 in fp32."""

import os

import torch
import torch.distributed as dist
from recording import Recording
from summaries import SAMPLES, Network, summarize
from torch.utils.data import DataLoader

from baft_torch.integrations.deepspeed import attach
from tests.support.deepspeed_cpu import import_deepspeed

deepspeed = import_deepspeed()
run = Recording()
os.environ["LOCAL_RANK"] = str(run.rank)
dist.init_process_group("gloo", init_method=f"file://{run.args.output}/store", rank=run.rank, world_size=run.world)
deepspeed.init_distributed("gloo", auto_mpi_discovery=False, verbose=False)
torch.manual_seed(0)
model, fp16 = Network(), run.args.variant != "zero3"
schedule = {"total_num_steps": 20, "warmup_num_steps": 3, "warmup_max_lr": 0.05}
config = {
    "train_micro_batch_size_per_gpu": 8 // run.world,
    "zero_optimization": {
        "stage": 2 if fp16 else 3, "stage3_param_persistence_threshold": 10, "reduce_bucket_size": 1000,
        "allgather_bucket_size": 1000,
    },
    "fp16": {"enabled": fp16, "initial_scale_power": 4, "loss_scale_window": 2},
    "scheduler": {"type": "WarmupDecayLR", "params": schedule},
}  # fmt: skip
optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=0.05, eps=1e-3)
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
torch.manual_seed(1 + run.rank)
samples = SAMPLES[run.rank :: run.world]
loader = DataLoader(samples.half() if fp16 else samples, batch_size=8 // run.world, shuffle=True)


def state():
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        summary = summarize(model.state_dict())
    for index, (parameter, moments) in enumerate(optimizer.state.items()):
        summary |= summarize({"master": parameter, **moments}, f"optimizer.{index}.")
    counters = [engine.global_steps, engine.global_samples, engine.micro_steps, engine.skipped_steps]
    return summary | {"counters": counters, "lr": engine.get_lr(), "scale": engine.optimizer.loss_scaler.cur_scale}


with attach(engine, job="golden") as ckpt:
    run.record(ckpt.resume(), state())
    for batch in ckpt.batches(loader, 2):
        engine.backward(engine(batch))
        engine.step()
        ckpt.step()
        if ckpt.steps in run.args.save:
            ckpt.save()
        run.record(ckpt.steps, state())
dist.barrier()
dist.destroy_process_group()
