"""Save what training changes in the plain attributes and non-persistent buffers of modules and optimizers.

Each attribute is recorded before a checkpoint is loaded, and a snapshot has only those that differ from the record. One
bulk comparison per snapshot finds the attributes that were touched, and only these are looked at from then on.

Caches, large tensors that no call leaves for the next, and objects that are not data are left out, and a restart
creates them again. The attributes that say whether this has happened are then left out too (see `attribute_code`).
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn

from baft_client.adapter.attribute_code import DECLARATIONS, METADATA, class_code, is_own_attribute
from baft_client.policy import EARLIEST_STOP, Finding, ResumePolicy, subject_of
from baft_torch._device.device_reads import DeviceReads
from baft_torch._device.tensors import is_freed, unwrap_dtensor
from baft_torch._state.attribute_values import (
    ABSENT,
    Change,
    PatchWalker,
    Recorder,
    ValueWatch,
    apply_patch,
    digest_of,
    fits,
    is_own_helper,
    is_touched,
)
from baft_torch._state.extra import ATTRIBUTE_TENSORS, with_value
from baft_torch._state.optimizer_attributes import OptimizerAttributes
from baft_torch._state.tensor_series import SeriesReader
from baft_torch._state.training_state import TrainingState
from baftd.errors import FormatError
from baftd.formats.extra_tensors import ATOMS
from baftd.settings.isolation import check_directory

__all__ = ["ChangedAttributes", "Number", "saved_objects"]

VERSION = 1
MAX_BUILT_BYTES = 1 << 20
"""The total size of the saved tensors that training has created or resized, and that may be caches or outputs."""

_MAX_ACTIVATION_BYTES = 1 << 10
_GROUP_SIZE = 512
"""Objects per watch. A watch is built again whenever another of its attributes is touched."""
_OPTIMIZER_INTERNALS = frozenset({"state", "param_groups", "defaults"})
_MODULE_INTERNALS = frozenset(vars(nn.Module()))
_CACHE = re.compile("cache", re.IGNORECASE)
_TABLE = re.compile(r"(?<![a-z])(cos|sin|cis|rope|rotary|causal|alibi)(?![a-z])")
_CALIBRATION = re.compile(r"(.*_)?(scales?|zero_points?|amax|absmax|mean|std|var|min|max)(_.*)?")
"""Names of values that are computed once from weights or data. Only its name tells such a value from a table."""
_Changes = dict[str, Change]
_Trees = dict[str, Any]


class Number(NamedTuple):
    """An attribute that is a number, or a tensor without dimensions."""

    owner: str
    holder: dict[str, Any]
    key: str
    initial: float | None
    """Its value before the checkpoint was loaded, if that was a Python number."""


class _Owner:
    """One module or optimizer, and the records of its attributes."""

    def __init__(self, name: str, value: Any, tensors: OptimizerAttributes | None, recorder: Recorder) -> None:
        self.name, self.value = name, value
        self.kind: type = type(value)
        self.is_module = isinstance(value, nn.Module)
        self._tensors = tensors
        self.caches = {key for key, kind in getattr(self.kind, DECLARATIONS, {}).items() if kind == "cache"}
        self._ignored = _MODULE_INTERNALS if self.is_module else _OPTIMIZER_INTERNALS
        self.initial: dict[str, Any] = {}
        for key, item in self.attributes():
            is_derived = isinstance(item, torch.Tensor) and item.requires_grad  # as the weight of `weight_norm` is
            if is_derived:
                self._ignored |= {key}
            else:
                is_skipped = key in self.caches or self.is_registered(key)
                self.initial[key] = item if is_skipped else recorder.record(item, self.kind)
        self.touched: list[str] = []
        """The attributes that each snapshot compares with their records."""
        self.left_out: set[str] = set()
        """The changed attributes that are never saved again: caches, and what was set up with them."""
        self.loaded: set[str] = set()

    def attributes(self) -> Iterator[tuple[str, Any]]:
        items = list(vars(self.value).items())
        if self.is_module:
            items += [item for item in self.value._buffers.items() if self.is_buffer(item[0])]
        for key, item in items:
            if key in self._ignored or type(key) is not str:
                continue
            item_type: type = type(item)
            if key in self.initial or is_own_attribute(self.kind, key, item_type):
                yield key, item

    def is_buffer(self, key: str) -> bool:
        return self.is_module and key in self.value._non_persistent_buffers_set

    def is_registered(self, key: str) -> bool:
        """Return True for an optimizer's attribute that `OptimizerAttributes` saves completely."""
        if self._tensors is None:
            return False
        is_single = key in self._tensors.found.small and isinstance(self.get(key), torch.Tensor)
        return is_single or key in self._tensors.per_tensor_names

    def is_reported(self, key: str) -> bool:
        """Return True if `CustomState` saves an attribute's tensors, or else reports them."""
        if self._tensors is None:
            return not self.is_module
        return key in self._tensors.found.unsaved or key in self._tensors.found.small

    def holder(self, key: str) -> dict[str, Any]:
        found: dict[str, Any] = self.value._buffers if self.is_buffer(key) else vars(self.value)
        return found

    def get(self, key: str) -> Any:
        return self.holder(key).get(key, ABSENT)

    def untouched(self) -> list[str]:
        return [key for key in self.initial if key not in self.touched and key not in self.left_out]

    def find_touched(self, *, thorough: bool) -> None:
        added = [key for key, _ in self.attributes() if key not in self.initial]
        self.initial |= dict.fromkeys(added, ABSENT)
        self.touched += [k for k in self.untouched() if is_touched(self.get(k), self.initial[k], thorough=thorough)]
        self.touched.sort()  # ranks compare their encoded patches

    def scalar_patches(self) -> dict[str, Any] | None:
        """Return the patches in the common case that needs no decision: only scalars changed, which no code tests."""
        attributes, patches = vars(self.value), {}
        for key in self.touched:
            value, initial = attributes.get(key, ABSENT), self.initial[key]
            if type(value) not in ATOMS:
                return None
            if type(value) is not type(initial) or value != initial:
                patches[key] = {"set": value}
        is_undecided = self.left_out or self.caches or not class_code(self.kind).tested.isdisjoint(patches)
        return None if is_undecided else patches

    def is_cache(self, key: str, change: Change) -> bool:
        """Return True if a changed attribute is declared or named as a cache, or is rebuilt to fit its input."""
        if key in self.caches:
            return True
        if not (change.built or change.kept or change.problem):
            return False
        has_tables = any(array.ndim for array in change.built)
        if self.is_named_cache(key):
            return has_tables or bool(change.problem) or _nbytes(change.kept) > MAX_BUILT_BYTES
        if not has_tables:
            return False
        if _TABLE.search(key):
            return True
        sizes = {size for array in change.built for size in array.shape if size > 1}
        for branch in class_code(self.kind).branches:
            if key in branch.owned:
                lengths = [self.get(name) for name in branch.tested & branch.owned]
                has_length = any(type(length) is int and length in sizes for length in lengths)
                if has_length or (key in branch.tested and not branch.tested.isdisjoint(METADATA)):
                    return True
        return False

    def is_named_cache(self, key: str) -> bool:
        return bool(_CACHE.search(key) or _CACHE.search(self.kind.__name__))

    def is_scratch(self, key: str) -> bool:
        """Return True if the object only writes an attribute, as it does with an output that it keeps for others."""
        code = class_code(self.kind)
        return key in code.written and key not in code.read

    def is_carried(self, key: str) -> bool:
        """Return True if a module's next call needs an attribute, which is then saved at any size."""
        return self.is_module and key in class_code(self.kind).carried


class _Group:
    """Some objects, and a watch on their untouched attributes."""

    def __init__(self, owners: Sequence[_Owner]) -> None:
        self._owners = owners
        self._watch: ValueWatch | None = None

    def refresh(self, *, thorough: bool) -> bool:
        """Find the attributes that were touched since the last call. Return False if there are certainly none."""
        if not (thorough or self._watch is None or self._watch.changed()):
            return False
        for owner in self._owners:
            owner.find_touched(thorough=thorough)
        attributes = [(o.holder(key), key, o.initial[key]) for o in self._owners for key in o.untouched()]
        self._watch = ValueWatch(attributes, [vars(owner.value) for owner in self._owners])
        return True


class ChangedAttributes:
    """The attributes of all attached modules and optimizers. Create it in `resume()`, before anything is loaded."""

    def __init__(
        self, state: TrainingState, wrappers: Sequence[Any], others: Iterable[object], warn: Callable[[str, str], None]
    ) -> None:
        """Record the attributes.

        Args:
            state: The attached modules and optimizers.
            wrappers: The objects that contain those optimizers.
            others: Objects that are saved in another way, and that an attribute may refer to.
            warn: Called with an event name and a message.
        """
        self._state = state
        self._wrappers = wrappers
        self._warn = warn
        self._others = list(others)
        self._is_checked = check_directory() is not None
        self._owners: dict[str, _Owner] = {}
        self._groups: list[_Group] = []
        self._active: list[_Owner] = []
        self._walks = -1
        self._digests: dict[tuple[str, str], int] = {}
        """Of each attribute that is not saved and may be state, at the last thorough look."""
        self._set_ups: dict[tuple[object, ...], set[str]] = {}
        self._saved: dict[str, Collection[str]] = {}
        self._series = SeriesReader()
        self._helpers: dict[tuple[str, str], tuple[object, int]] = {}
        """Each object that the first steps have created and that is not saved, and its digest."""
        self._judged: set[tuple[str, str]] = set()
        self._find_owners()

    def _is_saved(self, tensor: torch.Tensor) -> bool:
        return self._state.saves(unwrap_dtensor(tensor).untyped_storage())

    def _find_owners(self) -> None:
        models = self._state.models
        if models.walks == self._walks:
            return
        found: list[tuple[str, Any, OptimizerAttributes | None]] = [
            (name, module, None) for name, module in models.named_modules() if isinstance(module._buffers, dict)
        ]
        trees = [tree for tree in self._state.optimizers if not tree.is_wrapper]
        found += [(f"optim.{tree.index}", tree.attributes.optimizer, tree.attributes) for tree in trees]
        found += [(f"wrapper.{i}", each, None) for i, each in enumerate(self._wrappers) if hasattr(each, "__dict__")]
        known = {id(owner.value): owner for owner in self._owners.values()}
        optimizer_parts = [part for t in self._state.optimizers for part in (t.state, t.optimizer.param_groups)]
        recorder = Recorder(self._is_saved, [*self._others, *optimizer_parts])
        self._owners = {}
        for name, value, tensors in found:
            owner = self._owners[name] = known.get(id(value)) or _Owner(name, value, tensors, recorder)
            owner.name = name
        owners = list(self._owners.values())
        self._groups = [_Group(owners[start : start + _GROUP_SIZE]) for start in range(0, len(owners), _GROUP_SIZE)]
        self._walks = models.walks

    # ------------------------------------------------------------ saving

    def add_to(self, aux_state: dict[str, Any], reads: DeviceReads | None, *, thorough: bool) -> None:
        """Add the changed attributes to an auxiliary state that has its item "extra".

        A `thorough` call also finds writes through `.data` to large tensors and to those on a device, and waits for it.
        """
        record: dict[str, Any] = {"version": VERSION}
        aux_state["attributes"] = record
        thorough |= self._is_checked
        found = self._find_changes(thorough=thorough)
        if not (thorough or self._saved or any(found)):  # the usual case, in every step
            return
        walker = PatchWalker(reads, self._state.copied_devices)
        small, large, digests = self._pack(walker, *found, thorough=thorough, borrows=True)
        if small:
            record["objects"] = small
        if digests and self._is_checked:  # a restart that loses one of these then differs
            record["unsaved"] = digests
        if large:
            aux_state["extra"] = with_value(aux_state["extra"], ATTRIBUTE_TENSORS, large, walker.borrowed_bytes)

    def _pack(
        self, walker: PatchWalker, small: _Trees, changes: dict[_Owner, _Changes], *, thorough: bool, borrows: bool
    ) -> tuple[_Trees, _Trees, dict[str, int]]:
        """Return the patches of the objects without and with borrowed tensors, and the digests of what is unsaved."""
        large: _Trees = {}
        unsaved = self._leave_out(changes) if changes else {}
        for owner, reasons in unsaved.items():
            for key in reasons:
                if self.has_saved(owner.name, key) and key in class_code(owner.kind).counters:  # it has grown
                    self._warn_unsaved(owner, key, reasons[key])
        shared: dict[int, tuple[int, dict[str, Any]]] = {}
        patches = {o: {key: _patch(o, key, each, shared) for key, each in changes[o].items()} for o in changes}
        for owner, by_key in patches.items():
            if by_key:
                largest = max(_nbytes([*change.kept, *change.built]) for change in changes[owner].values())
                walker.borrows = borrows and largest > MAX_BUILT_BYTES
                (large if walker.borrows else small)[owner.name] = walker.pack(by_key, owner.name)
        self._saved = {**small, **{name: list(tree) for name, tree in large.items()}}
        return small, large, self._report(unsaved) if thorough else {}

    def _find_changes(self, *, thorough: bool) -> tuple[_Trees, dict[_Owner, _Changes]]:
        """Return the patches of the objects in which only scalars have changed, and the changes of the others."""
        self._find_owners()
        self._series.begin()
        if any([group.refresh(thorough=thorough) for group in self._groups]):  # noqa: C419  each one records changes
            self._active = [owner for owner in self._owners.values() if owner.touched or owner.left_out]
        patches, changes = {}, {}
        for owner in self._active:
            if owner.touched and (scalars := owner.scalar_patches()) is None:
                changes[owner] = self._compare(owner, thorough=thorough)
            elif owner.touched and scalars:
                patches[owner.name] = scalars
        return patches, changes

    def has_saved(self, owner: str, key: str) -> bool:
        """Return True if the last call of `add_to` has included an attribute."""
        return key in self._saved.get(owner, ())

    def _compare(self, owner: _Owner, *, thorough: bool) -> _Changes:
        changes = {}
        for key in list(owner.touched):
            if owner.is_registered(key):
                continue
            change = Change(owner.get(key), owner.initial[key], self._is_saved, self._series, thorough=thorough)
            if change.patch is None and not change.problem:
                continue
            if owner.is_cache(key, change):
                owner.touched.remove(key)
                owner.left_out.add(key)
                owner.initial[key] = ABSENT
            else:
                changes[key] = change
        return changes

    def _leave_out(self, changes: Mapping[_Owner, _Changes]) -> dict[_Owner, dict[str, str]]:
        """Remove what is not saved from `changes`. Return what may nevertheless be state, with the reasons."""
        lost: dict[_Owner, dict[str, str]] = defaultdict(dict)
        unsaved: dict[_Owner, dict[str, str]] = defaultdict(dict)
        for owner, key, reason in _find_unsavable(changes):
            change = changes[owner].pop(key)
            is_output = not change.problem and (change.has_graph or owner.is_scratch(key))
            unsaved[owner][key] = "" if is_output else reason
            if not is_output:
                lost[owner][key] = reason
        for owner, reasons in lost.items():
            for key, other in _find_parallel(owner, changes[owner], list(reasons)):
                del changes[owner][key]
                reasons[key] = unsaved[owner][key] = f"it belongs to `{other}`, which is not saved"
        missing = {owner: {*owner.left_out, *lost.get(owner, ())} for owner in self._active}
        elsewhere = frozenset((owner.kind, key) for owner, keys in missing.items() for key in keys)
        for owner, changed in changes.items():
            for key in self._set_up_with(owner, changed, missing[owner], elsewhere) if changed else ():
                del changed[key]
                if key not in class_code(owner.kind).counters and not lost.get(owner):
                    owner.touched.remove(key)
                    owner.left_out.add(key)
                else:
                    unsaved[owner][key] = "it decides whether code runs whose result cannot be saved"
        return unsaved

    def _set_up_with(
        self, owner: _Owner, changed: Collection[str], own: set[str], elsewhere: frozenset[tuple[type, str]]
    ) -> set[str]:
        """Return the changed attributes that would keep a restart from creating what is missing, here or elsewhere."""
        kind = owner.kind
        question = (kind, frozenset(changed), frozenset(own), elsewhere)
        if question not in self._set_ups:
            code = class_code(kind)
            foreign = [(other, key) for other, key in elsewhere if owner.get(key) is ABSENT]
            builders = {method for other, key in foreign for method in class_code(other).writers(key)}
            found = code.set_up_with(changed, own | {key for _, key in foreign}, builders - {"forward", "step"})
            if own - code.written or any(map(owner.is_named_cache, own)):
                found.update(key for key in changed if owner.is_named_cache(key))
            if any(not callable(owner.get(key)) for key in own - code.written):  # the code in question is unknown
                found.update(key for key in changed if type(owner.get(key)) is bool)
            self._set_ups[question] = found
        return self._set_ups[question]

    def _report(self, unsaved: Mapping[_Owner, Mapping[str, str]]) -> dict[str, int]:
        """Warn about the attributes that are not saved and keep changing. Return a digest of each, by path."""
        before = self._digests
        self._digests = {(o.name, key): digest_of(o.get(key)) for o, reasons in unsaved.items() for key in reasons}
        for (name, key), digest in self._digests.items():
            owner = self._owners[name]
            if before.get((name, key), digest) != digest or _CALIBRATION.fullmatch(key):
                self._warn_unsaved(owner, key, unsaved[owner][key])
        return {f"{name}.{key}": digest for (name, key), digest in self._digests.items()}

    def _warn_unsaved(self, owner: _Owner, key: str, reason: str) -> None:
        if reason and not owner.is_reported(key) and (owner.name, key) not in self._judged:
            event = "unsaved_state" if key in class_code(owner.kind).counters else "state_not_saved"
            self._warn(event, ". ".join(_describe(owner, key, reason)))

    def find_unsaved_helpers(self, steps: int, policy: ResumePolicy) -> Iterator[Finding]:
        """Yield the objects that a new job creates in its first `steps` and then changes. Call it at each boundary."""
        if steps > EARLIEST_STOP:
            self._helpers = {}
            return
        before, self._helpers = self._helpers, {}
        for owner, changed in self._find_changes(thorough=False)[1].items():
            for key, change in changed.items():
                value, place = owner.get(key), (owner.name, key)
                if not (change.problem and is_own_helper(value)) or place in self._judged:
                    continue
                self._helpers[place] = value, digest_of(value)
                if place not in before:
                    policy.doubt("unsaved_state")
                elif before[place][0] is value and before[place][1] != self._helpers[place][1]:
                    self._judged.add(place)
                    yield Finding("unsaved_state", subject_of(key), *_describe(owner, key, change.problem))

    # ------------------------------------------------------------ loading

    @property
    def names(self) -> Collection[str]:
        """Return the names of the modules and optimizers."""
        self._find_owners()
        return self._owners.keys()

    def numbers(self) -> Iterator[Number]:
        """Yield each number that would be saved if the script changed it."""
        for name, owner in self._owners.items():
            for key, initial in owner.initial.items():
                if _is_number(owner.get(key)) and key not in owner.left_out and key not in owner.caches:
                    yield Number(name, owner.holder(key), key, initial if type(initial) in (int, float) else None)

    def is_separable(self, name: str, key: str) -> bool:
        """Return True if the other attributes of an object can be restored without this one, as without a timer."""
        owner = self._owners[name]
        value = owner.get(key)
        return owner.is_scratch(key) or type(value) is float or (isinstance(value, torch.Tensor) and not value.ndim)

    def _scalars(self) -> dict[tuple[_Owner, str], object]:
        self._find_owners()
        attributes = ((owner, key, value) for owner in self._owners.values() for key, value in owner.attributes())
        return {(owner, key): value for owner, key, value in attributes if type(value) in ATOMS}

    @contextmanager
    def configuring(self) -> Iterator[None]:
        """Take the scalars that the block assigns as initial values, because every launch runs it."""
        before = self._scalars()
        yield
        for (owner, key), value in self._scalars().items():
            if value is not before.get((owner, key), ABSENT):
                owner.initial[key] = value

    def back_up(self) -> Callable[[], None]:
        """Copy the saved attributes, and return a function that puts them back."""
        scalars = self._scalars()
        objects, _, _ = self._pack(PatchWalker(), *self._find_changes(thorough=False), thorough=False, borrows=False)

        def restore() -> None:
            self._pack(PatchWalker(), *self._find_changes(thorough=False), thorough=False, borrows=True)
            for (owner, key), value in scalars.items():  # one that has its initial value is not among `objects`
                if self.has_saved(owner.name, key) or key in owner.loaded:
                    owner.holder(key)[key] = value
            self.load(objects, None)

        return restore

    def load(self, objects: Mapping[str, Any], read_reference: Callable[[Any], object] | None) -> list[str]:
        """Restore a result of `saved_objects`. Return the objects that it does not fit, which stay as they are."""
        self._find_owners()
        walker = PatchWalker()
        walker.read_reference = read_reference
        shared: dict[int, Any] = {}
        skipped = []
        for name, tree in objects.items():
            owner, patches = self._owners.get(name), walker.unpack(tree)
            if owner is None or not all(fits(owner.get(key), patch) for key, patch in patches.items()):
                skipped.append(name)
                continue
            for key, patch in patches.items():
                if key in owner.caches:
                    continue
                owner.loaded.add(key)
                value = apply_patch(owner.get(key), patch)
                if "shared" in patch:
                    value = shared.setdefault(patch["shared"], value)
                if "buffer" in patch and owner.is_module:
                    vars(owner.value).pop(key, None)
                    owner.value._non_persistent_buffers_set.add(key)
                if value is ABSENT:
                    owner.holder(key).pop(key, None)
                else:
                    owner.holder(key)[key] = value
        return skipped


def saved_objects(aux_state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored patches of each object by attribute. Raise FormatError for an unsupported version."""
    record = aux_state.get("attributes", {"version": VERSION})
    if record.get("version") != VERSION:
        raise FormatError(
            f"unsupported attributes in the checkpoint: expected version {VERSION}, got {record.get('version')!r}.",
            hint="Resume with the baftd version that wrote the checkpoint.",
        )
    return {**record.get("objects", {}), **aux_state.get("extra", {}).get(ATTRIBUTE_TENSORS, {})}


def _find_unsavable(changes: Mapping[_Owner, _Changes]) -> list[tuple[_Owner, str, str]]:
    """Return each attribute that is not data, or is too large, with the reason."""
    found, built = [], []
    for owner, changed in changes.items():
        for key, change in changed.items():
            if change.problem:
                found.append((owner, key, change.problem))
            elif not owner.is_module and _nbytes(change.kept) > MAX_BUILT_BYTES:
                found.append((owner, key, "it is large"))
            elif change.built:
                built.append((_nbytes(change.built), owner, key, change))
    total = 0
    for nbytes, owner, key, change in sorted(built, key=lambda entry: (entry[0], entry[1].name, entry[2])):
        is_activation = change.has_graph and nbytes > _MAX_ACTIVATION_BYTES and owner.is_scratch(key)
        if owner.is_carried(key):
            nbytes = 0
        if is_activation or total + nbytes > MAX_BUILT_BYTES:
            found.append((owner, key, f"training has created more than {MAX_BUILT_BYTES >> 20} MiB of such tensors"))
        elif _has_views(change, changes[owner].values()):
            found.append((owner, key, "it shares memory with another tensor that training has created"))
        else:
            total += nbytes
    return found


def _find_parallel(owner: _Owner, changed: Collection[str], lost: Collection[str]) -> list[tuple[str, str]]:
    """Pair each changed list with a lost one of the same length, such as a metric's predictions with its targets."""
    lengths = {key: len(value) for key in (*changed, *lost) if type(value := owner.get(key)) in (list, deque)}
    by_length = {lengths[key]: key for key in lost if key in lengths}
    return [(key, by_length[lengths[key]]) for key in changed if lengths.get(key) in by_length]


def _describe(owner: _Owner, key: str, reason: str) -> tuple[str, str]:
    """Return the problem and the remedy for an attribute that is not saved."""
    return (
        f"the attribute `{key}` of {owner.kind.__name__} is not saved: {reason}",
        "If later steps depend on it, create everything that it needs in the constructor, with its final size. "
        f'Otherwise, set {DECLARATIONS} = {{"{key}": "cache"}} in the class',
    )


def _has_views(change: Change, changes: Iterable[Change]) -> bool:
    """Return True if a tensor of `change` is a view of another new tensor of the same object, or has such a view."""
    own = [array for array in change.built if isinstance(array, torch.Tensor) and array.ndim]
    if not own or change.has_graph:
        return False
    tensors = [array for other in changes for array in other.built if isinstance(array, torch.Tensor)]
    bases = {id(tensor._base) for tensor in tensors}
    return any(id(tensor) in bases or any(tensor._base is other for other in tensors) for tensor in own)


def _patch(owner: _Owner, key: str, change: Change, shared: dict[int, tuple[int, dict[str, Any]]]) -> dict[str, Any]:
    """Return the patch of an attribute. Those that were assigned the same mutable object get the same number."""
    patch, value = change.patch, owner.get(key)
    assert patch is not None
    if type(value) not in ATOMS:
        number, first = shared.setdefault(id(value), (len(shared), patch))
        if first is not patch and isinstance(value, torch.Tensor | list | dict):
            first["shared"] = patch["shared"] = number
    if owner.is_buffer(key):
        patch["buffer"] = True
    return patch


def _is_number(value: Any) -> bool:
    if type(value) is torch.Tensor:
        return not (value.ndim or value.requires_grad or value.is_meta or value.is_complex() or is_freed(value))
    return type(value) in (int, float)


def _nbytes(arrays: Sequence[Any]) -> int:
    return sum(int(unwrap_dtensor(array).nbytes) for array in arrays)
