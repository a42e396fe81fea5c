"""Name the loop's plain numbers, and stop a resume in which a counter and the learning rate both start over.

If the source computes the rate from such a counter, checkpoints record how their launch began: the counters and the
rates of its first steps. A resume that begins in the same way, with a rate that the job had left, has started over.
Equal values alone would prove nothing, because a warm restart can fall on the resumed step.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from baft_client.adapter._unsaved.loop_numbers import LoopNumber, current_lines, find_loop_numbers
from baft_client.adapter._unsaved.recurrent import find_recurrent_state
from baft_client.policy import Finding, ResumePolicy, subject_of

__all__ = ["OPENING", "StartOverCheck"]

OPENING = "opening_steps"
"""The item of the auxiliary state that has the record. Only the checkpoints of such a script have it."""

_VERSION = 1
_OPENING_STEPS = 2
"""A rate that is set after `ckpt.step()` shows only in the second step."""
_STARTS_OVER = "schedule_starts_over"


class StartOverCheck:
    """The check of one launch. It never writes to the script's variables.

    Args:
        policy: Judges the findings.
        warn: Called with an event name and a message.
        read_rates: Returns the learning rates that can be read without waiting for a device.
        find_saved: Returns the `id()` of the objects that are saved.

    Attributes:
        is_active: Whether `on_step` has anything left to do.
        record: The value for `OPENING`, or None.
    """

    def __init__(
        self,
        policy: ResumePolicy,
        warn: Callable[[str, str], None],
        read_rates: Callable[[], Sequence[float]],
        find_saved: Callable[[], Collection[int]],
    ) -> None:
        self.is_active = False
        self.record: dict[str, Any] | None = None
        self._policy = policy
        self._warn = warn
        self._read_rates = read_rates
        self._find_saved = find_saved
        self._resume_lines = current_lines()
        self._start = 0
        self._steps: list[int] = []
        self._counters: list[dict[str, float]] = []
        self._rates: list[list[float]] = []
        self._last_rates: list[float] = []
        self._previous: Mapping[str, Any] = {}
        """The record of the launch that has saved the checkpoint."""

    def load(self, aux_state: Mapping[str, Any]) -> None:
        """Take the record of a checkpoint. That of another version proves nothing."""
        if aux_state.get(OPENING, {}).get("version") == _VERSION:
            self._previous = aux_state[OPENING]

    def start(self, step: int) -> None:
        """Begin at the end of `resume()`."""
        self.is_active = True
        self._start = step
        self._last_rates = self._rounded_rates()

    def on_step(self, steps: int) -> None:
        """Observe the end of a step, before its boundary. `steps` is the value of `ckpt.steps`.

        Raises:
            NotResumable: The schedule has started over.
        """
        rates = self._rounded_rates()
        before, self._last_rates = self._last_rates, rates
        if len(self._rates) < _OPENING_STEPS:
            self._observe_opening(steps, rates, has_changed=rates != before)
        elif rates != before and [before, rates] == self._rates:  # a second cycle has begun
            self.is_active, self.record = False, None

    def _observe_opening(self, steps: int, rates: list[float], *, has_changed: bool) -> None:
        index = len(self._rates)
        numbers = self._find_numbers()
        if not index:
            self._name([number.name for number in numbers if not number.is_index])
        counters = {number.name: number for number in numbers if number.sets_rate}
        if not counters:
            self.is_active = False
            return
        self._steps.append(steps)
        self._rates.append(rates)
        self._counters.append({name: number.value for name, number in counters.items() if number.value is not None})
        self.record = {
            "version": _VERSION,
            "start": self._start,
            "steps": list(self._steps),
            "counters": list(self._counters),
            "rates": list(self._rates),
        }
        if not index:  # Until the second step, a resume could not be told from a constant rate.
            self._policy.doubt(_STARTS_OVER)
        if has_changed and self._previous:
            for counter in filter(self._has_started_over, counters.values()):
                self._judge(counter)

    def _has_started_over(self, counter: LoopNumber) -> bool:
        """Return True if a counter and the rates are as they were at the same step of the previous launch."""
        values = [counters.get(counter.name) for counters in self._previous["counters"]]
        index = min(len(self._rates), len(values)) - 1
        is_same_counter = values[index] is not None and values[index] == self._counters[index].get(counter.name)
        has_moved = counter.always_moves or values[0] != values[-1]
        return is_same_counter and has_moved and self._previous["rates"][index] == self._rates[index]

    def _find_numbers(self) -> list[LoopNumber]:
        try:
            numbers = list(find_loop_numbers(self._resume_lines))
            recurrent = [] if self._rates else list(find_recurrent_state())
            saved = self._find_saved() if any(number.owner is not None for number in numbers) else ()
        except Exception as error:  # noqa: BLE001  arbitrary objects, and a file that may have been edited since
            self._warn("state_not_checked", f"the search for the loop's numbers raised {error!r}")
            return []
        self._policy.report(recurrent, self._warn)
        return [number for number in numbers if number.owner is None or id(number.owner) not in saved]

    def _name(self, names: Sequence[str]) -> None:
        findings = {name: Finding("unsaved_state", subject_of(name), "", "", is_evidence=False) for name in names}
        reported = {name: finding.label for name, finding in findings.items() if self._policy.judge(finding)}
        if reported:
            self._warn(
                "unsaved_state",
                f"the loop carries {', '.join(f'`{name}`' for name in reported)} from step to step, but a restart "
                "resets plain numbers. Keep them in a dict in extra, or start a counter from the result of resume(). "
                f"If they do not matter, add {','.join(reported.values())} to the setting accept",
            )

    def _judge(self, counter: LoopNumber) -> None:
        problem = (
            f"the counter `{counter.name}` has started over, and so has the learning rate that is computed from it. "
            f"The checkpoint of step {self._start} is intact"
        )
        remedy = f"The checkpoint lacks the counter, so {self._advise(counter)}"
        self._policy.report([Finding(_STARTS_OVER, subject_of(counter.name), problem, remedy)], self._warn)

    def _advise(self, counter: LoopNumber) -> str:
        values = [counters.get(counter.name) for counters in self._previous["counters"]]
        steps = self._previous["steps"][-1] - self._previous["steps"][0]
        is_integer = steps > 0 and all(type(value) is int for value in values)
        increment, remainder = divmod(values[-1] - values[0], steps) if is_integer else (0, 0)
        if increment <= 0 or remainder:
            return "compute its first value from `ckpt.steps`, after resume()"
        counted = f"(ckpt.steps - {self._previous['start']})" if self._previous["start"] else "ckpt.steps"
        if increment > 1:
            counted = f"{increment} * {counted}"
        if counter.is_index:
            return f"add `{counted}` to the start of its enumerate()"
        return f"write `{counter.name} += {counted}` directly before the loop"

    def _rounded_rates(self) -> list[float]:
        """Return the rates without their last digits, in which two cycles of a schedule may differ."""
        return [float(f"{rate:.10g}") for rate in self._read_rates()]
