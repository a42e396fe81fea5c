"""Judge the trainers' results: wrong or missing checkpoints are failures, and slow fallbacks are warnings."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from baftd.text.advice import LAUNCH_CALLBACK_ADVICE
from baftd.text.display import join_limited
from baftd.tools.selftest.protocol import NOT_COMMITTED, RecorderState, Round
from baftd.tools.selftest.ranks import RanksResult

__all__ = ["Finding", "judge", "judge_ranks"]

MIN_OVERLAP = 0.5
"""Share of the bytes below which overlap is reported as poor, although the forward pass could have hidden them."""
MAX_BARRIER_OVERLAP = 0.9
"""Share of the bytes above which too few were still in flight to show a missing wait in the barrier round."""
MAX_COLLECTIVE_DELAY = 0.5
"""Share of a copy's time by which it may delay collectives. At 1, they do not run concurrently at all."""

_REPORT = (
    "Do not rely on baftd's checkpoints with this device and software. Report the output of `baftd selftest --json`."
)
_CHECK_HOST = "Run `baftd doctor`, and repeat the test while the machine is idle."
_SHARED_QUEUE = (
    "Streams may share a hardware queue, as with CUDA_DEVICE_MAX_CONNECTIONS=1. Report the output of `baftd selftest "
    "--json` with the same --ranks."
)
_NO_GATE = "no gate holds back the update, so each snapshot is copied before the next step starts"
_PIN = "Raise `ulimit -l`. On Ascend, pinning the slots needs CANN 8.5 and a Linux kernel newer than 5.10."
_UNPINNED = {
    "bounce": "the slots could not be pinned, so copies take a detour through pinned bounce buffers",
    "pageable": "no host memory could be pinned, so training waits for every copy",
}


class Finding(Struct, frozen=True):
    """One failure or warning, in the format of `baftd doctor`."""

    name: str
    state: Literal["warn", "fail"]
    text: str
    advice: str

    @property
    def may_be_load(self) -> bool:
        """Whether a busy machine could explain it."""
        return self.advice == _CHECK_HOST


def judge(rounds: Sequence[Round], steps: int, *, launch_callback: bool | None = False) -> list[Finding]:
    """Return the failures, then the warnings, of rounds that each had to commit `steps` snapshots.

    `launch_callback` is the setting of that name. With None, further rounds test the callback as GRAPH mode's gate.
    """
    failures = [finding for result in rounds for finding in _failures(result, steps)]
    warnings = [finding for result in rounds for finding in _warnings(result)]
    if launch_callback is None:
        warnings = [found for found in warnings if not (found.name.startswith("graph") and found.text == _NO_GATE)]
    if launch_callback:
        warnings += _launch_callback_warnings(rounds)
    return list(dict.fromkeys(failures + warnings))


def judge_ranks(result: RanksResult, steps: int) -> list[Finding]:
    """Return the failures and warnings of the rounds on several ranks."""
    findings: list[Finding] = []
    if result.error:
        advice = "Check that a distributed job runs on these devices without baftd. If it is slow, raise --timeout."
        findings.append(Finding("ranks", "fail", result.error, advice))
    # A failure stops all ranks, so the others have not restored their last round.
    stopped = bool(result.error) or any(each.failures for rank in result.ranks for each in rank.rounds)
    for rank in result.ranks:
        for each in (each for each in rank.rounds if each.restore or each.failures or not stopped):
            for found in (*_failures(each, steps), *_warnings(each)):
                findings.append(replace(found, name=found.name.replace(each.mode, f"rank {rank.rank}")))
    findings += _recorder_findings({each.recorder for rank in result.ranks for each in rank.rounds})
    if (rescue := result.rescue) is not None:
        restored = [restore.step for rank in result.ranks if (restore := rank.rounds[-1].restore)]
        if restored and min(restored) < rescue.step:
            text = (
                f"step {rescue.step} had finished when a rank was killed, but training restarted from step "
                f"{min(restored)}. Rank 0's last output: {rescue.output or '(none)'}"
            )
            findings.append(Finding("rescue", "fail", text, f"Committed checkpoints are not affected. {_SHARED_QUEUE}"))
        elif not rescue.stuck:
            text = "the step was committed before the kill, so a copy behind a stuck receive was not tested"
            findings.append(Finding("rescue", "warn", text, "That needs pinned host memory."))
    return findings


def _recorder_findings(states: Collection[RecorderState]) -> Iterator[Finding]:
    consequence = "so `baftd run` cannot tell which device has stalled a job"
    if "unreadable" in states:
        text = f"the flight recorder is on but has shown no collective, {consequence}"
        advice = "Checkpoints are not affected. Report the output of `baftd selftest --json` with the same --ranks."
        yield Finding("flight recorder", "fail", text, advice)
    elif "off" in states:
        advice = (
            "Set TORCH_NCCL_TRACE_BUFFER_SIZE or TORCH_HCCL_TRACE_BUFFER_SIZE above 0. On ROCm, it also takes the "
            "backend of PyTorch 2.15 or newer."
        )
        yield Finding("flight recorder", "warn", f"no flight recorder is in use, {consequence}", advice)


def _launch_callback_warnings(rounds: Sequence[Round]) -> Iterator[Finding]:
    for result in rounds:
        if result.mode == "graph" and not result.failures and result.gate != "launch_callback":
            text = f"the callback was requested but not used, so it was not tested. GRAPH mode's gate was {result.gate}"
            yield Finding("launch_callback", "warn", text, LAUNCH_CALLBACK_ADVICE)


def _failures(result: Round, steps: int) -> Iterator[Finding]:
    def failure(text: str, advice: str = _REPORT) -> Finding:
        return Finding(f"{result.mode} {result.kind}", "fail", text, advice)

    if result.failures:
        yield from (failure(text, _CHECK_HOST if NOT_COMMITTED in text else _REPORT) for text in result.failures)
        return
    if result.snapshots < steps:
        text = f"too few snapshots were committed: expected {steps}, got {result.snapshots} in {result.steps} steps"
        yield failure(text, _CHECK_HOST)
    if result.kind == "audit" and result.audits < result.snapshots:
        yield failure(f"only {result.audits} of {result.snapshots} snapshots were audited")
    restore = result.restore
    if restore is None:
        yield failure("the checkpoint was not restored")
    elif restore.step < max(1, result.last_committed):
        yield failure(f"training restarted from step {restore.step}, but step {result.last_committed} was committed")
    elif restore.mismatches:
        yield failure(f"restored step {restore.step} is wrong: {join_limited(restore.mismatches, 3, '; ')}")


def _warnings(result: Round) -> Iterator[Finding]:
    for text in result.warnings:
        yield Finding("client", "warn", text, "")
    if result.host_memory in _UNPINNED:
        yield Finding("pinning", "warn", _UNPINNED[result.host_memory], _PIN)
    name = f"{result.mode} {result.kind}"
    if (
        result.kind == "barrier"
        and result.measurements is not None
        and result.measurements.overlap > MAX_BARRIER_OVERLAP
    ):
        text = "the copies had almost ended when their updates began, so the update's wait was not fully tested"
        yield Finding(name, "warn", text, "Raise --size.")
    if result.kind == "staging" and not (result.staged_bytes or result.failures):
        text = "`device_staging` is set, but no snapshot was staged in device memory, so staging was not tested"
        yield Finding(name, "warn", text, "Staging needs an accelerator with free memory, and pinned host memory.")
    if result.failures or result.kind not in ("overlap", "collectives", "pipeline"):
        return
    if result.gate == "none":
        yield Finding(name, "warn", _NO_GATE, f"GRAPH mode needs `launch_callback`. {LAUNCH_CALLBACK_ADVICE}")
    elif result.measurements is None:
        yield Finding(name, "warn", "no copy was timed", "Raise --steps.")
    elif result.measurements.overlap < MIN_OVERLAP and result.host_memory != "pageable":
        text = f"only {result.measurements.overlap:.0%} of the bytes were copied without holding back the update"
        yield Finding(name, "warn", text, _CHECK_HOST)
    elif result.kind == "pipeline" and result.measurements.in_windows < MIN_OVERLAP:
        text = f"only {result.measurements.in_windows:.0%} of the bytes were copied in pipeline bubbles"
        yield Finding(name, "warn", text, _CHECK_HOST)
    elif (times := result.collectives) is not None and 2 * (result.host_ahead or 0) > result.steps:
        # Unless the host runs ahead of a device, these times include its own work.
        delay, copy = times.seconds_with_copy - times.seconds_without_copy, result.measurements.copy_seconds
        if delay - result.measurements.stall_seconds > MAX_COLLECTIVE_DELAY * copy:
            text = f"a copy of {copy * 1e3:.1f} ms delays the all-reduces by {delay * 1e3:.1f} ms"
            yield Finding(name, "warn", text, f"They compete for a link, or do not overlap. {_SHARED_QUEUE}")
    if result.host_ahead == 0 and result.kind == "overlap":
        text = "the host never ran ahead of the device, so the ordering of streams was not fully tested"
        yield Finding(name, "warn", text, "Unset CUDA_LAUNCH_BLOCKING and ASCEND_LAUNCH_BLOCKING, or raise --size.")
