"""Select the checkpoint that a job resumes from, or export a checkpoint.

    baftd restore --job J             fence the old run, then fetch, verify and hold the checkpoint
                                      for the next resume()
    baftd restore --job J --dry-run   print the plan and change nothing
    baftd restore --job J --to DIR    export full tensors as one set of safetensors files
    baftd restore --job J --to DIR --format huggingface
                                      export a model or PEFT adapter for from_pretrained
    baftd restore --job J --to DIR --format dcp
                                      export the model and optimizer for torch.distributed.checkpoint
    baftd restore --job J --to DIR --format mindspore [--onto STRATEGY]
                                      export one file per rank for mindspore.load_checkpoint,
                                      optionally resharded to the given strategy files

A normal restart does not need this command: resume() finds the newest step. Use it to preview a
restore, to select an older step, or to fetch and verify the shards before the trainers start.

An export also works without a daemon, from --durable-dir or --durable-url. Selecting a step does not.
"""

from __future__ import annotations

import argparse
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.cli.common.labels import list_from_daemon, resolve_label
from baftd.cli.common.options import (
    add_json,
    add_settings,
    connect,
    job_name,
    print_json,
    reply_fields,
    request_reply,
    step_number,
)
from baftd.cli.common.progress import ProgressLine
from baftd.cli.common.render import format_age, print_line, print_stderr, print_table
from baftd.cli.common.source import SOURCE_SETTINGS, CheckpointSource
from baftd.display import format_bytes
from baftd.errors import Unreachable, UsageError

if TYPE_CHECKING:
    from baftd.wire.messages import RestoreReply

_ASSUMED_RATE = {"memory": 2e9, "peer": 1e9, "durable": 1e9}
"""Bytes per second that the time estimate assumes. The actual rates are known only after the restore."""
_FORMAT_OPTIONS = {
    "files": ("mindspore",),
    "onto": ("mindspore",),
    "weights_only": ("safetensors", "huggingface", "dcp"),
    "max_shard_size": ("safetensors", "huggingface", "dcp"),
    "module": ("huggingface",),
    "model_key": ("safetensors", "huggingface", "dcp"),
    "optimizer_key": ("dcp",),
}
"""The export formats that accept each option."""


def _file_size(text: str) -> int:
    from baftd.settings import parse_size

    try:
        size = parse_size(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if size < 1:
        raise argparse.ArgumentTypeError("expected a positive size")
    return size


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd restore`."""
    parser.add_argument("--job", type=job_name, required=True, help="name of the job")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--step", type=step_number, help="restore this step, even if abandoned or diverged [the newest]")
    which.add_argument(
        "--at-most", type=step_number, metavar="STEP", help="restore the newest restorable step up to STEP"
    )
    which.add_argument("--label", help="restore the checkpoint that is pinned with this label")
    parser.add_argument("--epoch", type=step_number, help="the epoch that saved the step, if it exists in several")
    parser.add_argument("--dry-run", action="store_true", help="print the plan and change nothing")
    parser.add_argument("--force", action="store_true", help="also fence the job's trainers that are still running")
    parser.add_argument("--to", metavar="DIR", help="export the checkpoint's tensors to this new directory")
    parser.add_argument(
        "--format",
        type=str.lower,
        choices=["safetensors", "huggingface", "dcp", "mindspore"],
        help="export format [safetensors]",
    )
    parser.add_argument("--weights-only", action="store_true", default=None, help="export only the model's tensors")
    parser.add_argument(
        "--max-shard-size", type=_file_size, metavar="SIZE", help="maximum tensor bytes per exported file [5 GB]"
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
    add_json(parser)
    add_settings(parser, SOURCE_SETTINGS)


def run(arguments: argparse.Namespace) -> int:
    """Request the restore, then print the plan and the next step."""
    source = CheckpointSource(arguments, export=arguments.to is not None)
    if arguments.epoch == 0:
        raise UsageError("--epoch must be at least 1.", hint="`baftd list` shows steps and their epochs.")
    export_format = None if arguments.to is None else arguments.format or "safetensors"
    for option, formats in _FORMAT_OPTIONS.items():
        if getattr(arguments, option) is not None and export_format not in formats:
            raise UsageError(f"--{option.replace('_', '-')} requires --to DIR --format {' or '.join(formats)}.")
    if export_format == "safetensors" and arguments.model_key is not None and not arguments.weights_only:
        raise UsageError("--model-key requires --weights-only with --format safetensors.")
    if arguments.to is not None:
        from baftd.cli.commands._export import run_export

        return run_export(arguments, source)
    if arguments.format is not None:
        raise UsageError("--format requires --to.", hint="Pass a new directory for the exported files with --to DIR.")
    try:
        reply = _request_restore(arguments, source)
    except Unreachable as error:
        error.message += " Selecting or previewing the step to resume from needs the daemon and its coordinator."
        error.hint += " `baftd list`, `show`, `verify` and `restore --to` can read the durable tier without them."
        raise
    if arguments.json:
        print_json("restore_plan", {**reply_fields(reply), "estimate_seconds": _estimate_seconds(reply)})
    else:
        _print(reply)
    return 0


def _request_restore(arguments: argparse.Namespace, source: CheckpointSource) -> RestoreReply:
    from baftd.wire.messages import RestoreReply, RestoreRequest

    settings = source.settings
    resolve_label(arguments, lambda: list_from_daemon(settings, arguments.job))
    if arguments.epoch is not None and arguments.step is None:
        raise UsageError("--epoch needs --step or --to.", hint="`baftd list` shows steps and their epochs.")
    if other := source.names_other_tier():
        print_stderr(f"{settings.durable_place} is ignored without --to: the daemon's durable tier is {other}.")
    request = RestoreRequest(
        job=arguments.job,
        step=arguments.step,
        at_most=arguments.at_most,
        dry_run=arguments.dry_run,
        force=arguments.force,
        epoch=arguments.epoch,
    )
    with connect(settings) as connection, closing(ProgressLine(silent=arguments.json)) as progress:
        return request_reply(connection, request, RestoreReply, timeout=120, progress=progress)


def _estimate_seconds(reply: RestoreReply) -> float:
    """Estimate the seconds needed to load all shards into the trainers sequentially."""
    return round(sum(source.bytes / _ASSUMED_RATE[source.tier] for source in reply.sources), 3)


def _print(reply: RestoreReply) -> None:
    total = sum(source.bytes for source in reply.sources)
    ranks = f"{reply.world} rank{'s' if reply.world != 1 else ''}"
    what = f"step {reply.step} (epoch {reply.epoch}, {reply.updates} updates), {ranks}, {format_bytes(total)}"
    print_line(f"{'would restore' if reply.dry_run else 'restore plan for'} job {reply.job}: {what}")
    print_table(
        ["  rank", "tier", "size", "from"],
        [[f"  {source.rank}", source.tier, format_bytes(source.bytes), source.where] for source in reply.sources],
        right=["size"],
    )
    for line in reply.passed_over:
        print_line(f"skipped: {line}")
    for line in reply.fenced:
        print_line(f"{'still training, would be fenced' if reply.dry_run else 'fenced'}: {line}")
    reached = f" (the job had reached {reply.step + reply.lost_steps})" if reply.lost_steps else ""
    print_line(f"steps lost: {reply.lost_steps}{reached}")
    if reply.dry_run:
        print_line(
            f"estimate: {format_age(max(0.1, _estimate_seconds(reply)))} to load "
            "the state into the ranks; nothing was changed."
        )
        return
    print_line(f"fetched and verified in {reply.seconds:.1f} s; the checkpoint is held for the job's next resume().")
    if reply.nodes > 1:
        print_line(f"next: restart the job with {ranks} on all of its nodes, using the same command as before.")
    else:
        print_line(f"next: restart the job with {ranks}, using the same command as before, for example")
        print_line(
            f"    torchrun --nproc-per-node {reply.world} train.py" if reply.world > 1 else "    python train.py"
        )
    print_line("With a different number of ranks or a different layout, the script must call resume(reshard=True).")
