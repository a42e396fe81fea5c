"""Measure the incremental durable checkpoints of TorchRec's DLRM against the embedding rows that changed.

One rank trains one table with a fused optimizer, and a real daemon persists every step. The bytes written cover a whole
cycle of patches and one full rewrite. The restore time is that of the longest chain of patches, relative to the same
shard in one file. TorchRec is taken from the test frameworks if `scripts/test.sh --prepare` has installed them.
"""

from __future__ import annotations

import os
import sys
import tempfile
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Any, Literal

sys.path.append(str(Path(__file__).resolve().parents[2]))

from scripts.harness.frameworks import framework_directory

sys.path.append(str(framework_directory("torchrec")))

import torch
import torch.distributed as dist
import torchrec
from _report import Report, interleave, make_parser, median, ratio, timed
from _service import Service
from torch.distributed.optim.apply_optimizer_in_backward import _apply_optimizer_in_backward
from torchrec.distributed import DistributedModelParallel
from torchrec.distributed.sharding_plan import construct_module_sharding_plan, table_wise
from torchrec.distributed.types import ShardingPlan
from torchrec.models.dlrm import DLRM
from torchrec.optim import RowWiseAdagrad
from torchrec.optim.optimizers import in_backward_optimizer_filter

import baft_torch
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.convert.archive import export_archive
from baftd.convert.shard_files import durable_shards
from baftd.settings import load_settings
from baftd.storage.base.forking import copy_shard
from baftd.storage.base.interface import CommitRequest, FileSink
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.incremental_writer import MAX_PATCHES

MIB = 1 << 20
JOB, FULL_JOB = "table", "full"
DIM = 64
FUSED = {"rowwise": RowWiseAdagrad, "adagrad": torch.optim.Adagrad}
CASES = (("rowwise", 1), ("rowwise", 0.1), ("rowwise", 10), ("adagrad", 1))
"""The fused optimizer, and the percentage of the rows that are looked up between two checkpoints."""
ARCHIVE_GOALS: dict[Literal[4, 8], float] = {8: 3.4, 4: 6}
CYCLE = MAX_PATCHES + 1
"""Writes from one full copy of a chunk to the next."""


def new_bytes(directory: Path, seen: set[tuple[int, int]]) -> int:
    """Return the size of the files in `directory` that are not links to files seen before."""
    total = 0
    for status in (path.stat() for path in directory.iterdir()):
        if (status.st_ino, status.st_mtime_ns) not in seen:
            seen.add((status.st_ino, status.st_mtime_ns))
            total += status.st_size
    return total


def build(rows: int, fused: str) -> tuple[Any, Any]:
    """Return a DLRM with one table, and its optimizer."""
    torch.manual_seed(0)
    config = torchrec.EmbeddingBagConfig(rows, DIM, "item", feature_names=["item"])
    tables = torchrec.EmbeddingBagCollection([config], device=torch.device("meta"))
    _apply_optimizer_in_backward(FUSED[fused], tables.parameters(), {"lr": 0.01})
    placed = construct_module_sharding_plan(tables, {"item": table_wise(0)}, local_size=1, device_type="cpu")
    plan = ShardingPlan({"sparse_arch.embedding_bag_collection": placed})
    model = DistributedModelParallel(DLRM(tables, 4, [DIM], [16, 1]), plan=plan)
    dense = torch.optim.Adagrad([param for _, param in in_backward_optimizer_filter(model.named_parameters())])
    return model, dense


def train(service: Service, rows: int, fused: str, share: float) -> tuple[list[int], list[int], float]:
    """Persist a full cycle after the first step, looking up a random `share` of the rows in each.

    Returns:
        The bytes written and the rows whose weights changed in each step, and the daemon's peak RSS in MB.
    """
    model, optimizer = build(rows, fused)
    table = model.module.sparse_arch.embedding_bag_collection.embedding_bags["item"].weight.detach()
    settings = load_settings(environ=service.environ, files=())
    written, changed, resident = [], [], 0.0
    seen: set[tuple[int, int]] = set()
    with baft_torch.attach(model, optimizer, job=JOB, settings=settings) as ckpt:
        for _ in range(ckpt.resume(), CYCLE + 1):
            ids = torch.randperm(rows)[: round(share * rows)]
            before = table[ids]
            sparse = torchrec.KeyedJaggedTensor.from_lengths_sync(["item"], ids, torch.ones_like(ids))
            (model(torch.rand(len(ids), 4), sparse) - torch.rand(len(ids), 1)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
            written.append(new_bytes(Path(ckpt.save(timeout=600)), seen))
            changed.append(int((table[ids] != before).any(dim=1).sum()))
            resident = max(resident, service.resident_mb())
    return written, changed, resident


def restore_times(root: Path, checkpoint: CheckpointId, rounds: int) -> dict[str, list[float]]:
    """Time verified reads of an incremental checkpoint and of its fork, which is one file."""
    tier, token = DirectoryTier(root, node="reader"), FencingToken(1, "0" * 32)
    record = copy_shard(tier, JOB, checkpoint, 0, new_job=FULL_JOB, token=token)
    tier.commit(
        CommitRequest(
            FULL_JOB, checkpoint, [record], plan_digest=bytes(16), token=token, updates=checkpoint.step, world=1
        )
    )
    with tempfile.TemporaryFile(dir="/dev/shm") as slot:
        os.posix_fallocate(slot.fileno(), 0, record.nbytes + MIB)
        sink = FileSink(slot.fileno(), 0, record.nbytes + MIB)
        return interleave(
            {job: partial(timed, partial(tier.fetch, job, checkpoint, 0, sink)) for job in (JOB, FULL_JOB)}, rounds
        )


def bench_archives(report: Report, root: Path, step: int) -> None:
    """Add the sizes of quantized archives of the fork that `restore_times` has made."""
    shards = durable_shards(DirectoryTier(root, node="reader"), FULL_JOB, CheckpointId(1, step))
    add = partial(report.add, unit="", better="higher")
    for bits, goal in ARCHIVE_GOALS.items():
        with tempfile.TemporaryDirectory(dir=root.parent) as directory:
            ratios = export_archive(shards, Path(directory, "archive"), bits=bits).ratios
        how = "the table's weights, relative to their codes, minima and scales"
        add(f"archive_{bits}bit_ratio", (ratios["table_ratio"], 0.0), goal=goal, how=how)
        how = "the checkpoint with row-wise Adagrad's state, relative to the whole archive"
        add(f"archive_{bits}bit_total_ratio", (ratios["archive_ratio"], 0.0), goal=None, how=how)


def bench_table(report: Report, *, rows: int, fused: str, percent: float, rounds: int, directory: Path) -> None:
    """Add the results for a table of which `percent` of the rows are looked up between checkpoints."""
    with Service(durable=directory, settings={"durable_incremental": "true", "durable_keep": "2"}) as service:
        (full, *written), (_, *changed), resident = train(service, rows, fused, percent / 100)
        times = restore_times(service.durable, CheckpointId(1, CYCLE), rounds)
        if (fused, percent) == CASES[0]:
            bench_archives(report, service.durable, CYCLE)
    case, row_bytes = f"{fused}_{percent:g}", 4 * (DIM + (1 if fused == "rowwise" else DIM))
    add = partial(report.add, better="lower")
    add(
        f"written_percent_{case}",
        (100 * mean(written) / full, 0.0),
        unit="%",
        goal=10 if percent <= 1 else None,
        how=f"{mean(changed):,.0f} of {rows:,} rows changed and {mean(written) / 1e6:.2f} MB were written, relative to "
        f"the first checkpoint's {full / 1e6:.1f} MB; mean of {CYCLE} checkpoints, including full rewrites",
    )
    add(
        f"bytes_per_row_{case}",
        (sum(written) / sum(changed), 0.0),
        unit="B",
        goal=None,
        how=f"the same bytes per changed row, which has {row_bytes} bytes of weights and optimizer state",
    )
    per_row = [nbytes / count for nbytes, count in zip(written, changed, strict=True)]
    add(f"median_bytes_per_row_{case}", median(per_row), unit="B", goal=None, how="the median of the same checkpoints")
    add(
        f"restore_time_ratio_{case}",
        ratio(times[JOB], times[FULL_JOB]),
        unit="",
        goal=None,
        how=f"verified read from disk into a slot with up to {MAX_PATCHES} patches per chunk, relative to a full shard",
    )
    add(f"daemon_rss_mb_{case}", (resident, 0.0), unit="MB", goal=80, how="highest value after a write")
    report.warn_if_noisy(f"restore_time_ratio_{case}", times[FULL_JOB])


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--directory", help="directory on the disk to measure (default: the temporary directory)")
    options = parser.parse_args()
    report = Report("incremental")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    for fused, percent in CASES[:1] if options.quick else CASES:
        bench_table(
            report,
            rows=50_000 if options.quick else 500_000,
            fused=fused,
            percent=percent,
            rounds=2 if options.quick else 7,
            directory=Path(options.directory or tempfile.gettempdir()),
        )
    dist.destroy_process_group()
    if options.quick:
        report.note("--quick is a smoke test; its times are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
