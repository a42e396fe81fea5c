"""Notice the state that loading changes. This runs where batches are loaded, often in a worker.

Small state is compared around every fetch, which tells the changes of loading from those of the training loop. Large
state is compared at intervals, and a resume seeks only to a batch after which everything was compared.
"""

from __future__ import annotations

import math
import os
from collections.abc import Collection, Iterable, Mapping
from time import monotonic, thread_time
from typing import Any

from torch.utils.data import get_worker_info

from baft_torch._data.changes import kinds
from baft_torch._data.changes.inventory import MAX_BYTES, MAX_REFERENCES, Inventory
from baft_torch._data.changes.parts import COST_PER_FETCH, Assignment, Change, Part, Variable
from baft_torch._data.changes.values import MISSING, value_digest
from baft_torch._data.holdings import SlotKey, is_generator
from baft_torch._data.loader import components, has_state
from baft_torch._data.verdict import Cause, Finding
from baftd.telemetry import get_logger

__all__ = ["LoadingWatch", "SamplerWatch", "try_digest"]

TIME_SHARE = 0.01
"""The share of the loading time that comparing large state may take."""
MIN_FETCH_SECONDS = 0.001
FREE_LISTING_SECONDS = 1.0
"""The time that new inventories may take before `TIME_SHARE` limits them too."""
DIGEST_VALUES, DIGEST_BYTES = 512, 1 << 18
"""A changed variable up to this size is hashed after every fetch, so that a resume can verify it."""
EARLY_DIGEST_VALUES = 1 << 16
MAX_FINDINGS = 32
_FURTHER_STATE = Variable("further state", lambda: None)


class LoadingWatch:
    """Watches a dataset and a collator in one process, across passes."""

    def __init__(self, *, allows_set_up: bool = True) -> None:
        self._allows_set_up = allows_set_up
        self.findings: dict[str, Finding] = {}
        self.is_compared = True
        """Whether all state has been compared since the latest fetch."""
        self._roots: Mapping[str, object] = {}
        self._inventory: Inventory | None = None
        self._frequent: list[Part] = []
        self._periodic: list[Part] = []
        self._changed: dict[str, Variable] = {}
        self._early_digests: dict[str, int | None] = {}
        self._unsaved_numbers: set[SlotKey] = set()
        self._counters: Collection[SlotKey] = ()
        self._saved_objects: Collection[object] = ()
        self._fetches = self._fetches_in_pass = 0
        self._loading_seconds = self._comparing_seconds = self._listing_seconds = 0.0
        self._created_at = self._fetch_began = monotonic()

    @property
    def has_unsaved_state(self) -> bool:
        """Return True if there is a finding that rules out an exact seek."""
        return any(finding.cause != "set_up" for finding in self.findings.values())

    def value_at(self, path: str) -> object:
        """Return the present value of a finding that is not a set-up."""
        return self._changed[path].read()

    def begin_pass(self, roots: Mapping[str, object]) -> None:
        """Watch `roots`. What the script has changed since the last pass is not a finding."""
        self.end_pass()
        self._roots = roots
        self._fetches_in_pass = 0
        self.findings = {path: finding._replace(is_carried=True) for path, finding in self.findings.items()}

    def end_pass(self) -> None:
        """Finish comparing, and release the values, because the script may now replace large data."""
        self._finish_comparing()
        self._inventory = None
        self._frequent, self._periodic = [], []

    def before_fetch(self, saved_objects: Collection[object]) -> None:
        """Accept what has changed since the last fetch. `saved_objects` need no comparison."""
        self._saved_objects = saved_objects
        if self._inventory is None:
            self._take_inventory()
        elif changes := _compare(self._frequent):
            self._accept(changes)
        if self._early_digests:
            self._note_late_resets()
            self._early_digests = {}
        self._fetch_began = monotonic()

    def after_fetch(self, saved_objects: Collection[object], counters: Collection[SlotKey], *, is_last: bool) -> None:
        """Update `findings`.

        Args:
            saved_objects: Objects that need no comparison, such as the generators that a checkpoint has.
            counters: The numbers that a checkpoint has.
            is_last: Whether this process has no further fetch in the pass.
        """
        if self._allows_set_up and self._fetches == 1:
            self._add_numbers_set_once(set(self._counters) - set(counters))
        self._saved_objects, self._counters = saved_objects, counters
        self._fetches += 1
        self._fetches_in_pass += 1
        self._loading_seconds += max(monotonic() - self._fetch_began, MIN_FETCH_SECONDS)
        changes = _compare(self._frequent)
        self.is_compared = not self._periodic
        if self._periodic and (is_last or self._is_comparison_due()):
            changes += self._compare_periodic()
        if changes and self._judge(changes):
            self._take_inventory()
        self._update_digests()
        is_early = self._fetches_in_pass <= 2  # a stream's `__iter__` counts as a fetch
        if is_early and get_worker_info() is None:  # the script cannot reach a worker's state
            self._early_digests = self._digest_large_findings()

    def refresh(self) -> None:
        """Bring `findings` up to date with what the script has done to their state since the last fetch."""
        self._update_digests()
        if self._early_digests:
            self._note_late_resets()

    def add_unsaved_numbers(self, keys: Iterable[SlotKey]) -> None:
        """Record numbers that loading has changed, and that have turned out not to be saved."""
        assert self._inventory is not None
        for key in set(keys) - self._unsaved_numbers:
            self._unsaved_numbers.add(key)
            variable = self._inventory.variable_at(key)
            if variable is not None and not self._inventory.declarations.is_cache(variable.path):
                self._add(variable, "changed")

    def may_describe_cache(self, key: SlotKey) -> bool:
        """Return True if a number may be the size of some state that a resume does not restore."""
        inventory = self._inventory
        if self.has_unsaved_state or key in self._unsaved_numbers:
            return True
        if inventory is None or not inventory.cache_holders:
            return False
        holder, _ = key
        is_within_cache = inventory.variable_at(key) is None
        return is_within_cache or holder in inventory.cache_holders

    # ------------------------------------------------------------ comparing

    def _take_inventory(self) -> None:
        self._finish_comparing()
        began = thread_time()
        inventory = self._inventory = Inventory(self._roots, self._saved_objects, self._changed)
        self._listing_seconds += thread_time() - began
        for path in inventory.declarations.replayed.values():
            self._add(inventory.replayed.get(path) or Variable(path, lambda: MISSING), "declared")
        for variable in inventory.uncomparable.values():
            self._add(variable, "uncomparable")
        self._frequent, self._periodic = [], []
        if _FURTHER_STATE.path in self.findings:
            return
        cost = 0
        for part in sorted(inventory.parts, key=lambda part: part.cost):
            if part.variable.path not in self._changed:
                cost += part.cost
                (self._frequent if cost <= COST_PER_FETCH else self._periodic).append(part)

    def _is_comparison_due(self) -> bool:
        """Intervals are powers of two, so that all workers compare in the same rounds whatever their speeds."""
        count = self._fetches_in_pass
        if count <= 2:
            return True
        allowed_per_fetch = TIME_SHARE * self._loading_seconds / self._fetches
        interval = 1 << math.ceil(math.log2(max(self._comparing_seconds / allowed_per_fetch, 1)))
        return count % interval == 0 or count.bit_count() == 1

    def _compare_periodic(self) -> list[Change]:
        began = thread_time()
        changes = _compare(self._periodic)
        self._comparing_seconds = thread_time() - began
        self.is_compared = True
        return changes

    def _finish_comparing(self) -> None:
        if not self.is_compared:
            self._judge(self._compare_periodic())

    # ------------------------------------------------------------ judging

    def _accept(self, changes: list[Change]) -> None:
        """Follow the changes of the training loop."""
        replaced = [change.variable for change in changes if self._outdates_inventory(change)]
        for variable in replaced:
            self._limit_listing(variable)
        if replaced:
            self._take_inventory()

    def _judge(self, changes: list[Change]) -> bool:
        """Turn the changes of loading into findings. Return True if the inventory is outdated."""
        inventory = self._inventory
        assert inventory is not None
        is_outdated = False
        for variable, assignment in changes:
            if assignment is None:
                self._add(variable, "changed")
            elif inventory.declarations.is_cache(variable.path):  # it did not exist when the inventory was taken
                inventory.cache_holders.add(assignment.key[0])
                continue
            elif self._is_harmless(assignment):
                continue
            elif assignment.key in self._counters:
                if variable.path not in self._changed:  # its first value may have passed for set-up
                    self.findings.pop(variable.path, None)
                continue
            elif assignment.key in inventory.lazy_members and assignment.old is MISSING:
                self._limit_listing(variable)
            else:
                self._add(variable, "set_up" if self._allows_set_up and self._fetches == 1 else "changed")
            is_outdated = True
        return is_outdated

    def _add_numbers_set_once(self, keys: Iterable[SlotKey]) -> None:
        """Record the numbers that the first fetch has raised, and that were taken for counters until the second."""
        assert self._inventory is not None
        for variable in filter(None, map(self._inventory.variable_at, keys)):
            if not (_is_process_id(variable.read()) or self._inventory.declarations.is_cache(variable.path)):
                self._add(variable, "set_up")

    def _update_digests(self) -> None:
        for path, variable in self._changed.items():
            if self.findings[path].digest is not None:  # one that was too large once is not hashed again
                digest = try_digest(variable, DIGEST_VALUES, DIGEST_BYTES, self._saved_objects)
                self.findings[path] = self.findings[path]._replace(digest=digest)

    def _digest_large_findings(self) -> dict[str, int | None]:
        return {
            path: try_digest(variable, EARLY_DIGEST_VALUES, MAX_BYTES, self._saved_objects)
            for path, variable in self._changed.items()
            if self.findings[path].cause == "changed" and self.findings[path].digest is None and not variable.is_shared
        }

    def _note_late_resets(self) -> None:
        """Lightning fetches a stream's first batch before the epoch's hooks. A replay cannot repeat that order."""
        for path, digest in self._digest_large_findings().items():
            if self._early_digests.get(path, digest) != digest:
                self.findings[path] = self.findings[path]._replace(is_carried=True)

    def _limit_listing(self, variable: Variable) -> None:
        """Give up on a variable that needs a new inventory, if those have become a burden."""
        if self._listing_seconds > FREE_LISTING_SECONDS + TIME_SHARE * (monotonic() - self._created_at):
            self._add(variable, "uncomparable")

    def _is_harmless(self, assignment: Assignment) -> bool:
        """Return True if a file was opened or closed, a saved generator was replaced, or a process ID was noted."""
        old, new = assignment.old, assignment.new
        values = [value for value in (old, new) if value is not None and value is not MISSING]
        if values and all(map(kinds.is_file, values)):
            return True
        if is_generator(old):
            return any(new is saved for saved in self._saved_objects)
        return self._fetches == 1 and _is_process_id(new)

    def _outdates_inventory(self, change: Change) -> bool:
        assignment = change.assignment
        if assignment is None or assignment.old is MISSING:
            return True
        return not (kinds.is_constant(assignment.new) or self._is_harmless(assignment))

    def _add(self, variable: Variable, cause: Cause) -> None:
        if len(self.findings) >= MAX_FINDINGS and variable.path not in self.findings:
            variable, cause = _FURTHER_STATE, "uncomparable"
        if variable.path in self._changed:
            return
        digest = None
        is_readable = cause == "changed" or (cause == "declared" and variable.read() is not MISSING)
        if cause == "set_up":
            digest = try_digest(variable, MAX_REFERENCES, MAX_BYTES, self._saved_objects)
            if digest is None:
                cause = "changed"
        elif is_readable and not variable.is_shared:
            digest = try_digest(variable, DIGEST_VALUES, DIGEST_BYTES, self._saved_objects)
        if cause != "declared" and digest is None and hasattr(type(variable.read()), "__next__"):
            cause = "iterator"
        if cause != "set_up":
            self._changed[variable.path] = variable
        is_carried = variable.path in self.findings and self.findings[variable.path].is_carried
        self.findings[variable.path] = Finding(cause, digest, variable.is_shared, is_carried)


def _is_process_id(value: object) -> bool:
    return type(value) is int and value == os.getpid()


def _compare(parts: list[Part]) -> list[Change]:
    changes: list[Change] = []
    for part in parts:
        try:
            changes += part.changes()
        except Exception as error:  # noqa: BLE001  another thread may be changing it, which must not stop training
            get_logger("torch").debug("loader_part_not_searched", path=part.variable.path, error=repr(error))
            changes.append(Change(part.variable))
    return changes


def try_digest(variable: Variable, max_values: int, max_bytes: int, saved_objects: Collection[object]) -> int | None:
    """Return the `value_digest` of a variable, or None if reading it fails."""
    try:
        return value_digest(variable.read(), max_values, max_bytes, saved_objects)
    except Exception as error:  # noqa: BLE001  as in `_compare`; a resume reports what it cannot verify
        get_logger("torch").debug("loader_part_not_searched", path=variable.path, error=repr(error))
        return None


class SamplerWatch:
    """Compares a loader's samplers before and after each pass, to notice the state that they carry into the next.

    Within a pass, a resume runs the sampler again and compares batches. Between two passes, it has no batch to compare.
    """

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
