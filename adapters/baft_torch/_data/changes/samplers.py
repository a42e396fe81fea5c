"""Notice the state that a sampler carries into its next pass.

Within a pass, a resume runs the sampler again and compares batches. Between two passes, it has no batch to compare.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from baft_torch._data.changes import kinds
from baft_torch._data.changes.watch import LoadingWatch
from baft_torch._data.loader import components, has_state
from baft_torch._data.verdict import Finding

__all__ = ["SamplerWatch"]


class SamplerWatch:
    """Compares a loader's samplers before and after each pass."""

    def __init__(self) -> None:
        self._watch = LoadingWatch(allows_set_up=False)
        self._skipped: list[object] = []
        self._is_in_pass = False

    def begin_pass(self, loader: Any, saved_generators: Iterable[object]) -> None:
        """Note the state of the samplers of a DataLoader."""
        parts = components(loader).items()
        samplers = {path: part for path, part in parts if path.endswith("sampler") and _may_carry_state(part)}
        self._is_in_pass = bool(samplers)
        if samplers:
            self._skipped = [loader, loader.dataset, *saved_generators]
            self._watch.begin_pass(samplers)
            self._watch.before_fetch(self._skipped)

    def end_pass(self) -> dict[str, Finding]:
        """Return what this pass or an earlier one has changed, by path."""
        if self._is_in_pass:
            self._is_in_pass = False
            self._watch.after_fetch(self._skipped, (), is_last=True)
            self._watch.end_pass()
        return {path: finding._replace(outlives_pass=True) for path, finding in self._watch.findings.items()}


def _may_carry_state(sampler: object) -> bool:
    return kinds.is_custom(sampler) and not (has_state(sampler) or hasattr(sampler, "set_epoch"))
