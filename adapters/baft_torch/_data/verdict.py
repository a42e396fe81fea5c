"""Decide between seeking and replaying. Training predicts a resume with the same rule that the resume obeys."""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from baftd.text.display import join_limited

__all__ = ["STATELESS", "Cause", "Finding", "Verdict", "Way", "format_declaration", "format_paths"]

STATELESS = "make each batch depend only on its indices, the epoch and random generators"

Cause = Literal["changed", "uncomparable", "iterator", "declared", "set_up"]
"""Why state is listed. "set_up" is what only a process's first fetch has assigned, which a seek must reproduce."""


class Finding(NamedTuple):
    """Some state of a dataset or a collator that a checkpoint omits. Checkpoints store these fields in this order."""

    cause: Cause
    digest: int | None
    """Digest of its value after the latest fetch, if it is small enough."""
    outlives_pass: bool
    is_carried: bool
    """Whether it may have changed in a way that no replay of this pass repeats, as in an earlier pass."""


class Way(enum.Enum):
    """How a resume reaches its position."""

    SEEK = enum.auto()
    """Skip the trained batches. Replay if the latest ones then differ."""
    REPLAY = enum.auto()
    FORCED_SEEK = enum.auto()
    """Skip the trained batches whatever the result, and report what differs."""


@dataclass(frozen=True)
class Verdict:
    """What loading has changed up to some position."""

    findings: Mapping[int, Mapping[str, Finding]] = field(default_factory=dict)
    """By worker and path."""
    seconds: float = 0.0
    """The time that a replay up to the position would take."""

    def way(self, *, may_replay: bool) -> Way:
        """Choose how to resume a loader that can skip."""
        if not may_replay:
            return Way.FORCED_SEEK
        return Way.REPLAY if self.unsaved else Way.SEEK

    @property
    def unsaved(self) -> list[str]:
        """The paths of the state that a seek would lose."""
        return self.paths(lambda finding: finding.cause != "set_up")

    @property
    def insists(self) -> bool:
        """Whether the user wants a replay however long it takes."""
        return bool(self.paths(lambda finding: finding.cause == "declared"))

    def paths(self, matches: Callable[[Finding], bool]) -> list[str]:
        """Return the paths of the matching findings."""
        return sorted({path for found in self.findings.values() for path, finding in found.items() if matches(finding)})

    def select(self, matches: Callable[[str, Finding], bool]) -> Verdict:
        """Return a verdict with only the matching findings."""
        findings = {
            worker: {path: finding for path, finding in found.items() if matches(path, finding)}
            for worker, found in self.findings.items()
        }
        return replace(self, findings=findings)

    def distrusting_set_up(self) -> Verdict:
        """Return a verdict that counts what a first fetch has assigned as changed too."""
        findings = {
            worker: {
                path: finding._replace(cause="changed") if finding.cause == "set_up" else finding
                for path, finding in found.items()
            }
            for worker, found in self.findings.items()
        }
        return replace(self, findings=findings)

    def adding(self, added: Mapping[str, Finding]) -> Verdict:
        """Return a verdict that also has findings of the training process."""
        return replace(self, findings={**self.findings, 0: {**self.findings.get(0, {}), **added}}) if added else self

    def unconfirmed(self, resumed: Verdict, *, is_repeatable: bool) -> list[str]:
        """Return the paths whose state in a `resumed` loader is not known to be that of the saved run.

        State that has no digest is taken as equal only if it began fresh, and the replay `is_repeatable`.
        """
        paths = set()
        for worker, found in self.findings.items():
            for path, saved in found.items():
                current = resumed.findings.get(worker, {}).get(path)
                digest = None if current is None else current.digest
                if saved.cause == "set_up" or None not in (saved.digest, digest):
                    is_confirmed = saved.digest == digest
                else:
                    is_confirmed = is_repeatable and not saved.is_carried
                if not is_confirmed:
                    paths.add(path)
        return sorted(paths)

    def format_cause(self) -> str:
        """Say why a seek would not be exact."""
        if declared := self.paths(lambda finding: finding.cause == "declared"):
            return f"baft_state asks for a replay because of {format_paths(declared)}"
        causes = []
        if changed := self.paths(lambda finding: finding.cause == "changed"):
            causes.append(f"loading changes {format_paths(changed)}")
        if uncomparable := self.paths(lambda finding: finding.cause in ("uncomparable", "iterator")):
            causes.append(f"baftd cannot tell whether loading changes {format_paths(uncomparable)}")
        return ", and ".join(causes)

    def format_forecast(self) -> str:
        """Say during training why a resume would replay, and what to do about it."""
        return self.format_cause() if self.insists else f"{self.format_cause()}. {format_declaration(self.unsaved)}"

    def to_state(self) -> dict[str, Any]:
        """Return plain data for a checkpoint."""
        findings = {
            worker: {path: list(finding) for path, finding in found.items()}
            for worker, found in self.findings.items()
            if found
        }
        return {"findings": findings, "seconds": self.seconds}

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> Verdict:
        """Read the result of `to_state`."""
        findings = {
            worker: {path: Finding(*fields) for path, fields in found.items()}
            for worker, found in state["findings"].items()
        }
        return cls(findings, state["seconds"])


def format_paths(paths: list[str]) -> str:
    """List the first few paths."""
    return join_limited(paths, 4)


def format_declaration(paths: list[str]) -> str:
    """Say how to declare that the state at `paths` is a cache."""
    items = ", ".join(f'"{path}": "cache"' for path in paths[:4])
    return f"If that state does not affect later batches, set baft_state = {{{items}}} on the dataset or the collator"
