"""Export a checkpoint as full tensors, for inference or for other tools.

    baftd export --job J --to DIR                        all tensors, as safetensors files
    baftd export --job J --to DIR --dtype bf16           only the weights, rounded to 16 bits
    baftd export --job J --to DIR --format huggingface   a model or PEFT adapter for from_pretrained
    baftd export --job J --to DIR --format dcp           for torch.distributed.checkpoint.load
    baftd export --job J --to DIR --format mindspore     one file per rank for load_checkpoint
    baftd export --job J --to DIR --format archive       quantized tables, for baftd import

The job is not changed. Without a daemon, the durable tier is read directly. If a newer step may
then be in memory, the command fails unless --step or --label selects a checkpoint.
"""

from __future__ import annotations

import argparse
import glob
import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.checkpoint.model.ids import CheckpointId
from baftd.cli.common.help import mark_advanced
from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.common.labels import resolve_label
from baftd.cli.common.options import (
    add_json,
    add_settings,
    ask_daemon,
    job_name,
    print_json,
    size_argument,
    step_number,
)
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_line, print_stderr
from baftd.cli.common.source import SOURCE_SETTINGS, CheckpointSource
from baftd.errors import BaftError, NothingRestorable, TryAgain, Unreachable, UsageError, VerificationFailed
from baftd.text.display import format_age, format_bytes

if TYPE_CHECKING:
    from baftd.convert.shard_files import ShardLocation
    from baftd.convert.to_safetensors import ExportResult
    from baftd.inspection.reader import DurableReader
    from baftd.settings import Settings
    from baftd.storage.base.interface import ShardRecord, Tier
    from baftd.wire.messages import RestoreReply, RestoreSource

_MAX_LISTED_FILES = 20
"""Maximum number of files that the text output lists."""
_ATTEMPTS = 3
"""How many checkpoints are tried while a daemon's retention keeps deleting the selected one."""
_FORMAT_OPTIONS = {
    "files": ("mindspore",),
    "onto": ("mindspore",),
    "weights_only": ("safetensors", "huggingface", "dcp"),
    "dtype": ("safetensors", "huggingface"),
    "max_shard_size": ("safetensors", "huggingface", "dcp"),
    "module": ("huggingface",),
    "model_key": ("safetensors", "huggingface", "dcp"),
    "optimizer_key": ("dcp",),
    "bits": ("archive",),
    "tables": ("archive",),
}
"""The export formats that accept each option."""
_ADVANCED = ("--max-shard-size", "--module", "--model-key", "--optimizer-key", "--files", "--onto", "--tables")
_file_size = partial(size_argument, minimum=1)
_DTYPES = {"bf16": "BF16", "bfloat16": "BF16", "fp16": "F16", "float16": "F16"}


def _dtype(text: str) -> str:
    if text.lower() not in _DTYPES:
        raise argparse.ArgumentTypeError(f"cannot round to {text!r}: expected bf16 or fp16")
    return _DTYPES[text.lower()]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd export`."""
    add_selection(parser, "export")
    parser.add_argument("--to", metavar="DIR", required=True, help="the directory to create")
    add_format_options(parser)
    mark_advanced(parser, _ADVANCED)
    add_json(parser)
    add_settings(parser, SOURCE_SETTINGS)


def add_selection(parser: argparse.ArgumentParser, verb: str) -> None:
    """Add the options that select the checkpoint to `verb`."""
    parser.add_argument("--job", type=job_name, required=True, help="name of the job")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--step", type=step_number, help=f"{verb} this step, even if abandoned or diverged [the newest]")
    which.add_argument(
        "--at-most", type=step_number, metavar="STEP", help=f"{verb} the newest restorable step up to STEP"
    )
    which.add_argument("--label", help=f"{verb} the checkpoint that is pinned with this label")
    parser.add_argument(
        "--epoch", type=step_number, help="the fencing epoch that saved the step, if it exists in several"
    )


def add_format_options(parser: argparse._ActionsContainer) -> None:
    """Add the options that say what an export writes."""
    parser.add_argument(
        "--format",
        type=str.lower,
        choices=["safetensors", "huggingface", "dcp", "mindspore", "archive"],
        help="export format [safetensors]",
    )
    parser.add_argument("--weights-only", action="store_true", default=None, help="export only the model's tensors")
    parser.add_argument(
        "--dtype",
        type=_dtype,
        metavar="{bf16,fp16}",
        help="export only the weights, rounded to this type; lossy, so no job can resume from the result",
    )
    parser.add_argument(
        "--max-shard-size", type=_file_size, metavar="SIZE", help="maximum tensor bytes per exported file [5 GB]"
    )
    parser.add_argument("--bits", type=int, choices=[8, 4], help="with --format archive: bits per table value [8]")
    parser.add_argument(
        "--tables",
        action="append",
        metavar="PATTERN",
        help="with --format archive: the weights to quantize; repeatable [TorchRec's fused tables]",
    )
    parser.add_argument("--module", metavar="PATH", help="with --format huggingface: the submodule to export")
    parser.add_argument("--model-key", metavar="KEY", help="the model's key in a DCP state dict [model]")
    parser.add_argument("--optimizer-key", metavar="KEY", help="with --format dcp: the optimizer's key [optimizer]")
    parser.add_argument(
        "--files", type=str.lower, choices=["ckpt", "safetensors"], help="file type for --format mindspore [ckpt]"
    )
    parser.add_argument(
        "--onto",
        type=Path,
        metavar="PATH",
        help="with --format mindspore: reshard to these strategy files (a directory or one file)",
    )


def check_options(arguments: argparse.Namespace) -> None:
    """Raise `UsageError` for an option that does not apply to the format, or that needs --to."""
    if arguments.epoch == 0:
        raise UsageError("--epoch must be at least 1.", hint="`baftd list` shows steps and their fencing epochs.")
    export_format = None if arguments.to is None else arguments.format or "safetensors"
    for option, formats in _FORMAT_OPTIONS.items():
        if getattr(arguments, option) is not None and export_format not in formats:
            raise UsageError(f"--{option.replace('_', '-')} requires --to DIR --format {' or '.join(formats)}.")
    weights_only = arguments.weights_only or arguments.dtype
    if export_format == "safetensors" and arguments.model_key is not None and not weights_only:
        raise UsageError("--model-key requires --weights-only with --format safetensors.")


def run(arguments: argparse.Namespace) -> int:
    """Select a checkpoint, export it and print the files that were written."""
    source = CheckpointSource(arguments, export=True)
    check_options(arguments)
    if not arguments.to:  # an empty path would mean the working directory
        raise UsageError("--to: the directory name is empty.", hint="Name a new directory: --to DIR.")
    begin = time.monotonic()
    resolve_label(arguments, source.list_checkpoints)
    try:
        checkpoint, result = source.query(
            partial(_export_with_daemon, arguments, source), partial(_export_from_tier, arguments, source)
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
                "lossy": arguments.dtype is not None or arguments.format == "archive",
                **result.ratios,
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
        f"job {arguments.job}, step {checkpoint.step} (fencing epoch {checkpoint.epoch}): {result.tensors} tensors, "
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
    from baftd.convert.shard_download import readable_shards

    target = _prepare_target(arguments.to)
    with on_interrupt(partial(_describe_outcome, target)), closing(ProgressLine(silent=arguments.json)) as line:
        fetched = partial(line.show, "fetching", unit="bytes")
        with readable_shards(shards, tier, arguments.job, checkpoint, target, fetched) as files:
            return _write(files, checkpoint, arguments, line)


def _note_skipped(result: ExportResult, reasons: Iterable[str]) -> ExportResult:
    """Add the newer checkpoints that cannot be restored to the notes."""
    return replace(result, notes=(*(f"Skipped {reason}" for reason in reasons), *result.notes))


def _prepare_target(name: str) -> Path:
    """Check the output directory before any data moves, and remove or name what killed exports have left next to it."""
    from baftd.storage.base.os_errors import translating_os_errors
    from baftd.storage.io.atomic_dir import clear_leftovers, resolve_target
    from baftd.storage.io.file_ops import OsFiles

    path = os.path.abspath(name)
    with translating_os_errors(f"exporting to {path}", path, export=True):
        target = resolve_target(OsFiles(), path)
        for leftover in clear_leftovers(OsFiles(), target):
            print_stderr(f"{leftover} is from another export. Delete it, unless that export is still running.")
    return Path(target)


def _describe_outcome(target: Path) -> str:
    """Describe an interrupted export, whose cleanup may have failed or been interrupted too."""
    is_complete = any(target.glob("*"))
    outcome = f"The export to {target} is complete." if is_complete else "Nothing was exported."
    leftovers = ", ".join(map(str, target.parent.glob(f".tmp~*~{os.getpid()}~*~{glob.escape(target.name)}")))
    return f"{outcome} Delete its temporary files in {leftovers}." if leftovers else outcome


def _write(
    images: list[ShardLocation], checkpoint: CheckpointId, arguments: argparse.Namespace, line: ProgressLine
) -> ExportResult:
    verified = sum(image.length for image in images)

    def progress(done: int, total: int) -> None:
        if done <= verified:
            line.show("verifying", done, verified, unit="bytes")
        else:
            line.show("writing", done - verified, total - verified, unit="bytes")

    if arguments.format == "archive":
        from baftd.convert.archive import export_archive

        patterns = arguments.tables or ()
        return export_archive(images, arguments.to, bits=arguments.bits or 8, patterns=patterns, progress=progress)
    if arguments.format == "mindspore":
        from baftd.convert.mindspore.exporter import export_mindspore

        name = f"{arguments.job}-{checkpoint.step}"
        safetensors = arguments.files == "safetensors"
        return export_mindspore(
            images, arguments.to, name, safetensors=safetensors, onto=arguments.onto, progress=progress
        )
    from baftd.convert.to_safetensors import FILE_LIMIT, export_shards

    weights_only = bool(arguments.weights_only)
    export = partial(export_shards, weights_only=weights_only, dtype=arguments.dtype)
    if arguments.format == "huggingface":
        from baftd.convert.to_huggingface import export_huggingface

        export = partial(export_huggingface, module=arguments.module, dtype=arguments.dtype)
    elif arguments.format == "dcp":
        from baftd.convert.dcp.exporter import export_dcp

        export = partial(export_dcp, weights_only=weights_only, optimizer_key=arguments.optimizer_key)
    file_limit = arguments.max_shard_size or FILE_LIMIT
    return export(images, arguments.to, model_key=arguments.model_key, file_limit=file_limit, progress=progress)


# ---------------------------------------------------------------- with a daemon


def _export_with_daemon(arguments: argparse.Namespace, source: CheckpointSource) -> tuple[CheckpointId, ExportResult]:
    """Export the checkpoint that the daemon would restore, which may be in memory."""
    from baftd.wire.messages import RestoreReply, RestoreRequest

    if arguments.epoch is not None and _is_durable(arguments, source):
        source.is_direct = True
        return source.read_tier(partial(_export_from_tier, arguments, source))  # also reaches an abandoned epoch
    request = RestoreRequest(
        job=arguments.job, step=arguments.step, at_most=arguments.at_most, epoch=arguments.epoch, dry_run=True
    )
    plan = ask_daemon(source.settings, request, RestoreReply, timeout=120)
    stored = next((one.where for one in plan.sources if one.tier == "durable" and "://" in one.where), None)
    settings = source.settings if stored is None else source.settings_for(_tier_root(stored))
    checkpoint, shards = CheckpointId(plan.epoch, plan.step), _planned_shards(plan, arguments.job, settings)
    root = next((_tier_root(shard.path) for shard in shards if not shard.mutable), "")
    result = _export_shards(shards, checkpoint, lambda: _open_tier(settings, root), arguments)
    return checkpoint, _note_skipped(result, plan.passed_over)


def _planned_shards(plan: RestoreReply, job: str, settings: Settings) -> list[ShardLocation]:
    remote = next((one for one in plan.sources if one.tier == "peer" or one.where.startswith("node ")), None)
    if remote is not None:
        from baftd.convert.shard_files import durable_shards
        from baftd.settings.durable_tier import select_durable_tier

        # A restore prefers another node's memory, but the same checkpoint may be durable too.
        checkpoint = CheckpointId(plan.epoch, plan.step)
        settings = select_durable_tier(settings)
        tier = _open_tier(settings, settings.durable_place) if settings.durable_place else None
        if tier is not None and (found := tier.describe(job, checkpoint)) is not None and found.state == "complete":
            return durable_shards(tier, job, checkpoint)
        raise UsageError(
            f"step {plan.step} cannot be exported from this node: rank {remote.rank} is {remote.where}.",
            hint=f"Export a durable step instead: list them with `baftd list --job {job}` and select one with --step.",
        )

    @cache
    def records_in(root: str) -> dict[int, ShardRecord]:
        stored = _open_tier(settings, root).describe(job, CheckpointId(plan.epoch, plan.step))
        return {part.rank: part for part in stored.parts} if stored is not None else {}

    return [
        _memory_shard(source, plan)
        if source.tier == "memory"
        else _durable_shard(source, job, records_in(_tier_root(source.where)))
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


def _durable_shard(source: RestoreSource, job: str, records: Mapping[int, ShardRecord]) -> ShardLocation:
    """Locate a shard in the durable tier."""
    from baftd.convert.shard_files import ShardLocation

    if (part := records.get(source.rank)) is not None:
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
    from baftd.inspection.rows import matches

    try:
        rows = source.read_tier(lambda reader: reader.tier.list(arguments.job)) if source.select_tier() else ()
    except NothingRestorable:  # the directory does not exist yet
        return False
    return any(matches(row.checkpoint, arguments.step, arguments.epoch, arguments.at_most) for row in rows)


# ---------------------------------------------------------------- without a daemon


def _export_from_tier(
    arguments: argparse.Namespace, source: CheckpointSource, reader: DurableReader
) -> tuple[CheckpointId, ExportResult]:
    """Export a durable checkpoint. If retention deletes it meanwhile, select again."""
    from baftd.convert.shard_files import durable_shards

    job, attempts = arguments.job, _ATTEMPTS if arguments.step is None else 1
    while True:
        plan = reader.select(job, step=arguments.step, at_most=arguments.at_most, epoch=arguments.epoch)
        checkpoint = plan.checkpoint
        assert checkpoint is not None
        if arguments.step is None and arguments.epoch is None:
            source.check_is_newest(job, checkpoint, arguments.at_most)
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
            return checkpoint, _note_skipped(result, plan.passed_over)
