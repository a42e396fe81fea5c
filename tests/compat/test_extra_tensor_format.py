"""Resume a stored job with nested objects and large tensors in `extra` ("+tensors.1"). Do not regenerate the archive.

It holds the durable step 1 of job "extra", from `run(daemon, 1)` with `lower_limits`.
"""

import random
from pathlib import Path

import torch
from safetensors.numpy import load_file

from baftd.checkpoint.serialization.state_tree import decode
from scripts.harness.daemon import Daemon, look_for
from tests.compat.archive import unpack
from tests.support.programs.values_job import Holder, describe, large
from tests.support.torch_jobs import attach

ARCHIVE = Path(__file__).parent / "golden" / "extra-tensors-1" / "job.tar.xz"


def values(n):
    average = Holder([torch.tensor(large(n)), torch.tensor([n])])
    return {"state": {"average": average, "columns": large(n).reshape(64, -1).T, "rng": random.Random(n)}}


def run(daemon, n):
    model, extra = torch.nn.Linear(1, 1), values(n)
    optimizer = torch.optim.SGD(model.parameters())
    with attach(daemon, "extra", model, optimizer, extra=extra, strict=True) as ckpt:
        if not ckpt.resume():
            optimizer.step()
            ckpt.step()
            ckpt.save()
    return extra


def test_stored_job_resumes_and_has_a_format_that_older_releases_refuse(run_dirs):
    unpack(ARCHIVE, run_dirs, None)
    (shard,) = look_for(run_dirs.durable, "*.safetensors")
    assert decode(load_file(shard)["baft.small_state"].tobytes())["format"] == "1+tensors.1"
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)) as daemon:
        assert describe(run(daemon, 2)) == describe(values(1))
