"""Show one step: its tiers, shards and locations, and why it cannot be restored if it cannot.

With --tensors, also list its tensors. With --bubbles, show the predicted and measured pipeline
bubbles of a running job instead, and the bytes copied in them.

Without a daemon, the durable tier is read directly.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from baftd.cli.commands.list_ import describe_state, warn_durable_unreadable
from baftd.cli.common.options import add_json, add_settings, job_name, print_json, reply_fields, step_number
from baftd.cli.common.render import print_line, print_table
from baftd.cli.common.source import SOURCE_SETTINGS, CheckpointSource
from baftd.errors import BaftError, Degraded, UsageError
from baftd.text.display import format_bytes

if TYPE_CHECKING:
    from baftd.checkpoint.serialization.header import ShardHeader
    from baftd.wire.messages import CheckpointRow, ShardLocations


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd show`."""
    parser.add_argument(
        "step", type=step_number, metavar="STEP", nargs="?", help="the step to show; omit it with --bubbles"
    )
    parser.add_argument("--job", type=job_name, help="name of the job; optional if there is only one")
    parser.add_argument(
        "--epoch", type=step_number, help="only this fencing epoch (step numbers repeat after a rollback)"
    )
    parser.add_argument("--tensors", action="store_true", help="list the tensors of its durable shards")
    parser.add_argument(
        "--bubbles", action="store_true", help="show the predicted and measured bubbles of a running job"
    )
    add_json(parser)
    add_settings(parser, SOURCE_SETTINGS)


def run(arguments: argparse.Namespace) -> int:
    """List the checkpoints and print the entries for the step."""
    if arguments.bubbles:
        from baftd.cli.commands.bubbles import show_bubbles

        if arguments.step is not None or arguments.epoch is not None or arguments.tensors:
            raise UsageError(
                "--bubbles reports the job's latest steps and cannot be used with STEP, --epoch or --tensors.",
                hint="Use `baftd trace --steps A:B -o t.json` to inspect individual steps.",
            )
        if arguments.setting_durable_dir or arguments.setting_durable_url:
            raise UsageError("--bubbles needs a running job and cannot be used with --durable-dir or --durable-url.")
        return show_bubbles(arguments)
    if arguments.step is None:
        raise UsageError("STEP is missing.", hint="Run `baftd list` to see the steps, or use --bubbles.")
    source = CheckpointSource(arguments)
    reply = source.list_checkpoints()
    rows = [row for row in reply.rows if row.step == arguments.step and arguments.epoch in (None, row.epoch)]
    jobs = sorted({row.job for row in rows})
    if len(jobs) > 1:
        problem = f"step {arguments.step} exists in several jobs: {', '.join(jobs)}."
        raise UsageError(problem, hint="Select one with --job.")
    if not rows and reply.durable_problem:
        where = "was not found" if source.is_direct else "is not in memory"
        raise Degraded(f"step {arguments.step} {where}, and the durable tier cannot be read: {reply.durable_problem}")
    if not rows and source.degraded:
        raise Degraded(f"step {arguments.step} is not durable, and may be in memory: {source.degraded}")
    warn_durable_unreadable(reply, source)
    if not rows:
        raise _no_checkpoint(arguments, reply.rows)
    tensors = {row.epoch: _read_tensors(row, source) for row in rows} if arguments.tensors else {}
    if arguments.json:
        entries = [{**reply_fields(row), **({"tensors": tensors[row.epoch]} if tensors else {})} for row in rows]
        print_json("checkpoint", {"rows": entries, **source.json_fields(reply.durable_problem)})
        return source.exit_code
    for row in rows:
        _print(row)
        if tensors:
            _print_tensors(tensors[row.epoch])
    return source.exit_code


def _no_checkpoint(arguments: argparse.Namespace, rows: Sequence[CheckpointRow]) -> BaftError:
    """Build the error for a missing checkpoint, with a hint at the command that lists existing ones."""
    epoch = f" in fencing epoch {arguments.epoch}" if arguments.epoch is not None else ""
    job = f" of job {arguments.job}" if arguments.job else ""
    problem = f"no checkpoint of step {arguments.step}{job}{epoch}."
    if rows:
        known = ", ".join(
            f"{row.job} {row.step}" + (f" (fencing epoch {row.epoch})" if epoch else "") for row in rows[:3]
        )
        return BaftError(
            problem, hint=f"The newest are: {known}. `baftd list{_job_flag(arguments)}` shows all of them."
        )
    if job:
        return BaftError(problem, hint="This job has no checkpoints; `baftd list` shows those of other jobs.")
    return BaftError(
        problem, hint="There are no checkpoints here; `baftd status` shows the running jobs and their steps."
    )


def _job_flag(arguments: argparse.Namespace) -> str:
    return f" --job {arguments.job}" if arguments.job else ""


def _print(row: CheckpointRow) -> None:
    print_line(f"job {row.job} step {row.step} fencing epoch {row.epoch}: {describe_state(row)}")
    print_line(f"  updates  {row.updates}")
    print_line(f"  tiers    {', '.join(row.tiers) or 'none'}")
    print_line(f"  parts    {row.parts} of {row.world} ranks")
    print_line(f"  size     {format_bytes(row.bytes)}")
    for place in row.places:
        print_line(f"  memory   {_format_location(place)}")
    if row.path:
        print_line(f"  path     {row.path}")
    if row.inexact:
        print_line(f"  inexact  {row.inexact}")
    if row.reason:
        print_line(f"  reason   {row.reason}")


def _format_location(place: ShardLocations) -> str:
    """Format the location of shards, such as "ranks 0-7 on node-a, replicas on node-b"."""
    from baftd.checkpoint.recovery.planner import format_ranks

    slots = f" on {', '.join(place.nodes)}" if place.nodes else ""
    copies = f"{',' * bool(slots)} replicas on {', '.join(place.copies)}" if place.copies else ""
    return f"{format_ranks(place.ranks)}{slots}{copies}"


def _read_headers(row: CheckpointRow, source: CheckpointSource) -> list[ShardHeader]:
    from baftd.checkpoint.model.ids import CheckpointId
    from baftd.inspection.headers import fetch_headers, read_headers
    from baftd.storage.factory import open_tier

    if not row.path:
        raise UsageError(
            f"step {row.step} (fencing epoch {row.epoch}) is not durable: its tensors can only be listed from files.",
            hint="Omit --tensors.",
        )
    if "://" not in row.path:
        return read_headers(row.path) if Path(row.path).is_dir() else []
    tier = open_tier(source.settings_for(row.path.rsplit("/", 2)[0]))
    assert tier is not None
    found = tier.describe(row.job, CheckpointId(row.epoch, row.step))
    return fetch_headers(tier, found) if found is not None and found.state != "incomplete" else []


def _read_tensors(row: CheckpointRow, source: CheckpointSource) -> list[dict[str, Any]]:
    """Read the tensor entries from the headers of a checkpoint's durable shards."""
    found: list[dict[str, Any]] = []
    for image in _read_headers(row, source):
        found.extend(
            {
                "rank": f"{image.rank:05d}",
                "name": entry.name,
                "dtype": entry.dtype,
                "shape": list(entry.shape),
                "bytes": entry.nbytes,
                "kind": entry.kind,
                "global_shape": list(entry.global_shape) if entry.global_shape is not None else None,
                "ranges": [list(span) for span in entry.ranges] if entry.ranges is not None else None,
                "aliases": list(entry.aliases),
            }
            for entry in image.entries
        )
    return found


def _print_tensors(tensors: list[dict[str, Any]]) -> None:
    print_table(
        ["rank", "tensor", "dtype", "shape", "size", "kind", "global ranges"],
        [
            [
                str(int(item["rank"])),
                item["name"] + (f" = {', '.join(item['aliases'])}" if item["aliases"] else ""),
                item["dtype"],
                "x".join(map(str, item["shape"])) or "scalar",
                format_bytes(item["bytes"]),
                item["kind"],
                ", ".join(f"{start}:{stop}" for start, stop in item["ranges"] or []),
            ]
            for item in tensors
        ],
        right=["rank", "size"],
    )
