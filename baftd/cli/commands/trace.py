"""Write a timeline of a job's ranks and the daemon over a range of steps.

Open the file at https://ui.perfetto.dev.
"""

from __future__ import annotations

import argparse
import json
import sys
from typing import TYPE_CHECKING

from baftd.cli.common.options import (
    MAX_STEP,
    add_json,
    add_settings,
    ask_daemon,
    find_only_job,
    job_name,
    print_json,
    resolve_settings,
    step_number,
)
from baftd.cli.common.output_file import check_output, is_standard_output, write_output
from baftd.cli.common.render import print_line
from baftd.errors import BaftError, UsageError
from baftd.text.display import format_bytes

if TYPE_CHECKING:
    from baftd.telemetry.chrome_trace import NodeTrace
    from baftd.wire.messages import TraceReply


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd trace`."""
    parser.add_argument("--job", type=job_name, help="name of the job; optional if there is only one")
    parser.add_argument(
        "--steps", type=steps_range, metavar="A:B", default=(0, MAX_STEP),
        help="steps A to B inclusive (either is optional), or a single step [all retained steps]",
    )  # fmt: skip
    parser.add_argument("-o", "--output", required=True, metavar="FILE", help="output file, or - for standard output")
    add_json(parser)
    add_settings(parser, ["run_dir"])


def steps_range(text: str) -> tuple[int, int]:
    """Parse "A:B", "A:", ":B" or "A" into an inclusive range of steps."""
    first, colon, last = text.partition(":")
    if not all(part.isdecimal() or (colon and not part) for part in (first, last if colon else first)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a range of steps, such as 120:160, 120:, :160 or 120")
    begin = step_number(first) if first else 0
    end = begin if not colon else step_number(last) if last else MAX_STEP
    if end < begin:
        raise argparse.ArgumentTypeError(f"{text!r} ends before it begins")
    return begin, end


def run(arguments: argparse.Namespace) -> int:
    """Fetch the trace from the local daemon and write it."""
    from baftd.wire.messages import TraceReply, TraceRequest

    to_stdout = arguments.output == "-" or is_standard_output(arguments.output)  # if so, print nothing else
    if not to_stdout:
        check_output(arguments.output, "-o")
    if arguments.json and to_stdout:
        raise UsageError(
            "--json cannot be used when the trace is written to standard output.", hint="Name a file: -o t.json."
        )
    settings = resolve_settings(arguments)
    first, last = arguments.steps
    request = TraceRequest(job=arguments.job or find_only_job(settings), first=first, last=last)
    reply = ask_daemon(settings, request, TraceReply)
    if not reply.steps:
        raise _no_steps_error(reply, first, last)
    from baftd.telemetry.chrome_trace import chrome_trace

    document = chrome_trace(reply.job, [_node_trace(reply)])
    text = json.dumps(document, separators=(",", ":"), allow_nan=False) + "\n"
    if to_stdout:
        sys.stdout.write(text)
        return 0
    written = arguments.output
    _write(written, text.encode())
    steps = sorted({step.step for step in reply.steps})
    ranks = sorted({step.rank for step in reply.steps})
    slices = sum(event["ph"] == "X" for event in document["traceEvents"])
    if arguments.json:
        fields = {"job": reply.job, "node": reply.node, "epoch": reply.epoch, "path": written, "bytes": len(text)}
        print_json("trace", {**fields, "steps": [steps[0], steps[-1]], "ranks": ranks, "slices": slices})
        return 0
    step_text = _format_steps(steps[0], steps[-1])
    rank_text = f"rank {ranks[0]}" if len(ranks) == 1 else f"{len(ranks)} ranks"
    print_line(
        f"{written}: {step_text} of {rank_text} of job {reply.job} on {reply.node}, "
        f"{slices} slices, {format_bytes(len(text))}"
    )
    if steps[0] > first > 0 or steps[-1] < last < MAX_STEP:
        print_line(
            f"requested {_format_steps(first, last)}; only steps {reply.kept[0]} to {reply.kept[1]} are retained"
        )
    print_line("Open it at https://ui.perfetto.dev (or chrome://tracing).")
    return 0


def _no_steps_error(reply: TraceReply, first: int, last: int) -> BaftError:
    """Build the error for a trace without any of the requested steps."""
    if reply.kept == (0, 0):
        return BaftError(
            f"no rank of job {reply.job} on {reply.node} has reported step timings.",
            hint="Attached trainers report timings after every step. Run `baftd status --verbose` to list them.",
        )
    asked, oldest, newest = _format_steps(first, last), *reply.kept
    if first > newest:
        return BaftError(
            f"job {reply.job}: no rank on {reply.node} has reported {asked} yet; the newest step is {newest}.",
            hint=f"Steps {oldest} to {newest} are retained. Each rank reports a step shortly after it ends.",
        )
    return BaftError(
        f"job {reply.job}: {asked} {'is' if first == last else 'are'} not retained on {reply.node}; available steps "
        f"are {oldest} to {newest}.",
        hint="Only the newest steps are retained." if last < oldest else "",
    )


def _format_steps(first: int, last: int) -> str:
    if last == MAX_STEP:
        return f"steps from {first} on"
    return f"step {first}" if first == last else f"steps {first} to {last}"


def _node_trace(reply: TraceReply) -> NodeTrace:
    from baftd.scheduling.events import unpack_events
    from baftd.telemetry.chrome_trace import NodeTrace, Period
    from baftd.telemetry.spans import Span

    periods = [
        Period(step.rank, step.step, step.begun, step.period, list(unpack_events(step.events)), step.copied, step.plan)
        for step in reply.steps
    ]
    spans = [Span(span.what, span.begun, span.duration, span.rank, span.step, span.bytes) for span in reply.spans]
    return NodeTrace(reply.node, periods, spans)


def _write(path: str, data: bytes) -> None:
    """Write the trace file. Raise `BaftError` on failure."""
    try:
        write_output(path, data, "-o")
    except OSError as error:
        raise BaftError(f"{path} cannot be written: {error.strerror}.") from error
