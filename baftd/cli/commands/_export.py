"""Implement `baftd restore --to DIR`, which exports a checkpoint. Durable checkpoints need no running daemon."""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.checkpoint.model.divergence import DIVERGED
from baftd.checkpoint.model.ids import CheckpointId
from baftd.cli.common.options import ProgressLine, connect, print_json, request_reply
from baftd.cli.common.render import format_age, print_line
from baftd.display import format_bytes
from baftd.errors import NothingRestorable, Unreachable, UsageError, VerificationFailed

if TYPE_CHECKING:
    from baftd.convert.shard_files import ShardLocation
    from baftd.convert.to_safetensors import ExportResult
    from baftd.settings import Settings
    from baftd.storage.base.interface import DurableCheckpoint, Tier
    from baftd.wire.messages import RestoreReply, RestoreSource

__all__ = ["run_export"]

_MAX_LISTED_FILES = 20
"""Maximum number of files that the text output lists."""


def run_export(arguments: argparse.Namespace, settings: Settings) -> int:
    """Select a checkpoint, export it and print the files that were written."""
    if not arguments.to:  # an empty path would mean the working directory
        raise UsageError("--to: the directory name is empty.", hint="Name a new directory: --to DIR.")
    if arguments.dry_run or arguments.force:
        raise UsageError("--dry-run and --force cannot be used with --to: an export does not modify the job.")
    begin = time.monotonic()
    line = ProgressLine(silent=arguments.json)
    plan = (
        None if arguments.epoch is not None and _is_durable(arguments, settings) else _request_plan(arguments, settings)
    )
    try:
        if plan is not None:
            checkpoint, shards = CheckpointId(plan.epoch, plan.step), _planned_shards(plan, arguments.job, settings)
        else:
            checkpoint, shards = _find_durable_shards(arguments, settings)
        from baftd.convert.shard_download import local_shards

        def fetched(done: int, total: int) -> None:
            line.show("fetching", done, total)

        root = next((_tier_root(shard.path) for shard in shards if not shard.mutable), "")
        download_dir = Path(arguments.to).absolute().parent
        with local_shards(
            shards, lambda: _open_tier(settings, root), arguments.job, checkpoint, download_dir, fetched
        ) as files:
            result = _write(files, checkpoint, arguments, line)
    finally:
        line.close()
    seconds = time.monotonic() - begin
    if arguments.json:
        print_json(
            "export",
            {
                "job": arguments.job,
                "epoch": checkpoint.epoch,
                "step": checkpoint.step,
                "format": arguments.format or "safetensors",
                "files": [str(path) for path in result.files],
                "tensors": result.tensors,
                "bytes": result.nbytes,
                "notes": list(result.notes),
                "seconds": round(seconds, 3),
            },
        )
        return 0
    print_line(
        f"job {arguments.job}, step {checkpoint.step} (epoch {checkpoint.epoch}): {result.tensors} tensors, "
        f"{format_bytes(result.nbytes)}, verified and written in {format_age(max(0.1, seconds))}"
    )
    for path in result.files[:_MAX_LISTED_FILES]:
        print_line(f"  {path}")
    if len(result.files) > _MAX_LISTED_FILES:
        print_line(f"  and {len(result.files) - _MAX_LISTED_FILES} more in {arguments.to}")
    for note in result.notes:
        print_line(f"note: {note}")
    return 0


def _write(
    images: list[ShardLocation], checkpoint: CheckpointId, arguments: argparse.Namespace, line: ProgressLine
) -> ExportResult:
    def progress(done: int, total: int) -> None:
        line.show("verifying and writing", done, total)

    if arguments.format == "mindspore":
        from baftd.convert.mindspore.exporter import export_mindspore

        name = f"{arguments.job}-{checkpoint.step}"
        safetensors = arguments.files == "safetensors"
        return export_mindspore(
            images, arguments.to, name, safetensors=safetensors, onto=arguments.onto, progress=progress
        )
    from baftd.convert.to_safetensors import FILE_LIMIT, export_shards

    file_limit = arguments.max_shard_size or FILE_LIMIT
    weights_only = bool(arguments.weights_only)
    if arguments.format == "huggingface":
        from baftd.convert.to_huggingface import export_huggingface

        return export_huggingface(
            images,
            arguments.to,
            module=arguments.module,
            model_key=arguments.model_key,
            file_limit=file_limit,
            progress=progress,
        )
    if arguments.format == "dcp":
        from baftd.convert.dcp.exporter import export_dcp

        return export_dcp(
            images,
            arguments.to,
            weights_only=weights_only,
            model_key=arguments.model_key,
            optimizer_key=arguments.optimizer_key,
            file_limit=file_limit,
            progress=progress,
        )
    return export_shards(
        images,
        arguments.to,
        weights_only=weights_only,
        model_key=arguments.model_key,
        file_limit=file_limit,
        progress=progress,
    )


# ---------------------------------------------------------------- with a daemon


def _request_plan(arguments: argparse.Namespace, settings: Settings) -> RestoreReply | None:
    """Return the daemon's restore plan, or None if no daemon is running and the durable tier can be read directly."""
    from baftd.wire.messages import RestoreReply, RestoreRequest

    request = RestoreRequest(
        job=arguments.job, step=arguments.step, at_most=arguments.at_most, epoch=arguments.epoch, dry_run=True
    )
    try:
        with connect(settings) as connection:
            return request_reply(connection, request, RestoreReply, timeout=120)
    except Unreachable:
        if not settings.durable_place and arguments.epoch is None:
            raise
        return None


def _planned_shards(plan: RestoreReply, job: str, settings: Settings) -> list[ShardLocation]:
    remote = next((one for one in plan.sources if one.tier == "peer" or one.where.startswith("node ")), None)
    if remote is not None:
        from baftd.convert.shard_files import durable_shards

        # A restore prefers another node's memory, but the same checkpoint may be durable too.
        checkpoint = CheckpointId(plan.epoch, plan.step)
        tier = _open_tier(settings, settings.durable_place) if settings.durable_place else None
        if tier is not None and (found := tier.describe(job, checkpoint)) is not None and found.state == "complete":
            return durable_shards(tier, job, checkpoint)
        raise UsageError(
            f"step {plan.step} cannot be exported from this node: rank {remote.rank} is {remote.where}.",
            hint=f"Export a durable step instead: list them with `baftd list --job {job}` and select one with --step.",
        )
    return [
        _memory_shard(source, plan) if source.tier == "memory" else _durable_shard(source, plan, job, settings)
        for source in plan.sources
    ]


def _memory_shard(source: RestoreSource, plan: RestoreReply) -> ShardLocation:
    """Locate a shard in a local slot.

    The slot can be reused during the read, so the export verifies it before and after.
    """
    from baftd.convert.shard_files import ShardLocation
    from baftd.memory.slot_file import IMAGE_OFFSET, SlotFile

    try:
        slot = SlotFile.open_ro(source.where)
    except OSError as error:
        raise UsageError(
            f"cannot open the slot of rank {source.rank}, {source.where}: {error.strerror}.",
            hint="Run the command as the user who runs the daemon.",
        ) from error
    with slot:
        header = slot.read_header()
    if header is None or (header.token.epoch, header.step, header.rank) != (plan.epoch, plan.step, source.rank):
        raise VerificationFailed(
            f"the slot of rank {source.rank} no longer holds step {plan.step}: training has overwritten it.",
            hint="Run the command again, or select an older, durable step with --step.",
        )
    return ShardLocation(source.rank, source.where, IMAGE_OFFSET, header.image_length, header.root_digest)


def _durable_shard(source: RestoreSource, plan: RestoreReply, job: str, settings: Settings) -> ShardLocation:
    """Locate a shard in the durable tier."""
    from baftd.convert.shard_files import ShardLocation

    found = _open_tier(settings, _tier_root(source.where)).describe(job, CheckpointId(plan.epoch, plan.step))
    for part in found.parts if found is not None else ():
        if part.rank == source.rank:
            return ShardLocation(part.rank, part.path, 0, part.nbytes, part.root_digest, mutable=False)
    raise VerificationFailed(
        f"{source.where} no longer has a complete shard of rank {source.rank}.", hint=f"Run `baftd verify --job {job}`."
    )


# ---------------------------------------------------------------- without a daemon


def _tier_root(shard: str) -> str:
    """Return the durable tier's root, given a shard at <root>/<job>/<checkpoint>/<file>."""
    return shard.rsplit("/", 3)[0]


def _open_tier(settings: Settings, root: str) -> Tier:
    from baftd.storage.factory import open_tier

    tier = open_tier(settings, root, node="export")
    assert tier is not None
    return tier


def _is_durable(arguments: argparse.Namespace, settings: Settings) -> bool:
    """Return True if the durable tier of this shell's settings has a checkpoint that matches the arguments."""
    rows = _open_tier(settings, settings.durable_place).list(arguments.job) if settings.durable_place else ()
    return any(_matches_arguments(row, arguments) for row in rows)


def _find_durable_shards(arguments: argparse.Namespace, settings: Settings) -> tuple[CheckpointId, list[ShardLocation]]:
    from baftd.convert.shard_files import durable_shards

    if not settings.durable_place:
        raise UsageError(
            "the durable tier is off: there are no files to export.",
            hint="Pass its directory with --durable-dir, or its URL with --durable-url.",
        )
    tier = _open_tier(settings, settings.durable_place)
    chosen = _choose_checkpoint(tier, arguments, settings.durable_place)
    return chosen, durable_shards(tier, arguments.job, chosen)


def _choose_checkpoint(tier: Tier, arguments: argparse.Namespace, root: str) -> CheckpointId:
    """Return the newest complete checkpoint of the newest matching epoch, preferring those that have not diverged."""
    rows = tier.list(arguments.job)
    wanted = [row for row in rows if _matches_arguments(row, arguments)]
    if arguments.step is None and wanted:
        diverged = {tag.checkpoint for tag in tier.tags(arguments.job) if tag.kind == DIVERGED}
        wanted.sort(key=lambda row: row.checkpoint in diverged)
    for row in wanted:
        if row.state == "complete":
            return row.checkpoint
    if not rows:
        raise NothingRestorable(
            f"{root} has no checkpoints of job {arguments.job}.", hint=f"Jobs found: {_format_jobs(tier)}."
        )
    if not wanted:
        newest = ", ".join(str(row.checkpoint) for row in rows[:5])
        raise NothingRestorable(
            f"{root} has no matching checkpoint of job {arguments.job}.", hint=f"The newest are: {newest}."
        )
    row = wanted[0]
    raise NothingRestorable(f"{row.path} is {row.state}: {row.reason}.", hint="Select another step with --step.")


def _matches_arguments(row: DurableCheckpoint, arguments: argparse.Namespace) -> bool:
    step, epoch = row.checkpoint.step, row.checkpoint.epoch
    return (
        arguments.step in (None, step)
        and arguments.epoch in (None, epoch)
        and (arguments.at_most is None or step <= arguments.at_most)
    )


def _format_jobs(tier: Tier) -> str:
    jobs = tier.jobs()
    return ", ".join(jobs[:5]) + (" ..." if len(jobs) > 5 else "") if jobs else "none"
