"""Test whether a training command resumes exactly.

    baftd check -- torchrun --nproc-per-node 8 train.py

Runs the command for some steps, then again with a SIGKILL and a restart at several points, and compares
the saved state of every step. It uses a private daemon and temporary storage, so your checkpoints are not
affected. Whatever else the script does, such as writing files or logging metrics, happens in every run.

Exits with 0 if the resume is exact, 4 if it is not, 5 if that cannot be decided, and 1 if the command fails.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
from functools import partial
from typing import TYPE_CHECKING

from baftd.cli.common.options import (
    add_json,
    add_settings,
    duration_argument,
    integer_argument,
    job_name,
    print_json,
    resolve_settings,
)
from baftd.cli.common.progress_display import ProgressLine
from baftd.cli.common.render import print_stderr, print_wrapped
from baftd.errors import Degraded, UsageError, VerificationFailed
from baftd.text.display import pluralize

if TYPE_CHECKING:
    from baftd.tools.check.compare import Difference
    from baftd.tools.check.verdict import Verdict

_EXIT_CODES = {
    "exact": 0,
    "mismatch": VerificationFailed.exit_code,
    "nondeterministic": Degraded.exit_code,
    "incomplete": Degraded.exit_code,
}
_NOTICE = (
    "the command will run several times, with a private daemon and temporary checkpoints. Its own side effects, such "
    "as writing files or logging to an experiment tracker, will happen each time."
)
_OUTPUT_LINES = 30
_MAX_VALUES = 6
_count = partial(integer_argument, positive=True, maximum=10**9 - 1)


def _counts(text: str) -> list[int]:
    return sorted({_count(each) for each in text.split(",")})


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd check`."""
    from baftd.tools.check.launcher import INHERITED_SETTINGS

    parser.usage = "baftd check [OPTIONS] [SETTINGS] -- COMMAND [ARGUMENT ...]"
    parser.add_argument("--steps", type=_count, default=20, metavar="N", help="saved steps to train, at least 2 [20]")
    parser.add_argument(
        "--kill-after",
        type=_counts,
        metavar="K[,K...]",
        help="kill after these numbers of saved steps [up to three points, in the first epoch and in later ones]",
    )
    parser.add_argument(
        "--seed",
        type=partial(integer_argument, maximum=2**31 - 1),
        nargs="?",
        const=1,
        metavar="N",
        help="seed the global random generators of a script that does not, by default with 1",
    )
    parser.add_argument(
        "--auto-attach",
        action="store_true",
        help="check an unmodified Transformers, Lightning, Megatron-LM or MindSpore script",
    )
    parser.add_argument("--job", type=job_name, help="job to check, if there are several [the first that saves a step]")
    parser.add_argument(
        "--timeout",
        type=duration_argument,
        default="15 min",
        metavar="DURATION",
        help="time limit for each saved step, including the start-up before the first [15 min]",
    )
    parser.add_argument("--verbose", action="store_true", help="show the command's output, on stderr")
    add_json(parser)
    add_settings(parser, INHERITED_SETTINGS)
    parser.add_argument("command", nargs=argparse.REMAINDER, metavar="COMMAND", help="the command and its arguments")


def run(arguments: argparse.Namespace) -> int:
    """Run the check and print its verdict."""
    import msgspec

    from baftd.run.attempt import CannotExecute, check_command
    from baftd.tools.check.launcher import Command, open_launcher
    from baftd.tools.check.procedure import Options, run_check

    words = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    check_command(words, "check")
    _check_usage(arguments)
    settings = resolve_settings(arguments)
    progress = ProgressLine(silent=arguments.json or arguments.verbose)

    def report(message: str) -> None:
        progress.close()
        print_stderr(message)

    def show_output(output: str) -> None:
        lines = [line.rstrip("\r").rpartition("\r")[2] for line in output.split("\n") if line.strip()]
        if lines and not arguments.verbose:
            report("the command's output ended with:")
            for line in lines[-_OUTPUT_LINES:]:
                report(f"| {line.expandtabs()}")

    command = Command(
        words,
        # A script's further trainings are named NAME-train2 and so on.
        auto_attach_job=re.sub(r"(?<=.)-train\d+$", "", arguments.job or "check") if arguments.auto_attach else None,
        on_output=_forward if arguments.verbose else lambda data: None,
        on_progress=lambda saved, expected: progress.show("training", saved, expected),
        on_warning=report,
        seed=arguments.seed,
    )
    options = Options(arguments.steps, arguments.kill_after or (), arguments.job, arguments.timeout, arguments.seed)
    report(_NOTICE)
    try:
        verdict = run_check(options, lambda: open_launcher(command, settings), report=report, show_output=show_output)
    except CannotExecute as error:
        raise UsageError(str(error).replace("`baftd run ", "`baftd check ")) from None
    finally:
        progress.close()
    if arguments.json:
        print_json("check", {"ok": verdict.result == "exact", **msgspec.to_builtins(verdict)})
    else:
        _print_verdict(verdict)
    return _EXIT_CODES[verdict.result]


def _check_usage(arguments: argparse.Namespace) -> None:
    if arguments.steps < 2:
        raise UsageError("--steps must be at least 2: one step before the kill, and one after it.")
    if arguments.kill_after is not None and arguments.kill_after[-1] >= arguments.steps:
        raise UsageError(
            f"--kill-after {arguments.kill_after[-1]} leaves none of the {arguments.steps} steps to compare.",
            hint="Raise --steps.",
        )
    if arguments.timeout < 1:
        raise UsageError("--timeout must be at least 1 s.")


def _forward(data: bytes) -> None:
    with contextlib.suppress(OSError):  # a closed pipe must not end the check
        os.write(2, data)


def _print_verdict(verdict: Verdict) -> None:
    from baftd.tools.check.verdict import format_names

    print_wrapped(_format_headline(verdict))
    if verdict.difference is not None:
        _print_difference("first difference", verdict.difference)
    if verdict.tensor_difference is not None and not (verdict.difference and verdict.difference.tensors):
        _print_difference("first difference in tensors", verdict.tensor_difference)
    for cause in verdict.causes:
        print_wrapped(f"{'likely cause' if verdict.result == 'mismatch' else 'problem'}: {cause.text}")
    if verdict.nondeterminism is not None and verdict.not_compared_tensors:
        _print_difference("two runs without a restart differ", verdict.nondeterminism)
        seed = "pass --seed" if verdict.seed is None else "seed the generators that the script creates"
        print_wrapped(
            f"To compare all tensors, {seed} and select deterministic kernels, for example with "
            "`torch.use_deterministic_algorithms(True)` or `mindspore.set_deterministic(True)`.",
            hanging=0,
        )
    if names := [*verdict.not_compared_tensors, *verdict.not_compared_values]:
        print_wrapped(f"not compared, because they also differ without a restart: {format_names(names)}")
    for warning in verdict.warnings:
        if all(gap.text != warning for gap in verdict.not_tested):
            print_wrapped(f"warning: {warning}")
    for gap in verdict.not_tested:
        print_wrapped(f"not tested: {gap.text}")


def _format_headline(verdict: Verdict) -> str:
    job = f"job {verdict.job} ({pluralize(verdict.world, 'rank')})"
    if verdict.result == "mismatch":
        return f"mismatch: {job} does not resume exactly after SIGKILL at step {verdict.killed_after}."
    if verdict.result == "nondeterministic":
        return (
            f"nondeterministic: {job} differs between runs without a restart, so the check cannot tell whether it "
            f"resumes exactly. {pluralize(len(verdict.not_compared_tensors), 'tensor')} could not be compared."
        )
    *earlier, latest = verdict.kill_points
    kills = f"steps {', '.join(map(str, earlier))} and {latest}" if earlier else f"step {latest}"
    if verdict.result == "incomplete":
        if any(cause.kind == "unsaved_state" for cause in verdict.causes):
            return f"incomplete: {job} changes state that its checkpoints lack."
        return f"incomplete: {job} showed no difference after SIGKILL at {kills}, but another restart may differ."
    first, last = verdict.compared_steps[0], verdict.compared_steps[-1]
    matches = (
        f"{pluralize(verdict.compared_tensors, 'tensor')} and {pluralize(verdict.compared_values, 'other value')} "
        f"match the uninterrupted run bit for bit at {f'step {last}' if first == last else f'steps {first} to {last}'}"
    )
    return f"exact: {job} resumed after SIGKILL at {kills}, and {matches}."


def _print_difference(title: str, difference: Difference) -> None:
    from baftd.tools.check.protocol import DIGEST_PREFIX
    from baftd.tools.check.verdict import format_names

    others = format_names(str(rank) for rank in difference.ranks if rank != difference.rank)
    print_wrapped(f"{title}: step {difference.step}, rank {difference.rank}{f' (also {others})' if others else ''}")
    if difference.tensors:
        print_wrapped(f"{pluralize(len(difference.tensors), 'tensor')}: {format_names(difference.tensors)}", indent=2)
    for value in difference.values[:_MAX_VALUES]:
        actual, expected = value.actual or "absent", value.expected or "absent"
        is_opaque = actual.startswith(DIGEST_PREFIX) or expected.startswith(DIGEST_PREFIX)
        print_wrapped(f"{value.name} {'differs' if is_opaque else f'is {actual} instead of {expected}'}", indent=2)
    if (more := len(difference.values) - _MAX_VALUES) > 0:
        print_wrapped(f"and {pluralize(more, 'more value')}", indent=2)
