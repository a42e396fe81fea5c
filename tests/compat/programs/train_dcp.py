"""Save a sharded tensor, a replicated one and plain values through `torch.distributed.checkpoint`."""

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from recording import Recording
from summaries import SAMPLES, summarize
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

from baft_torch.integrations.dcp import CheckpointStore


def train(run):
    weight = DTensor.from_local(torch.zeros(4, 3), init_device_mesh("cpu", (run.world,)), [Shard(0)])
    scale = torch.ones(2, dtype=torch.bfloat16)
    saved = {"model": {"weight": weight, "scale": scale}, "notes": {"seen": [], "step": 0}}

    def state():
        return summarize(saved["model"]) | {"seen": list(saved["notes"]["seen"]), "step": saved["notes"]["step"]}

    with CheckpointStore("golden") as store:
        if store.resume_step:
            dcp.load(saved, storage_reader=store.reader())
        run.record(store.resume_step, state())
        for step in range(store.resume_step + 1, run.args.steps + 1):
            saved["model"]["weight"].to_local().mul_(0.5).add_(SAMPLES[step + run.rank :][:4])
            saved["model"]["scale"] += 0.5
            saved["notes"] = {"seen": [*saved["notes"]["seen"], step], "step": step}
            dcp.save(saved, storage_writer=store.writer(step, durable=step in run.args.save))
            run.record(step, state())


recording = Recording()
store_file = f"file://{recording.args.output}/store"
dist.init_process_group("gloo", init_method=store_file, rank=recording.rank, world_size=recording.world)
train(recording)
dist.barrier()
dist.destroy_process_group()
