"""Turn the runs of a check into a verdict and its likely causes."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice, pairwise
from typing import Literal

from baftd.telemetry.sentences import describe
from baftd.text.display import join_limited
from baftd.tools.check.compare import Comparison, Difference, compare, find_lost_objects
from baftd.tools.check.kill_points import describe_gaps
from baftd.tools.check.protocol import Logged
from baftd.tools.check.trace import Trace
from baftd.tools.check.warnings import RESUME_WARNINGS, Effect

__all__ = ["Cause", "Verdict", "explain_empty_epoch", "format_names", "format_warning", "judge", "needs_control_run"]

_UNFENCED_EVENT = "unfenced_update"
"""The check seals snapshots at once. This warning says that they would otherwise have been dropped."""
_SPECULATIVE_EVENT = "dataloader_unverified"
"""This reports no difference, only that one is possible, so it rules out no other cause."""
_MAX_NAMES = 4
_NO_SEEK = (
    "A resume late in an epoch, which skips the trained batches. Every kill was so early in its epoch that they were "
    "read again instead. Use fewer loader workers, or kill after at least three batches per worker."
)

_VALUE_CAUSES = (
    (
        "data_position",
        re.compile(r"(?<![a-z])(batch(es)?|data(set|loader)?|loader|sampler|(?<!last_)epochs?)(?![a-z])"),
        "The data position differs ({names}). The restart repeats or skips samples, or shuffles them differently. Let "
        "baftd position the data, as `ckpt.batches(loader, epochs)` does, and fetch each batch in the step that uses "
        "it.",
    ),
    (
        "rng",
        re.compile(r"(?<![a-z])(rngs?|random|generators?|seeds?)(?![a-z])"),
        "The RNG state differs ({names}). The restart draws more or fewer random numbers. If it iterates over "
        "a loader, which starts over, use `ckpt.batches(loader, epochs)`, and `ckpt.batch_index` for `enumerate()`. If "
        "it fetches the next batch before the step ends, keep that batch in `extra`, or fetch it after `ckpt.step()`. "
        "Seeding or drawing after `resume()` is another cause.",
    ),
    (
        "schedule",
        re.compile(r"(?<![a-z])(lrs?|learning_rate|scheduler\d*|last_epoch|param_groups|groups)(?![a-z])"),
        "The optimizer's settings differ ({names}). Pass the scheduler in `extra=` and step it before "
        "`ckpt.step()`, or compute the schedule from the step that `resume()` returns.",
    ),
    (
        "saved_value",
        re.compile(""),
        "Saved values differ ({names}). Check that they are loaded, that nothing resets them after `resume()`, and "
        "that they change before `ckpt.step()`, not after it.",
    ),
)
"""Kinds of auxiliary state, recognized by the words in their paths. The first match applies."""

_OUTSIDE_CHECKPOINT = (
    "Tensors differ although the saved RNG state, data position and other values do not, so the step depends on "
    "something that is not in the checkpoint: a batch that was fetched before `ckpt.step()` or `resume()`, a data "
    "iterator or random generator of the script's own, a variable or attribute that carries over between steps, an "
    "index from `enumerate()` (use `ckpt.batch_index`), or an update that follows `ckpt.step()`."
)
_OUTSIDE_MINDSPORE_CHECKPOINT = (
    "Tensors differ although the saved seeds, data position and other values do not, so the step depends on something "
    "that is not in the checkpoint: a random operator such as `ops.dropout`, whose state cannot be saved on the CPU, "
    "data that comes from neither `Model.train` nor `ckpt.batches()`, a variable or attribute that carries over "
    "between steps, or an update that follows `ckpt.step()`."
)
_UNSEEDED_SETUP = (
    "--seed does not apply to restarts, because a real restart has no seed either. If the script draws anything before "
    "`resume()` that is not saved, such as its data or a split of it, set a seed in the script."
)
_OBJECTS_NOT_READ = "Objects outside the checkpoint that do not affect training, such as an average of the weights."


@dataclass(frozen=True)
class Cause:
    """A likely cause, or something that was not tested. `kind` is stable; `text` is for people."""

    kind: str
    text: str


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The result of a check. The field names are those of `baftd check --json`."""

    result: Literal["exact", "mismatch", "nondeterministic", "incomplete"]
    job: str
    world: int
    steps: list[int]
    """The steps that the uninterrupted run saved."""
    killed_after: int
    """The step of the kill that led to a mismatch, or else of the first kill."""
    kill_points: list[int]
    """The steps of all kills that a restart has followed."""
    seed: int | None = None
    compared_steps: list[int] = field(default_factory=list)
    compared_tensors: int = 0
    compared_values: int = 0
    not_compared_tensors: list[str] = field(default_factory=list)
    not_compared_values: list[str] = field(default_factory=list)
    """The names of the tensors and values that differ even without a restart."""
    difference: Difference | None = None
    tensor_difference: Difference | None = None
    """The first difference after a restart, and the first one in a tensor."""
    nondeterminism: Difference | None = None
    """The first difference in a tensor between two runs without a restart."""
    causes: list[Cause] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """What baftd logged during the killed and the restarted runs, unless it is a cause or was refuted."""
    not_tested: list[Cause] = field(default_factory=list)


def needs_control_run(verdict: Verdict) -> bool:
    """Return whether a difference could be nondeterminism that had not shown before the kill.

    It is not if tensors agreed for several steps and then differ at the very step of the first restart.
    """
    if verdict.difference is None:
        return False
    at_restart = verdict.difference.step == verdict.compared_steps[0] and bool(verdict.difference.tensors)
    return not (at_restart and verdict.nondeterminism is None and verdict.killed_after != verdict.steps[0])


def judge(
    reference: Trace,
    killed: Trace,
    restarts: Sequence[Trace],
    controls: Sequence[Trace] = (),
    *,
    failure: str = "",
    seed: int | None = None,
) -> Verdict:
    """Judge the runs, which are those of `compare`. `failure` says why the last restart failed, if it did."""
    chain = [killed, *restarts]
    kills = [run.steps[-1] for run in chain[:-1]]
    logged = _own_warnings(reference, *chain)
    others = (each for run in chain for each in run.warnings if each.event not in (*RESUME_WARNINGS, _UNFENCED_EVENT))
    verdict = Verdict(
        result="mismatch",
        job=killed.job,
        world=killed.world,
        steps=reference.steps,
        killed_after=kills[-1],
        kill_points=kills,
        seed=seed,
        warnings=list({each.event: format_warning(each) for each in others}.values()),
    )
    for before, restarted in pairwise(chain):
        if (cause := _not_resumed(before, restarted)) is not None:
            return replace(verdict, killed_after=before.steps[-1], causes=[cause])

    comparison = compare(reference, killed, restarts, controls)
    verdict = _with_comparison(verdict, comparison)
    causes = [Cause("restart_failed", failure)] if failure else _other_length(reference, restarts[-1])
    causes += explain_empty_epoch(restarts[-1])
    unfenced = (each.fields["note"] for each in logged if each.event == _UNFENCED_EVENT)
    causes += [Cause(_UNFENCED_EVENT, note) for note in islice(unfenced, 1)]
    warned = [each for each in _warning_causes(logged, *Effect) if each not in causes]
    if (first := comparison.first) is not None:
        causes += _explain_difference(reference, first, warned, is_seeded=seed is not None)
        return replace(verdict, killed_after=max(step for step in kills if step < first.step), causes=causes)
    if causes:
        return replace(verdict, causes=causes, warnings=[*verdict.warnings, *(each.text for each in warned)])

    unknown = _warning_causes(logged, Effect.UNKNOWN)
    gaps = [Cause(*gap) for gap in describe_gaps(reference, kills)] + unknown
    seeks = [seek for restart in restarts for seek in restart.seeks]
    if seeks and all(seek.is_too_early for seek in seeks):
        gaps.append(Cause("data_position", _NO_SEEK))
    if not reference.has_objects:
        gaps.append(Cause("unsaved_state", _OBJECTS_NOT_READ))
    warnings = [*verdict.warnings, *(each.text for each in unknown)]
    verdict = replace(verdict, killed_after=kills[0], warnings=warnings, not_tested=gaps)
    causes = _unrefuted_warnings(reference, chain)
    if verdict.not_compared_tensors:
        causes += _warning_causes(logged, Effect.DIFFERS_UNLESS_COMPARED)
        return replace(verdict, result="nondeterministic", causes=list(dict.fromkeys(causes)))
    causes = causes or _lost_objects(find_lost_objects(reference, killed, restarts, controls))
    return replace(verdict, result="incomplete" if causes else "exact", causes=causes)


def explain_empty_epoch(restarted: Trace) -> list[Cause]:
    """Return the cause and the edit if a restart has failed after a loop that had no batch left."""
    return _warning_causes((each for each in restarted.warnings if each.event == "empty_epoch"), Effect.DIFFERS)


def _own_warnings(*runs: Trace) -> list[Logged]:
    """Return the warnings of the checked job, which the first of the runs names."""
    return [each for run in runs for each in run.warnings if each.job in (run.job, runs[0].job)]


def _warning_causes(logged: Iterable[Logged], *effects: Effect) -> list[Cause]:
    """Return the distinct warnings that have one of `effects`, in the order of those."""
    known = [(RESUME_WARNINGS[each.event], each) for each in logged if each.event in RESUME_WARNINGS]
    selected = ((meaning.kind, each) for effect in effects for meaning, each in known if meaning.effect is effect)
    return list(dict.fromkeys(Cause(kind, format_warning(each)) for kind, each in selected))


def _unrefuted_warnings(reference: Trace, chain: Sequence[Trace]) -> list[Cause]:
    """Return the warnings that a resume would differ, except those that restarts without a difference have refuted."""
    predicted = _own_warnings(reference)
    changes = _warning_causes(predicted, Effect.DIFFERS_UNLESS_LOADED)
    before_kill, after_kill = (
        _warning_causes(_own_warnings(*runs), Effect.DIFFERS_UNLESS_LOADED) for runs in (chain[:-1], chain[-1:])
    )
    return [
        *_warning_causes(_own_warnings(reference, *chain), Effect.DIFFERS),
        *_warning_causes(predicted, Effect.DIFFERS_UNLESS_COMPARED),
        *(each for each in (after_kill if before_kill else changes) if each not in before_kill),
    ]


def _lost_objects(names: Sequence[str]) -> list[Cause]:
    text = (
        f"A restart does not restore the contents of {format_names(names)}. Save them with the rest of the state: in "
        "`extra`, or in the `state_dict()` of an object that is saved."
    )
    return [Cause("unsaved_state", text)] if names else []


def _explain_difference(reference: Trace, first: Difference, warned: list[Cause], *, is_seeded: bool) -> list[Cause]:
    causes = [*warned, *_value_causes(first)]
    if all(cause.text.startswith(f"{_SPECULATIVE_EVENT}:") for cause in causes):
        text = _OUTSIDE_MINDSPORE_CHECKPOINT if _is_mindspore(reference) else _OUTSIDE_CHECKPOINT
        causes.append(Cause("outside_checkpoint", text))
    return [*causes, Cause("unseeded_setup", _UNSEEDED_SETUP)] if is_seeded else causes


def _is_mindspore(trace: Trace) -> bool:
    return any(state.values.get("framework") == repr("mindspore") for state in trace.states[trace.steps[0]].values())


def _with_comparison(verdict: Verdict, comparison: Comparison) -> Verdict:
    return replace(
        verdict,
        compared_steps=comparison.steps,
        compared_tensors=sum(item.is_tensor for item in comparison.compared),
        compared_values=sum(not item.is_tensor for item in comparison.compared),
        not_compared_tensors=sorted({item.name for item in comparison.not_compared if item.is_tensor}),
        not_compared_values=sorted({item.name for item in comparison.not_compared if not item.is_tensor}),
        difference=comparison.first,
        tensor_difference=comparison.first_in_tensors,
        nondeterminism=comparison.nondeterminism,
    )


def _not_resumed(killed: Trace, restarted: Trace) -> Cause | None:
    if not restarted.job:
        return None
    if restarted.job != killed.job and re.search(r"-train\d+$", restarted.job):
        text = (
            f"Auto-attach took the restart for another training, job {restarted.job}, instead of resuming "
            f"{killed.job}. Make the same call in every run, without loading the script's own checkpoint or asking "
            "for only the remaining epochs."
        )
    elif restarted.job != killed.job:
        text = f"The restart trained job {restarted.job}, not {killed.job}. Use the same job name in every run."
    elif restarted.resumed_step != killed.steps[-1]:
        text = (
            f"The restart began at step {restarted.resumed_step}, not {killed.steps[-1]}. Check that it does not pass "
            "`fresh=True`."
        )
    else:
        return None
    return Cause("not_resumed", text)


def _other_length(reference: Trace, restarted: Trace) -> list[Cause]:
    expected, actual = reference.steps[-1], max(restarted.steps, default=0)
    if actual < expected and not restarted.reached_limit:
        what = f"ended after step {actual}" if actual else "ended without saving a step"
        text = f"The restart {what}, but the uninterrupted run reached step {expected}."
    elif actual > expected and not reference.reached_limit:
        text = f"The restart trained beyond step {expected}, at which the uninterrupted run ended."
    elif not any(step > restarted.resumed_step for step in {*reference.steps} & {*restarted.steps}):
        text = f"The restart saved steps {format_names(map(str, restarted.steps))}, and the uninterrupted run others."
    else:
        return []
    return [Cause("step_count", f"{text} Check that the loop continues from the step that `resume()` returns.")]


def _value_causes(difference: Difference) -> list[Cause]:
    """Explain the values that differ first. Those that differ later are usually consequences."""
    names, causes = [value.name for value in difference.values], []
    for kind, pattern, text in _VALUE_CAUSES:
        matching = [name for name in names if pattern.search(_identifiers(name))]
        names = [name for name in names if name not in matching]
        # Next to wrong tensors, a loss or a metric is a consequence too.
        if matching and not (kind == "saved_value" and difference.tensors):
            causes.append(Cause(kind, text.format(names=format_names(matching))))
    return causes


def _identifiers(path: str) -> str:
    """Return the parts of a path that are names in code. A key such as `Callback{'every_n_epochs': 1}` is data."""
    return " ".join(part for part in re.sub(r"\[.*?\]", "", path.lower()).split(".") if part.isidentifier())


def format_names(names: Iterable[str]) -> str:
    """List the first few names, and count the rest."""
    return join_limited(list(names), _MAX_NAMES)


def format_warning(logged: Logged) -> str:
    """Format a logged event on one line."""
    return f"{logged.event}: {describe(logged.event, logged.fields)}"
