"""Implement `baftd show --bubbles`: the predicted and measured bubbles of each rank, and the bytes copied in them."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from baftd.cli.common.options import ask_daemon, find_only_job, print_json, reply_fields, resolve_settings
from baftd.cli.common.render import print_line, print_table
from baftd.cli.common.scheduling import device_lines, pacing_lines, percent, seconds
from baftd.errors import BaftError
from baftd.text.display import format_bytes, pluralize

if TYPE_CHECKING:
    from baftd.wire.messages import BubbleRow, BubblesReply, RankPacing

__all__ = ["show_bubbles"]


def show_bubbles(arguments: argparse.Namespace) -> int:
    """Query the local daemon and print the bubbles. Raise `BaftError` if no rank has reported step timings yet."""
    from baftd.wire.messages import BubblesReply, BubblesRequest

    settings = resolve_settings(arguments)
    reply = ask_daemon(settings, BubblesRequest(job=arguments.job or find_only_job(settings)), BubblesReply)
    if not reply.rows and reply.pacing is None:
        raise BaftError(
            f"no rank of job {reply.job} on this node has reported step timings.",
            hint="Attached trainers report timings after every step. Run `baftd status --verbose` to list them.",
        )
    if arguments.json:
        print_json("bubbles", reply_fields(reply))
    else:
        _print(reply)
    return 0


def _print(reply: BubblesReply) -> None:
    print_line(
        f"job {reply.job} fencing epoch {reply.epoch}: {reply.schedule or 'no known pipeline schedule'}, "
        f"measured over {pluralize(reply.steps, 'step')}"
    )
    if reply.pacing is not None:
        for line in (*pacing_lines(reply.pacing), *device_lines(reply.pacing)):
            print_line(f"  {line}")
    if reply.rows:
        print()
        print_table(
            ["rank", "stages", "bubble", "per step", "predicted", "measured", "error", "copied"],
            [_bubble_row(row) for row in reply.rows],
            right=["per step", "predicted", "measured", "error", "copied"],
        )
        if reply.error is not None:
            print_line(f"median prediction error: {percent(reply.error)} of the measured length")
    ranks = reply.pacing.ranks if reply.pacing is not None else []
    if ranks:
        print()
        print_table(
            ["rank", "strategy", "snapshot", "in windows", "outside", "at barrier", "window time", "copy rate",
             "barrier wait", "stall", "short windows"],
            [_rank_row(rank) for rank in ranks],
            right=["snapshot", "in windows", "outside", "at barrier", "window time", "copy rate", "barrier wait",
                   "stall", "short windows"],
        )  # fmt: skip


def _bubble_row(row: BubbleRow) -> list[str]:
    predicted = row.predicted
    error = abs(predicted - row.measured) / row.measured if predicted is not None and row.measured > 0 else None
    return [
        str(row.rank),
        ", ".join(map(str, row.stages)) or "-",
        row.kind,
        f"{row.count:.3g}",
        seconds(predicted) if predicted is not None else "-",
        seconds(row.measured),
        percent(error) if error is not None else "-",
        format_bytes(row.bytes) if row.bytes else "-",
    ]


def _rank_row(rank: RankPacing) -> list[str]:
    return [
        str(rank.rank),
        rank.rung,
        format_bytes(rank.bytes),
        format_bytes(rank.in_windows),
        format_bytes(rank.outside),
        format_bytes(rank.at_fence),
        seconds(rank.window_seconds),
        f"{format_bytes(round(rank.copy_rate))}/s" if rank.copy_rate > 0 else "-",
        seconds(rank.fence_seconds),
        seconds(rank.held_seconds),
        str(rank.overruns),
    ]
