"""Implement `baftd restore --to DIR`, which exports a checkpoint. Durable checkpoints need no running daemon."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.checkpoint.model.ids import CheckpointId
from baftd.cli.common.labels import resolve_label
from baftd.cli.common.options import connect, print_json, request_reply
from baftd.cli.common.progress import ProgressLine
from baftd.cli.common.render import format_age, print_line
from baftd.display import format_bytes
from baftd.errors import BaftError, NothingRestorable, TryAgain, Unreachable, UsageError, VerificationFailed

if TYPE_CHECKING:
    from baftd.cli.common.source import CheckpointSource
    from baftd.convert.shard_files import ShardLocation
    from baftd.convert.to_safetensors import ExportResult
    from baftd.inspection.reader import DurableReader
    from baftd.settings import Settings
    from baftd.storage.base.interface import Tier
    from baftd.wire.messages import RestoreReply, RestoreSource

__all__ = ["run_export"]

_MAX_LISTED_FILES = 20
"""Maximum number of files that the text output lists."""
_ATTEMPTS = 3
"""How many checkpoints are tried while a daemon's retention keeps deleting the selected one."""


def run_export(arguments: argparse.Namespace, source: CheckpointSource) -> int:
    """Select a checkpoint, export it and print the files that were written."""
    if not arguments.to:  # an empty path would mean the working directory
        raise UsageError("--to: the directory name is empty.", hint="Name a new directory: --to DIR.")
    if arguments.dry_run or arguments.force:
        raise UsageError("--dry-run and --force cannot be used with --to: an export does not modify the job.")
    begin = time.monotonic()
    resolve_label(arguments, source.list_checkpoints)
    try:
        checkpoint, result = source.query(
            partial(_export_with_daemon, arguments, source), partial(_export_from_tier, arguments)
        )
    except Unreachable as error:
        if arguments.epoch is None or arguments.label is not None:
            raise
        raise UsageError(
            "the durable tier is off: there are no files to export.",
            hint="Pass its directory with --durable-dir, or its URL with --durable-url.",
        ) from error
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
                **source.json_fields(),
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


def _export_shards(
    shards: list[ShardLocation], checkpoint: CheckpointId, tier: Callable[[], Tier], arguments: argparse.Namespace
) -> ExportResult:
    """Fetch the shards that are not local files, then verify and convert all of them."""
    from baftd.convert.shard_download import local_shards

    download_dir = Path(arguments.to).absolute().parent
    with closing(ProgressLine(silent=arguments.json)) as line:
        fetched = partial(line.show, "fetching", unit="bytes")
        with local_shards(shards, tier, arguments.job, checkpoint, download_dir, fetched) as files:
            return _write(files, checkpoint, arguments, line)


def _write(
    images: list[ShardLocation], checkpoint: CheckpointId, arguments: argparse.Namespace, line: ProgressLine
) -> ExportResult:
    verified = sum(image.length for image in images)

    def progress(done: int, total: int) -> None:
        if done <= verified:
            line.show("verifying", done, verified, unit="bytes")
        else:
            line.show("writing", done - verified, total - verified, unit="bytes")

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


def _export_with_daemon(arguments: argparse.Namespace, source: CheckpointSource) -> tuple[CheckpointId, ExportResult]:
    """Export the checkpoint that the daemon would restore, which may be in memory."""
    from baftd.wire.messages import RestoreReply, RestoreRequest

    if arguments.epoch is not None and _is_durable(arguments, source):
        source.is_direct = True
        return source.read_tier(partial(_export_from_tier, arguments))  # also reaches an abandoned epoch
    request = RestoreRequest(
        job=arguments.job, step=arguments.step, at_most=arguments.at_most, epoch=arguments.epoch, dry_run=True
    )
    with connect(source.settings) as connection:
        plan = request_reply(connection, request, RestoreReply, timeout=120)
    stored = next((one.where for one in plan.sources if one.tier == "durable" and "://" in one.where), None)
    settings = source.settings if stored is None else source.settings_for(_tier_root(stored))
    checkpoint, shards = CheckpointId(plan.epoch, plan.step), _planned_shards(plan, arguments.job, settings)
    root = next((_tier_root(shard.path) for shard in shards if not shard.mutable), "")
    return checkpoint, _export_shards(shards, checkpoint, lambda: _open_tier(settings, root), arguments)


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


def _tier_root(shard: str) -> str:
    """Return the durable tier's root, given a shard at <root>/<job>/<checkpoint>/<file>."""
    return shard.rsplit("/", 3)[0]


def _open_tier(settings: Settings, root: str) -> Tier:
    from baftd.storage.factory import open_tier

    tier = open_tier(settings, root, node="export")
    assert tier is not None
    return tier


def _is_durable(arguments: argparse.Namespace, source: CheckpointSource) -> bool:
    """Return True if the durable tier of this shell's settings has a checkpoint that matches the arguments."""
    try:
        rows = source.read_tier(lambda reader: reader.tier.list(arguments.job)) if source.settings.durable_place else ()
    except NothingRestorable:  # the directory does not exist yet
        return False
    return any(
        row.checkpoint.epoch == arguments.epoch
        and arguments.step in (None, row.checkpoint.step)
        and (arguments.at_most is None or row.checkpoint.step <= arguments.at_most)
        for row in rows
    )


# ---------------------------------------------------------------- without a daemon


def _export_from_tier(arguments: argparse.Namespace, reader: DurableReader) -> tuple[CheckpointId, ExportResult]:
    """Export a durable checkpoint. If retention deletes it meanwhile, select again."""
    from baftd.convert.shard_files import durable_shards

    job, attempts = arguments.job, _ATTEMPTS if arguments.step is None else 1
    while True:
        plan = reader.select(job, step=arguments.step, at_most=arguments.at_most, epoch=arguments.epoch)
        checkpoint = plan.checkpoint
        assert checkpoint is not None
        try:
            shards = durable_shards(reader.tier, job, checkpoint)
            result = _export_shards(shards, checkpoint, lambda: reader.tier, arguments)
        except BaftError as error:
            if not reader.was_deleted(job, checkpoint):
                raise
            attempts -= 1
            if not attempts:
                raise TryAgain(
                    f"step {checkpoint.step} of job {job} was deleted while it was being exported.",
                    hint="Export a newer step, or protect one from retention with `baftd pin`.",
                ) from error
        else:
            skipped = [f"Skipped {reason}" for reason in plan.passed_over]
            return checkpoint, replace(result, notes=(*skipped, *result.notes))
