"""The messages about warm restarts, each of which describes all processes of a node in one line."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from baftd.run.warm.profile import Profile
from baftd.text.display import join_limited

_SPAWNED = (
    "the trainer always starts cold: it runs in an interpreter that multiprocessing has spawned, or that ignores "
    "PYTHONPATH. Start the ranks with a launcher such as torchrun"
)


class Saving(NamedTuple):
    """What a template saves a process: `seconds`, or nothing if that is None. `reason` tells why it is not more."""

    profile: Profile
    seconds: float | None
    reason: str


class Reporter:
    """Prints how each restart has started, and if `reports_readiness`, how the next one will.

    Attributes:
        is_spawned: Whether the trainer is a process that the pool cannot serve.
    """

    def __init__(self, report: Callable[[str], None], *, reports_readiness: bool) -> None:
        self.is_spawned = False
        self._print = report
        self._reports_readiness = reports_readiness
        self._starts: list[Saving] = []
        self._verdict: object = None

    def report(self, message: str) -> None:
        """Print a message."""
        self._print(f"warm restart: {message}.")

    def note_start(self, process: Saving) -> None:
        """Keep how a process has started until `report_starts`."""
        self._starts.append(process)

    def report_starts(self) -> None:
        """Print the starts since the last call."""
        if self._starts:
            cold, warm = "starts cold, because {reason}", "starts warm and skips {seconds}, until {reason}"
            self.report(_SPAWNED if self.is_spawned else _format(self._starts, cold=cold, warm=warm))
            self._starts.clear()

    def report_readiness(self, processes: Sequence[Saving]) -> None:
        """Describe the next restart once every prefix has ended, and again if it turns from warm to cold or back."""
        is_known = self.is_spawned or (processes and all(process.reason for process in processes))
        # One cold rank delays all others.
        is_ready = not self.is_spawned and all(process.seconds is not None for process in processes)
        verdict = is_ready, {process.profile.program for process in processes}
        if self._reports_readiness and is_known and verdict != self._verdict:
            self._verdict = verdict
            cold, warm = "will start cold, because {reason}", "will skip {seconds}, until {reason}"
            details = _SPAWNED if self.is_spawned else _format(processes, cold=cold, warm=warm)
            self.report(f"{'ready' if is_ready else 'not ready'}: {details}")


def _format(processes: Sequence[Saving], *, cold: str, warm: str) -> str:
    """Name ranks only if they differ from others of their program."""
    programs: dict[str, dict[str, list[Saving]]] = {}
    for process in processes:
        text = cold if process.seconds is None else warm
        if process.profile.is_launcher:  # its user cannot change where its prefix ends
            text = text.partition(", until")[0]
        text = text.replace("{reason}", process.reason)
        programs.setdefault(process.profile.program_name, {}).setdefault(text, []).append(process)
    parts = []
    for program, groups in sorted(programs.items()):
        for text, members in sorted(groups.items()):
            subject = program if len(groups) == 1 else join_limited(sorted(one.profile.label for one in members), 2)
            seconds = min(member.seconds or 0.0 for member in members)
            parts.append(f"{subject} {text.replace('{seconds}', f'{seconds:.1f} s', 1)}")
    return "; ".join(parts)
