"""Undo the work between epochs that a resumed run has repeated.

A resumed run passes the top of its epoch loop again, and a loop that starts at 0 passes every finished epoch. The
checkpoint already holds the effect of that code, such as a decayed rate or a reset sum.

Between `resume()` and the first call of `batches()`, a change may also be an edit, which must stay. It is undone only
if the uninterrupted run has made the same change before a call: by the same factor, by the same amount, or to the same
value. Checkpoints record those changes. After a call for a finished epoch, every change to a value that is still the
checkpoint's is a repetition.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.errors import FormatError

__all__ = ["EPOCH_WORK", "Call", "EpochWork", "Mark", "Part", "changed_parts", "describe_undone"]

EPOCH_WORK = "epoch_work"
"""The item of the auxiliary state that holds `EpochWork.record`."""
VERSION = 1
_ROUNDING = 2.0**-21
"""The relative error of a few operations in single precision, in which tensors and MindSpore hold a rate."""
_MAX_SET_UPS = 16
"""Each edit of the script may add one."""

Mark = int | float | bytes
"""A number, or the digest of any other value."""
_Changes = dict[str, dict[str, list[Mark]]]
"""By part and key: the marks before and after some code."""


class Part(NamedTuple):
    """A piece of the saved state that can be put back as a whole."""

    kind: Literal["option", "entry", "scheduler", "object", "generator"]
    """An optimizer's option, an entry of a dict in `extra`, a stateful object there, or the random generators."""
    marks: Mapping[str, Mark]
    """A stateful object has one for each key of its state, and any other part has one in all."""
    put_back: Callable[[], None]
    initial: Mark | None = None
    """The mark that every launch begins with, which the record omits. A model may have thousands of such parts."""


class Call(NamedTuple):
    """What a call of `batches()` means for the epoch at which the job stands."""

    is_finished: bool
    """The job is past the requested epochs, and past the work at their end."""
    reenters: bool
    """The call continues an epoch whose first batch an earlier run has fetched."""
    is_one_epoch: bool


@dataclass
class _Record:
    """The changes of the uninterrupted run. The field names are part of the checkpoint format."""

    first: _Changes = field(default_factory=dict)
    """Those before the job's first call, which cannot include the work at the end of an epoch."""
    latest: _Changes = field(default_factory=dict)
    """Those between the latest two calls."""
    closing: list[str] = field(default_factory=list)
    """For a checkpoint between two epochs, the parts that have changed since the last batch."""
    at_start: dict[str, Mark] = field(default_factory=dict)
    """The options and entries when the current epoch began."""
    set_ups: list[str] = field(default_factory=list)
    """The places at which the set-up of a launch has ended."""


class EpochWork:
    """Follows the state from `resume()` to the first call of `batches()`, and from each call's end to the next."""

    def __init__(self, read: Callable[[], dict[str, Part]], read_options: Callable[[], dict[str, Part]]) -> None:
        """Initialize it. `read` returns the parts by name. `read_options` returns the options alone."""
        self.record = b""
        """Encoded once, because it is part of every snapshot."""
        self._read = read
        self._read_options = read_options
        self._record = _Record()
        self._resumed: dict[str, Part] = {}
        """The checkpoint's values, until the script has reached its epoch."""
        self._before: dict[str, Part] | None = None
        self._at_step: dict[str, Part] | None = None
        self._has_begun_loop = False
        self._place: Literal["new job", "resume", "finished epoch", "epoch"] = "epoch"
        """What has preceded the code that is running."""

    def begin(self, record: bytes | None, *, is_new_job: bool) -> None:
        """Begin after `resume()`, given the checkpoint's `record` if it has one."""
        if record:
            fields = decode(record)
            if (version := fields.pop("version")) != VERSION:
                hint = "Resume with the baftd version that wrote the checkpoint."
                raise FormatError(f"unsupported record of the work between epochs: version {version!r}.", hint=hint)
            self._record, self.record = _Record(**fields), record
        self._before = self._resumed = self._read()
        self._place = "new job" if is_new_job else "resume"

    def begin_loop(self) -> None:
        """Note that the script asks for its first epoch. Whatever it has done to the options until now is set-up."""
        if self._before is not None and self._place in ("new job", "resume") and not self._has_begun_loop:
            self._before = self._resumed = self._before | self._read_options()
            self._has_begun_loop = True

    def end_set_up(self, place: str, *, is_between_epochs: bool) -> None:
        """Undo the random draws since `resume()`, if an earlier launch has done the set-up that ends at this `place`.

        A resume inside an epoch restores the generators at its first batch.
        """
        if place not in self._record.set_ups:
            self._record.set_ups = [*self._record.set_ups, place][-_MAX_SET_UPS:]
            self._encode()
        elif is_between_epochs:
            for part in self._resumed.values():
                if part.kind == "generator":
                    part.put_back()

    def disable(self) -> None:
        """Note that the script makes several calls in one epoch. The code ahead of a call is then no epoch's work."""
        self._record, self.record = _Record(), b""

    def forget(self) -> None:
        """Note a training step. The changes up to the next call are not those between two epochs."""
        self._before = self._at_step = None
        self._resumed = {}

    def expect_unnoticed_break(self) -> None:
        """Note that the script may leave its loop after this step, and do the work that follows before that shows."""
        self._at_step = self._read()

    def leave(self, call: Call, *, is_late: bool) -> None:
        """Note that `call` has no further batch. If `is_late`, the script has run on since it left that call."""
        self._before = self._at_step if is_late and self._at_step is not None else self._read()
        self._place = "finished epoch" if call.is_finished else "epoch"
        if is_late:  # the step's boundary is yet to come, and will include that work
            self.prepare_save()

    def prepare_save(self) -> None:
        """Add to the record what a checkpoint at this point has of the work between two epochs."""
        if self._before is not None and self._place == "epoch":
            self._record.closing = list(changed_parts(self._before, self._read()))
            self._encode()

    def enter(self, call: Call) -> list[str]:
        """Undo what the script has repeated ahead of `call`, and return the names of those parts."""
        before, self._before = self._before, None
        if before is None:
            return []
        now = self._read()
        changes = changed_parts(before, now)
        undone = {name: before[name] for name in self._find_repeated(changes, before, call)}
        if call.reenters and call.is_one_epoch:
            undone = {name: part for name, part in undone.items() if not self._is_as_resumed(name, now[name])}
            differing = [*changed_parts(self._resumed, now), *(name for name in undone if name in self._resumed)]
            undone |= {name: self._resumed[name] for name in differing if self._is_reset(name, now[name])}
        for part in undone.values():
            part.put_back()
        if not call.is_finished:
            self._resumed = {}
        if not (call.is_finished or call.reenters):
            self._record_start(changes, now, call)
        return [name for name, part in undone.items() if part.kind != "generator"]

    def _find_repeated(self, changes: _Changes, before: Mapping[str, Part], call: Call) -> list[str]:
        if self._place not in ("resume", "finished epoch"):
            return []
        repeated = _find_alike(changes, self._record.first, before) | _find_alike(changes, self._record.latest, before)
        if self._place == "finished epoch":
            repeated |= changes.keys() - changed_parts(self._resumed, before).keys()
        elif call.is_finished:
            repeated |= {name for name in changes if before[name].kind == "generator"}
        if not (call.is_finished or call.reenters):  # the work at the start of this epoch has not run before
            repeated &= self._closing_parts(before) if self._place == "finished epoch" else set()
        return [name for name in changes if name in repeated]

    def _closing_parts(self, parts: Mapping[str, Part]) -> set[str]:
        """Return what the work at the end of an epoch changes. A scheduler changes the rates only in some epochs."""
        closing = set(self._record.closing) & parts.keys()
        has_scheduler = any(parts[name].kind == "scheduler" for name in closing)
        rates = {name for name, part in parts.items() if part.kind == "option" and name.endswith(".lr")}
        return closing | rates if has_scheduler else closing

    def _is_as_resumed(self, name: str, part: Part) -> bool:
        """Return whether the script has assigned the value that `resume()` gave an option, which an edit may scale."""
        if part.kind != "option" or name not in self._resumed:
            return False
        value, resumed = part.marks[""], self._resumed[name].marks[""]
        return isinstance(value, float) and isinstance(resumed, float) and math.isclose(value, resumed, rel_tol=1e-12)

    def _is_reset(self, name: str, part: Part) -> bool:
        """Return whether a part is back at its value from the start of the epoch, which the script had assigned then.

        In the first epoch, the reset of a sum changes nothing, so an entry needs no recorded change.
        """
        was_assigned = part.kind == "entry" or name in self._record.first or name in self._record.latest
        return was_assigned and list(part.marks.values()) == [self._record.at_start.get(name, part.initial)]

    def _record_start(self, changes: _Changes, now: Mapping[str, Part], call: Call) -> None:
        record = self._record
        changes = {name: keys for name, keys in changes.items() if now[name].kind != "generator"}
        if self._place == "new job":
            record.first = changes
        elif self._place == "epoch":
            record.latest = changes
        elif self._has_begun_loop and (options := [name for name in changes if now[name].kind == "option"]):
            record.latest = {name: changes[name] for name in options}
        values = {name: part for name, part in now.items() if part.kind in ("option", "entry") and call.is_one_epoch}
        record.at_start = {
            name: mark for name, part in values.items() for mark in part.marks.values() if mark != part.initial
        }
        record.closing = []
        self._encode()

    def _encode(self) -> None:
        fields = vars(self._record)
        self.record = encode({"version": VERSION, **fields}) if any(fields.values()) else b""


def describe_undone(names: list[str], first_epoch: str) -> str:
    """Return the warning for the result of `EpochWork.enter`. `first_epoch` says where the loop should start."""
    return (
        f"the resumed run has repeated work between epochs, so baftd has undone its changes to {', '.join(names[:8])}. "
        f"Other effects, such as written files, are repeated. To avoid that, start the loop at {first_epoch}, and put "
        "work at its top under `if not ckpt.epoch_started:`"
    )


def changed_parts(before: Mapping[str, Part], now: Mapping[str, Part]) -> _Changes:
    """Return the changes between two readings, by the name of the part."""
    changes: _Changes = {}
    for name in [name for name in before if name in now]:
        old, new = before[name].marks, now[name].marks
        if keys := {key: [old[key], new[key]] for key in old if key in new and old[key] != new[key]}:
            changes[name] = keys
    return changes


def _find_alike(changes: _Changes, original: _Changes, parts: Mapping[str, Part]) -> set[str]:
    """Return the parts that have changed as they did in `original`."""
    alike = {
        name
        for name, keys in changes.items()
        for key, change in keys.items()
        if key in original.get(name, {}) and _is_alike(parts[name], change, original[name][key])
    }
    # If a scheduler has lowered the rate then and has not run now, a lower rate is an edit, whatever the factor.
    schedulers = {name for name in original if name in parts and parts[name].kind == "scheduler"}
    if schedulers and not schedulers & alike:
        return {name for name in alike if parts[name].kind != "option"}
    return alike


def _is_alike(part: Part, change: list[Mark], original: list[Mark]) -> bool:
    (old, new), (original_old, original_new) = change, original
    if isinstance(old, bytes) or isinstance(new, bytes):
        return part.kind == "entry"  # such as a list that has grown or was cleared
    if isinstance(original_old, bytes) or isinstance(original_new, bytes):
        return False
    rounding = _ROUNDING * max(abs(new), abs(original_new)) if isinstance(new, float) else 0
    has_same_amount = math.isclose(new - old, original_new - original_old, abs_tol=rounding)
    if part.kind in ("scheduler", "object"):  # a step advances its counter, and an edit of its arguments does not
        return isinstance(new, int) and has_same_amount
    return has_same_amount or math.isclose(new * original_old, original_new * old, rel_tol=_ROUNDING)
