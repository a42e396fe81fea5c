"""The sequence of runs that make up a check."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from itertools import pairwise

from msgspec import structs

from baftd.errors import BaftError
from baftd.tools.check.kill_points import choose_kills, find_epoch_ends
from baftd.tools.check.launcher import OUTPUT_VARIABLE, Launcher, Run
from baftd.tools.check.protocol import Plan
from baftd.tools.check.trace import Trace
from baftd.tools.check.verdict import (
    Cause,
    Verdict,
    explain_empty_epoch,
    format_names,
    format_warning,
    judge,
    needs_control_run,
)

__all__ = ["Options", "run_check"]

_OWN_FILES_HINT = (
    "The script may have found files that it wrote in run 1, such as its own checkpoints. Let it write to the "
    f"directory ${OUTPUT_VARIABLE}, which is empty in each run that starts from the beginning."
)


@dataclass(frozen=True)
class Options:
    """The options of `baftd check`."""

    steps: int
    kill_after: Sequence[int]
    """Numbers of saved steps, in ascending order. If there are none, the check chooses them."""
    job: str | None
    timeout: float
    seed: int | None = None


def run_check(
    options: Options,
    open_launcher: Callable[[], AbstractContextManager[Launcher]],
    *,
    report: Callable[[str], None],
    show_output: Callable[[str], None],
) -> Verdict:
    """Run the command without interruption, then with kills and restarts, and judge the result.

    Args:
        options: What to check.
        open_launcher: Provides a launcher with empty storage.
        report: Prints a message about the progress.
        show_output: Prints the end of the output of a run that failed.

    Raises:
        BaftError: A run without a restart failed, or saved too few steps to compare.
    """

    def require(run: Run, name: str, problem: BaftError | None) -> None:
        if run.failure or problem is not None or run.trace.failures:
            show_output(run.output)
            raise _explain(run, name, options.job, problem)

    plan = Plan(timeout=options.timeout, job=options.job)
    report(f"run 1: {options.steps} steps without interruption.")
    with open_launcher() as launcher:
        reference = launcher.run(structs.replace(plan, max_steps=options.steps), options.steps)
    steps = reference.trace.steps
    require(reference, "run 1", _too_short(steps, options))
    if len(steps) < options.steps:
        report(f"the training ended after {len(steps)} saved steps, so only those are checked.")
    kills = options.kill_after or choose_kills(len(steps), find_epoch_ends(reference.trace))
    runs, first_kill = len(kills) + 2, steps[kills[0] - 1]

    restarts: list[Trace] = []
    with open_launcher() as launcher:
        report(f"run 2 of {runs}: from the beginning again, with SIGKILL after step {first_kill}.")
        killed = launcher.run(structs.replace(plan, last_step=first_kill), kills[0])
        require(killed, "run 2", _not_repeatable(killed.trace.steps, steps, first_kill))
        for number, (start, end) in enumerate(pairwise([*kills, len(steps)]), 3):
            is_last, step = number == runs, steps[end - 1]
            report(f"run {number} of {runs}: restart, {'up to' if is_last else 'with SIGKILL after'} step {step}.")
            # If the training has ended by itself, the restart must do so too, so it is allowed one more step.
            last_step = step + (is_last and not reference.trace.reached_limit)
            restarted = launcher.run(structs.replace(plan, last_step=last_step), end - start)
            restarts.append(restarted.trace)
            ended = " and ".join(filter(None, (restarted.failure, _describe_unsaved(restarted.trace))))
            failure = ended and f"The restart {ended}."
            verdict = judge(reference.trace, killed.trace, restarts, failure=failure, seed=options.seed)
            is_decided = verdict.result == "mismatch" and not needs_control_run(verdict)
            if is_decided or not restarted.trace.reached_limit:
                break
    if failure:
        show_output(restarted.output)
    elif needs_control_run(verdict):
        report("the runs differ. One more without interruption shows whether the restart is the reason.")
        with open_launcher() as launcher:
            control = launcher.run(structs.replace(plan, last_step=steps[-1]), len(steps))
        require(control, f"run {len(restarts) + 3}", None)
        verdict = judge(reference.trace, killed.trace, restarts, [control.trace], seed=options.seed)
    if options.kill_after:
        return verdict
    return _check_epoch_end(verdict, reference.trace, options.timeout, open_launcher, report, show_output)


def _check_epoch_end(
    verdict: Verdict,
    reference: Trace,
    timeout: float,
    open_launcher: Callable[[], AbstractContextManager[Launcher]],
    report: Callable[[str], None],
    show_output: Callable[[str], None],
) -> Verdict:
    """Return `verdict`, or a mismatch if the script fails when it resumes an epoch that has no batch left.

    Unless a kill has done so, this restarts at the end of an epoch, whose loop body then does not run at all.

    A real epoch outlasts the check. `ckpt.batches()` then yields nothing in the restart, as if the epoch had ended.
    That shows whether the code after the loop fails, but it leaves nothing to compare.
    """
    steps, ends = reference.steps, find_epoch_ends(reference) or []
    is_covered = any(steps[end - 1] in verdict.kill_points for end in ends)
    if verdict.result == "mismatch" or is_covered or not (ends or reference.job in reference.epoch_loops):
        return verdict
    count = min(ends, default=len(steps))
    step = steps[count - 1]
    report(f"two more runs: SIGKILL after step {step}, and a restart with no batch left in its epoch.")
    with open_launcher() as launcher:
        run = launcher.run(Plan(timeout=timeout, job=verdict.job, last_step=step), count)
        if is_restarted := run.trace.reached_limit:
            run = launcher.run(Plan(timeout=timeout, job=verdict.job, max_steps=1, skips_epoch=not ends), 1)
    if is_restarted and not run.failure:
        return verdict
    show_output(run.output)
    causes = explain_empty_epoch(run.trace)
    if is_restarted and (ends or causes):
        causes.insert(0, Cause("restart_failed", f"The restart with no batch left in its epoch {run.failure}."))
        return replace(verdict, result="mismatch", killed_after=step, causes=[*causes, *verdict.causes])
    # A validation that no other run has reached may simply take longer than the timeout.
    gap = Cause("epoch_end", f"A restart with no batch left in its epoch: the command {run.failure or 'ended early'}.")
    return replace(verdict, not_tested=[*verdict.not_tested, gap])


def _too_short(steps: list[int], options: Options) -> BaftError | None:
    needed = max(options.kill_after, default=1) + 1
    if len(steps) >= needed:
        return None
    return BaftError(
        f"the training ended too early: the check needs {needed} saved steps, and it saved {len(steps)}.",
        hint="Let it train for longer, and check that it calls ckpt.step() at the end of every step.",
    )


def _not_repeatable(steps: list[int], expected: list[int], kill_step: int) -> BaftError | None:
    if steps and steps[-1] == kill_step:
        return None
    return BaftError(
        f"run 2 did not repeat run 1: it saved steps {format_names(map(str, steps)) or 'none'} instead of "
        f"{format_names(str(step) for step in expected if step <= kill_step)}.",
        hint=_OWN_FILES_HINT,
    )


def _describe_unsaved(trace: Trace) -> str:
    """Say why a run has stopped saving, or return "" if it has not."""
    if not trace.failures:
        return ""
    first = trace.failures[0].fields
    return f"could not save step {first['step']} or any later one: {first['why'].rstrip('.')}"


def _explain(run: Run, name: str, job: str | None, problem: BaftError | None) -> BaftError:
    """Return the most specific error for a run that failed, or that has `problem`."""
    trace, ended = run.trace, run.failure or "exited"
    if not trace.attached and run.real_jobs:
        return BaftError(
            f"{name}: the command {ended} without attaching to the check's daemon, and meanwhile job "
            f"{format_names(run.real_jobs)} started on your real daemon.",
            hint="A running service, such as a Ray cluster, starts trainers outside the check. See `baftd status` and "
            "`baftd list` for what they have done, and check a command that starts the trainers itself.",
        )
    if not trace.attached and name == "run 1":
        hint = run.auto_attach or (
            "The script must call attach() or use an integration, from this version of baftd and on this node. For an "
            "unmodified Transformers, Lightning, Megatron-LM or MindSpore script, pass --auto-attach."
        )
        if run.failure and run.output.strip():
            hint = f"If its output above ends with an error, fix that first. {hint}"
        return BaftError(f"{name}: the command {ended}, and never attached to baftd.", hint=" ".join(hint.split()))
    if job is not None and trace.attached and job not in trace.attached:
        return BaftError(
            f"{name}: the command {ended}, and never attached as job {job}.",
            hint=f"It attached as {format_names(trace.attached)}.",
        )
    unsavable = [each for each in trace.warnings if each.event in ("cannot_resume", "last_step_not_saved")]
    if unsavable and not trace.steps:
        cause = unsavable[0].fields.get("reason") or unsavable[0].fields["why"]
        return BaftError(f"{name}: the command {ended} without a checkpoint: {cause}")
    if unsaved := _describe_unsaved(trace):
        return BaftError(f"{name}: the command {run.failure and f'{run.failure} and '}{unsaved}.")
    warnings = list({each.event: format_warning(each) for each in trace.warnings}.values())
    logged = f"baftd logged: {' | '.join(warnings[-3:])}" if warnings else ""
    for sessions in trace.attached.values():
        world = max(each.world for each in sessions.values())
        if len(sessions) < world:
            return BaftError(
                f"{name}: the command {ended}, and only {len(sessions)} of {world} ranks attached.",
                hint="All ranks must run on this node. Check a job of several nodes in a smaller configuration.",
            )
    if problem is not None and not run.failure:
        return BaftError(problem.message, hint=f"{problem.hint} {logged}".strip())
    progress = f"after step {trace.steps[-1]}" if trace.steps else "before its first saved step"
    hint = logged if name == "run 1" else f"{_OWN_FILES_HINT} {logged}".strip()
    return BaftError(f"{name}: the command {ended}, {progress}.", hint=hint)
