"""Verify checkpointing on this machine's framework and device, in a few minutes.

Trains a model with a temporary daemon, audits its snapshots, kills the trainer, restores in a new
process and compares every bit with a reference. Reports pinning, copy bandwidth, overlap and stall.
On an accelerator, it times a read during a copy, and prints which `device_copy_gaps` to use.
With --ranks, it also tests copies during collectives, a pipeline, and the rescue of a step after a
rank is killed. With MindSpore, it also measures GRAPH mode with and without `launch_callback`, and
records whether jobs on this kind of node get it. Running daemons and their jobs are not affected.

Exits with 4 if a checkpoint is wrong or missing, or if a flight recorder that is on cannot be read.
A warning does not affect the exit code.
"""

from __future__ import annotations

import argparse
import os
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from baftd.cli.common.options import (
    add_json,
    add_settings,
    duration_argument,
    print_json,
    resolve_settings,
    size_argument,
)
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_line, print_table, print_wrapped
from baftd.errors import Degraded, UsageError, VerificationFailed
from baftd.text.display import format_bytes

if TYPE_CHECKING:
    from baftd.settings import Settings
    from baftd.tools.selftest.comparison import Comparison
    from baftd.tools.selftest.launch_callback import Verdict
    from baftd.tools.selftest.protocol import Reads, Round
    from baftd.tools.selftest.ranks import RanksResult
    from baftd.tools.selftest.runner import Result, RunOptions
    from baftd.tools.selftest.verdict import Finding

_size = partial(size_argument, minimum=1 << 20)
_STEPS = range(4, 65)
"""The upper limit keeps all rounds together within the steps for which the reference is exact."""
_MAX_RANKS = 16
_PINNING = {"": "not needed", "pinned": "slots are pinned", "bounce": "bounce buffers", "pageable": "none"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd selftest`."""
    from baftd.tools.selftest.sandbox import INHERITED_SETTINGS

    parser.add_argument(
        "--framework", choices=["torch", "mindspore", "jax"], help="framework to test [the installed one]"
    )
    parser.add_argument("--device", choices=["cpu", "cuda", "npu"], help="device to test [the best available]")
    parser.add_argument(
        "--ranks",
        type=_ranks,
        default=1,
        metavar="N",
        help="PyTorch: also test a job of this many ranks, an even number, with one device each [1]",
    )
    parser.add_argument("--size", type=_size, default="256 MiB", help="size of each rank's training state [256 MiB]")
    parser.add_argument("--steps", type=_steps, default=10, metavar="N", help="snapshots in each round [10]")
    parser.add_argument(
        "--trials",
        type=_trials,
        default=3,
        metavar="N",
        help="MindSpore: processes that are timed with `launch_callback`, and without; 0 skips this [3]",
    )
    parser.add_argument(
        "--launch-callback-only",
        action="store_true",
        help="MindSpore: test only `launch_callback`, as `baftd run` does before an msrun command",
    )
    parser.add_argument(
        "--timeout",
        type=duration_argument,
        default="5 min",
        metavar="DURATION",
        help="time limit for each trainer process [5 min]",
    )
    add_json(parser)
    add_settings(parser, INHERITED_SETTINGS)


def run(arguments: argparse.Namespace) -> int:
    """Run the test and print its results."""
    import msgspec

    from baftd.tools.selftest.host import select_variables
    from baftd.tools.selftest.launch_callback import judge_failures, try_callback
    from baftd.tools.selftest.ranks import RanksResult, run_ranks
    from baftd.tools.selftest.runner import choose_framework, run_selftest
    from baftd.tools.selftest.sandbox import INHERITED_SETTINGS
    from baftd.tools.selftest.verdict import judge, judge_ranks

    settings = resolve_settings(arguments)
    if arguments.launch_callback_only:
        return _run_callback_only(arguments, settings)
    framework = choose_framework(arguments.framework, arguments.device)
    progress = ProgressLine(silent=arguments.json)
    try:
        options = _run_options(arguments, settings, arguments.device or "auto", progress)
        result = run_selftest(options, framework=framework, ranks=arguments.ranks)
        options = replace(options, device=result.platform.device)
        launch_callback = settings.launch_callback if arguments.trials else bool(settings.launch_callback)
        findings = judge(result.rounds, arguments.steps, launch_callback=launch_callback)
        job = RanksResult()
        if arguments.ranks > 1 and all(finding.state != "fail" for finding in findings):
            job = run_ranks(options, arguments.ranks)
            findings = sorted(dict.fromkeys(findings + judge_ranks(job, arguments.steps)), key=lambda each: each.state)
        ok = all(finding.state != "fail" for finding in findings)
        comparison = verdict = None
        if framework == "mindspore" and not ok:
            verdict = judge_failures(findings)
        elif framework == "mindspore" and arguments.trials:
            comparison, verdict = try_callback(options, arguments.trials)
    finally:
        progress.close()
    summary = "" if verdict is None else _record(verdict, result.platform.device, settings)
    if comparison is not None and verdict is not None and verdict.outcome != "passed":
        comparison = msgspec.structs.replace(comparison, use=False, problem=verdict.reason)
    if arguments.json:
        document = {
            "ok": ok,
            "framework": framework,
            **msgspec.structs.asdict(result.platform),
            "state_bytes": arguments.size,
            "settings": {name: settings.shown(name) for name in INHERITED_SETTINGS},
            "environment": select_variables(os.environ),
            "rounds": result.rounds,
            **({"ranks": job.ranks, "rescue": job.rescue} if arguments.ranks > 1 else {}),
            "findings": findings,
            **({} if result.reads is None else {"device_copy_gaps": result.reads}),
            **({} if comparison is None else {"launch_callback": comparison}),
            **({"recorded": summary} if summary else {}),
        }
        print_json("selftest", msgspec.to_builtins(document))
    else:
        changed = [f"{name}={settings.shown(name)}" for name in INHERITED_SETTINGS if name in settings.origins]
        _print_setup(arguments, framework, result, changed)
        _print_rounds(result.rounds)
        if any(rank.rounds for rank in job.ranks):
            _print_ranks(job)
        if result.reads is not None:
            _print_reads(result.reads)
        if comparison is not None:
            _print_comparison(comparison)
        if summary:
            print_wrapped(summary)
            print()
        _print_verdict(findings, ok=ok)
    return 0 if ok else VerificationFailed.exit_code


def _run_callback_only(arguments: argparse.Namespace, settings: Settings) -> int:
    from baftd.tools.selftest.host import find_device
    from baftd.tools.selftest.launch_callback import try_callback
    from baftd.tools.selftest.runner import choose_framework

    if arguments.framework not in (None, "mindspore") or arguments.json or arguments.ranks > 1 or not arguments.trials:
        raise UsageError(
            "--launch-callback-only conflicts with another framework, --json, --ranks and --trials 0.",
            hint="Omit it to run the whole test.",
        )
    choose_framework("mindspore", arguments.device)
    device = arguments.device or find_device()
    with closing(ProgressLine(silent=False)) as progress:
        comparison, verdict = try_callback(_run_options(arguments, settings, device, progress), arguments.trials)
    _print_comparison(comparison)
    print_wrapped(_record(verdict, device, settings))
    return VerificationFailed.exit_code if verdict.outcome == "failed" else 0


def _run_options(arguments: argparse.Namespace, settings: Settings, device: str, progress: ProgressLine) -> RunOptions:
    from baftd.tools.selftest.runner import RunOptions

    return RunOptions(
        settings=settings,
        device=device,
        nbytes=arguments.size,
        steps=arguments.steps,
        timeout=arguments.timeout,
        progress=lambda phase: progress.show(phase, 0, 0),
    )


def _record(verdict: Verdict, device: str, settings: Settings) -> str:
    """Record the verdict on the launch callback, and return what follows from it."""
    from baftd.tools.selftest.decision import decide
    from baftd.tools.selftest.launch_callback import record_verdict

    found = f"The launch callback's result is `{verdict.outcome}`. {verdict.reason}".rstrip(". ")
    try:
        if not record_verdict(verdict, device):
            return f"{found}. It is not recorded, because {device} is not this node's type of device."
    except Degraded as error:
        return f"{found}. However, {error.message} {error.hint}"
    decision = decide(replace(settings, launch_callback=None), os.environ)
    state = "on" if decision.is_on else "off"
    return f"Recorded: on this kind of node, `auto` turns the launch callback {state}, because {decision.reason}."


def _print_setup(arguments: argparse.Namespace, framework: str, result: Result, settings: list[str]) -> None:
    platform = result.platform
    staged = {each.mode: each.staged_bytes for each in result.rounds if each.staged_bytes}
    lines = {
        "framework": framework + ("" if arguments.framework else " (detected)"),
        "device": f"{platform.device}{'' if arguments.device else ' (detected)'}: {platform.device_name}",
        "versions": ", ".join(f"{name} {version}" for name, version in platform.versions.items()),
        "state": ", ".join([format_bytes(arguments.size), *settings]),
        "pinning": ", ".join(dict.fromkeys(_PINNING[each.host_memory] for each in result.rounds if each.snapshots)),
        "staging": ", ".join(f"{mode}: {format_bytes(nbytes)} per snapshot" for mode, nbytes in staged.items()),
        "gate": ", ".join(f"{mode}: {gate}" for mode, gate in {r.mode: r.gate for r in result.rounds}.items() if gate),
    }
    for name, text in lines.items():
        if text:
            print_wrapped(f"{name:<11}{text}", hanging=11)


def _print_rounds(rounds: list[Round]) -> None:
    print()
    columns = ["round", "snapshots", "bandwidth", "overlap", "stall", "restore"]
    print_table(columns, [_format_round(result) for result in rounds], right=columns[1:5])
    print()
    measured = [result.measurements for result in rounds if result.kind == "overlap" and result.measurements]
    if enqueuing := [seconds for figures in measured if (seconds := figures.enqueue_seconds_per_gib) is not None]:
        print_line(f"enqueuing  {max(enqueuing) * 1e3:.1f} ms per GiB on the training thread")
        print()


def _format_round(result: Round) -> list[str]:
    figures = ["-"] * 3
    if (measured := result.measurements) is not None:
        figures = [
            f"{measured.bytes_per_second / 1e9:.1f} GB/s",
            f"{measured.overlap:.0%}",
            f"{measured.stall_seconds * 1e3:.1f} ms",
        ]
    restore = "-"
    if result.restore is not None:
        state = "wrong" if result.restore.mismatches else "exact" if result.restore.step else "missing"
        restore = f"step {result.restore.step} {state}{' after SIGKILL' if result.killed else ''}"
    return [f"{result.mode} {result.kind}", str(result.snapshots), *figures, restore]


def _print_ranks(job: RanksResult) -> None:
    rows = []
    for index in range(max(len(rank.rounds) for rank in job.ranks)):
        for rank in job.ranks:
            for result in rank.rounds[index : index + 1]:
                _, *figures, restore = _format_round(result)
                measured = result.measurements if result.kind == "pipeline" else None
                bubbles = "-" if measured is None else f"{measured.in_windows:.0%}"
                rows.append([result.kind, str(rank.rank), *figures, bubbles, restore])
    columns = ["round", "rank", "snapshots", "bandwidth", "overlap", "stall", "in bubbles", "restore"]
    print_table(columns, rows, right=columns[1:-1])
    print()
    if timed := [each.collectives for rank in job.ranks for each in rank.rounds if each.collectives]:
        times = max(timed, key=lambda each: each.seconds_with_copy - each.seconds_without_copy)
        print_wrapped(
            f"all-reduce {times.count} x {format_bytes(times.nbytes)} in {times.seconds_without_copy * 1e3:.1f} ms, "
            f"and in {times.seconds_with_copy * 1e3:.1f} ms with a snapshot",
            hanging=11,
        )
    if job.rescue is not None and job.rescue.stuck and job.rescue.seconds is not None:
        print_line(f"rescue     step {job.rescue.step} committed {job.rescue.seconds:.1f} s after the kill")
    print()


def _print_reads(reads: Reads) -> None:
    times = {
        "copy": (reads.copy_seconds, reads.copy_seconds_with_gaps),
        "read during the copy": (reads.read_seconds, reads.read_seconds_with_gaps),
    }
    rows = [[name, f"{off * 1e3:.1f} ms", f"{on * 1e3:.1f} ms"] for name, (off, on) in times.items()]
    print_table(["device_copy_gaps", "off", "on"], rows, right=["off", "on"])
    print()
    print_line(f"Use BAFTD_DEVICE_COPY_GAPS={reads.use}")
    print_wrapped(reads.text)
    print()


def _print_comparison(comparison: Comparison) -> None:
    rows = [
        [name, *(f"{seconds * 1e3:.1f} ms" for seconds in (times.off, times.on, times.margin))]
        for name, times in (("step", comparison.step_seconds), ("added by a snapshot", comparison.snapshot_seconds))
        if times is not None
    ]
    if rows:
        columns = ["launch_callback", "off", "on", "noise"]
        print_table(columns, rows, right=columns[1:])
        print()
        print_wrapped(comparison.text)


def _print_verdict(findings: list[Finding], *, ok: bool) -> None:
    for finding in findings:
        print_wrapped(f"{finding.state}: {finding.name}: {finding.text.rstrip('.')}. {finding.advice}".rstrip())
    print_line("PASSED: every restored checkpoint matches the reference bit for bit." if ok else "FAILED")


def _trials(text: str) -> int:
    from baftd.tools.selftest.comparison import MAX_TRIALS

    if not text.isdecimal() or int(text) == 1 or int(text) > MAX_TRIALS:
        raise argparse.ArgumentTypeError(f"expected 0, or a number from 2 to {MAX_TRIALS}, got {text!r}")
    return int(text)


def _ranks(text: str) -> int:
    if text not in map(str, (1, *range(2, _MAX_RANKS + 1, 2))):
        raise argparse.ArgumentTypeError(
            f"expected 1, or an even number up to {_MAX_RANKS}, got {text!r}. The ranks run on this host, in pairs "
            "that each form a pipeline"
        )
    return int(text)


def _steps(text: str) -> int:
    if not text.isdecimal() or int(text) not in _STEPS:
        raise argparse.ArgumentTypeError(f"expected a number from {_STEPS[0]} to {_STEPS[-1]}, got {text!r}")
    return int(text)
