"""Apply the edits that were made to a script's rates and schedules since its previous launch.

Every checkpoint records the values that the script had configured before training. Comparing those, instead of the
current values, separates an edit from a learning rate that a schedule has advanced. A restart after a failure leaves
the record as it is, so an edit that it has not applied is still one at the next launch.

A script that loads a checkpoint of its own shows that file's values instead of those in its code. They are compared
with what it showed when it last loaded the same file. With a new file, only a value that no checkpoint of this job can
have had is an edit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, IterableDataset, Subset, TensorDataset

from baft_client.adapter.auto_attach.signature import digest_contents
from baft_client.adapter.configuration import NO_FILE, UNKNOWN_FILE, Change, Configuration, format_changes, same
from baft_client.adapter.script_rates import read_script_rates
from baft_client.policy import ResumePolicy
from baft_client.restore._own_checkpoint import OwnCheckpoint
from baft_client.session import Session
from baft_torch._data.length import length_of
from baft_torch._restore.rates import recomputing_rates
from baft_torch._restore.settings import Setting, assign, find_settings, parameter_groups, plain
from baft_torch._state.rng import chosen_seed
from baftd.errors import UsageError

__all__ = ["Hyperparameters"]

_IMPLEMENTATION = ("fused", "foreach", "capturable", "differentiable")
"""Options that must match where the optimizer's state is placed. Like numbers in `extra`, they need `keep`."""
_NEEDED_STATE = {
    "amsgrad": ("exp_avg_sq", "max_exp_avg_sq"),
    "centered": ("square_avg", "grad_avg"),
    "momentum": ("square_avg", "momentum_buffer"),
}
"""For options of Adam and RMSprop: state that identifies the optimizer, and state that it creates only at first."""
_MAX_LISTED = 8
_MAX_DATASET_PARTS = 64


class Hyperparameters:
    """The settings of one rank. Create it before loading a checkpoint."""

    def __init__(
        self, optimizers: Sequence[Any], schedulers: Mapping[str, Any], extra: Mapping[str, Any], keep: Iterable[str]
    ) -> None:
        """Record the script's values. Raises UsageError if `keep` has an unknown name."""
        self._optimizers = optimizers
        self._schedulers = schedulers
        self._extra = extra
        self._settings = find_settings(optimizers, schedulers, extra)
        self._configured = {path: each.value for path, each in self._settings.items()}
        self._originals = {path: each.holder[each.key] for path, each in self._settings.items()}
        self._copies = {path: copy(value) for path, value in self._originals.items() if isinstance(value, list | dict)}
        """A load may refill the originals."""
        self._progress = _find_progress(optimizers, schedulers.values())
        self._keep = list(keep) if isinstance(keep, Iterable) and not isinstance(keep, str) else [keep]
        known = sorted({name for each in self._settings.values() for name in each.names})
        if unknown := [name for name in self._keep if name not in known]:
            raise UsageError(
                f"resume(keep=) has unknown hyperparameters: {unknown}.", hint=f"Choose from: {', '.join(known)}."
            )
        self._saved = Configuration()
        self._current = Configuration(dict(self._configured))
        self._encoded: bytes | None = None
        self._world = 1
        self._seed = chosen_seed()
        groups = [group for _, _, group in parameter_groups(optimizers)]
        self._script_rates = read_script_rates([*optimizers, *groups, *schedulers.values()])
        self._is_restart = False
        self._can_be_other_experiment = False
        self._edits: list[Change] = []
        self._applied: list[Change] = []
        self._bare_rates: list[tuple[dict[str, Any], Any]] = []
        """The groups without a recorded base rate, each with the rate that it was configured with."""
        self._resumed_rates: list[tuple[Setting, Any]] = []
        """The rates without a recorded base, each with the value that a launch has resumed with."""
        self._data: dict[str, str] = {}
        self._rng_at_resume: object = None
        self._compares_contents = False

    @property
    def record(self) -> bytes:
        """The configuration in effect. It is part of every snapshot, so it is encoded only when it changes."""
        for group, base in self._bare_rates:
            if isinstance(group["lr"], torch.Tensor) or group["lr"] != base:  # reading a tensor may wait for a device
                self._current.moves_rates = True
                self._bare_rates = []
                self._encoded = None
                break
        if self._encoded is None:
            self._encoded = self._current.encode()
        return self._encoded

    def current_options(self) -> dict[str, object]:
        """Return the options of all parameter groups as they are now, by path."""
        return {path: plain(each.holder[each.key]) for path, each in find_settings(self._optimizers, {}, {}).items()}

    def leave_to(self, scheduler: Any, options: Collection[str]) -> None:
        """Leave a scheduler and the options that it sets to a framework that has its own rules for edits."""
        self._settings = {
            path: each
            for path, each in self._settings.items()
            if each.scheduler is not scheduler and not (each.kind == "option" and each.key in options)
        }

    def resumed(self, record: bytes | None, session: Session) -> list[tuple[str, str]]:
        """Call `reconcile` for a session that has resumed."""
        self._world, self._rng_at_resume = session.world, _rng_position()
        stage = session._state.launch.stage
        return self.reconcile(record, session._own_checkpoint, is_restart=session._is_restart, stage=stage)

    def reconcile(
        self, record: bytes | None, own: OwnCheckpoint, *, is_restart: bool, stage: int = 0
    ) -> list[tuple[str, str]]:
        """Apply the edits and `keep` to the loaded state. Return (event, message) pairs.

        Args:
            record: The checkpoint's `record`, or None if it has none that applies to this layout.
            own: The script's own checkpoint.
            is_restart: See `ResumePlan.is_restart`.
            stage: See `Launch.stage`.
        """
        saved = self._saved = Configuration.decode(record)
        self._is_restart = is_restart
        self._can_be_other_experiment = not is_restart and stage >= saved.stage  # a later stage may have saved it
        self._find_loaded_settings()
        file = self._identify_file(own.step)
        values = dict(self._configured)
        seen = {}
        postponed: list[Change] = []
        overridden: list[Change] = []
        for path, setting in self._settings.items():
            change = Change(path, saved.values.get(path, setting.value), self._configured[path])
            if same(change.old, change.new):
                continue
            is_edit = self._is_edit(setting, change, file, is_abandoned=own.choice == "rolled_back")
            is_kept = not setting.names.isdisjoint(self._keep)
            is_loaded = self._is_loaded(setting)
            if is_edit:
                self._edits.append(change)
            if (is_edit or is_kept) and is_loaded and self._has_arrived(setting, change, file, is_edit=is_edit):
                continue
            if is_kept or (is_edit and (not is_restart or setting.kind == "code")):
                self._applied.append(change)
            elif is_edit:
                postponed.append(change)
                values[path] = change.old
                if path in saved.seen.get(file, ()):
                    seen[path] = saved.seen[file][path]
                if not is_loaded:
                    self._put_back(setting, change.old)
            elif is_loaded and (path in saved.values or not self._may_advance(setting)):
                values[path], seen[path] = change.old, change.new
                if self._deserves_warning(setting, change, file):
                    overridden.append(change)
        self.reapply()
        self._begin_record(values, file, seen, stage)
        return self._describe(postponed, overridden)

    def reapply(self) -> None:
        """Apply the edits to the state that has been loaded. Call it again after a framework has loaded over them."""
        if not self._applied:
            return
        self._find_loaded_settings()
        changes = [(self._settings[each.path], each) for each in self._applied if each.path in self._settings]
        bases = {
            id(setting.holder): (setting.value if "initial_lr" in setting.holder else change.old, change.new)
            for setting, change in changes
            if setting.is_rate
        }
        affected = {id(setting.holder) for setting, _ in changes if setting.is_rate or setting.argument == "lr"}
        affected |= {key for setting, _ in changes if setting.scheduler for key in _group_ids(setting.scheduler)}
        schedulers = [each for each in self._schedulers.values() if affected & _group_ids(each)]
        groups = {id(group): group for _, _, group in parameter_groups(self._optimizers) if id(group) in affected}
        groups |= {id(group): group for each in schedulers for group in each.optimizer.param_groups}
        replaced = {id(setting.scheduler) for setting, _ in changes if setting.is_class}
        with recomputing_rates(list(groups.values()), bases, schedulers, replaced):
            for setting, change in changes:
                self._set(setting, change.new)
        _add_needed_state(self._optimizers, {setting.key for setting, _ in changes if setting.kind == "option"})

    def end_first_step(self) -> None:
        """Record the rates that the script has set since it was launched from a checkpoint."""
        for setting, resumed in self._resumed_rates:
            if not same(setting.value, resumed):
                self._current.assigned[setting.path] = setting.value
                self._encoded = None

    # ------------------------------------------------------------ a job that has no step left

    def note_loader(self, loader: Any, name: str | None = None) -> None:
        """Record the data that the script trains on. `name` is that of `ckpt.iterate()`."""
        name = str(name or "")
        known = self._data.get(name)
        if known == "":
            return
        if not self._data:  # data that is generated without a seed, or from a restored one, differs at every launch
            self._compares_contents = self._rng_at_resume is not None and self._rng_at_resume == _rng_position()
        dataset = getattr(loader, "dataset", None)
        description = _describe_data(dataset, self._world, with_contents=self._compares_contents)
        self._data[name] = self._saved.next_data(name, description, known, is_restart=self._is_restart)
        if self._data[name] != known:
            self._current.data[name], self._encoded = self._data[name], None

    def judge_idle_launch(self, policy: ResumePolicy) -> None:
        """Stop a launch that has trained nothing, if it would pass off another experiment's result as its own."""
        findings = self._saved.find_other_experiment(self._edits, self._data, self._current)
        if findings and self._can_be_other_experiment:
            self._can_be_other_experiment = False
            policy.judge(findings[0])

    # ------------------------------------------------------------ deciding

    def _find_loaded_settings(self) -> None:
        """Follow the settings to their present holders, which a load may have replaced."""
        found = find_settings(self._optimizers, self._schedulers, self._extra)
        self._settings = {
            path: each if each.kind == "code" else found[path]
            for path, each in self._settings.items()
            if path in found or each.kind == "code"
        }

    def _identify_file(self, own_step: int) -> str:
        """Return the key of `Configuration.seen` for the checkpoint that the script has loaded into its settings."""
        if self._progress or (self._progress == 0 and self._schedulers):
            return str(self._progress or NO_FILE)
        if own_step:
            return str(own_step)
        return UNKNOWN_FILE if self._progress is None else NO_FILE

    def _is_edit(self, setting: Setting, change: Change, file: str, *, is_abandoned: bool) -> bool:
        return not _needs_keep(setting) and self._saved.is_edit(
            change,
            file,
            is_argument=bool(setting.argument),
            is_constant=same(setting.value, change.old) or not self._is_loaded(setting),
            may_move=_is_bare_rate(setting) and self._saved.moves_rates,
            is_abandoned=is_abandoned,
        )

    def _has_arrived(self, setting: Setting, change: Change, file: str, *, is_edit: bool) -> bool:
        """Return True if the job already has the new value, so that there is nothing to apply."""
        if is_edit and file == NO_FILE and _is_bare_rate(setting):
            # A decay may have reached the new base by chance. But a rate that was set after resume() has only moved.
            return change.path in self._saved.assigned and same(self._saved.assigned[change.path], change.new)
        return same(setting.value, change.new)

    def _is_loaded(self, setting: Setting) -> bool:
        """Return False for what a scheduler's `state_dict()` omits, so that it still has the script's value."""
        if setting.kind in ("option", "extra"):
            return True
        is_untouched = setting.holder[setting.key] is self._originals[setting.path]
        return not (is_untouched and same(setting.value, self._configured[setting.path]))

    def _may_advance(self, setting: Setting) -> bool:
        """Return True if training itself may have changed a loaded value that has no record."""
        if setting.is_rate:
            return bool(self._schedulers) and _is_bare_rate(setting)
        return not setting.argument or (setting.key in ("momentum", "betas") and "max_momentum" in setting.holder)

    def _deserves_warning(self, setting: Setting, change: Change, file: str) -> bool:
        """Return True if a difference that is no edit may have been meant as one."""
        if same(setting.value, change.new):
            return False
        if _needs_keep(setting):
            return True
        was_reported = same(self._saved.seen.get(file, {}).get(change.path, change.old), change.new)
        may_be_progress = not setting.argument or (file != NO_FILE and not same(setting.value, change.old))
        return not (was_reported or may_be_progress)

    # ------------------------------------------------------------ applying and recording

    def _set(self, setting: Setting, value: Any) -> None:
        original = self._originals[setting.path]
        if setting.is_rate:
            if "initial_lr" in setting.holder:
                assign(setting.holder, "initial_lr", value)
        elif isinstance(original, torch.Tensor):
            assign(setting.holder, setting.key, value)
        elif setting.path in self._copies:
            setting.holder[setting.key] = copy(self._copies[setting.path])
        else:
            assign(setting.holder, setting.key, original)

    def _put_back(self, setting: Setting, old: Any) -> None:
        """Undo an edit that the load has not replaced, unless the record has only a summary of the old value."""
        original = self._originals[setting.path]
        if type(original) in (list, tuple) and isinstance(old, list):
            setting.holder[setting.key] = type(original)(old)
        elif original is None or isinstance(original, int | float | str):
            setting.holder[setting.key] = old

    def _begin_record(self, values: dict[str, Any], file: str, seen: dict[str, Any], stage: int) -> None:
        saved = self._saved
        self._current = saved.followed_by(values, self._applied, file, seen, stage, self._script_rates)
        self._current.seed = saved.next_seed(self._world, self._seed, file, is_restart=self._is_restart)
        self._encoded = None
        rates = list(filter(_is_bare_rate, self._settings.values()))
        if saved.values and not self._is_restart:
            self._resumed_rates = [(setting, setting.value) for setting in rates]
        self._bare_rates = [] if saved.moves_rates else [(each.holder, values[each.path]) for each in rates]

    def _describe(self, postponed: Sequence[Change], overridden: Sequence[Change]) -> list[tuple[str, str]]:
        events = []
        if self._applied:
            groups = [group for _, _, group in parameter_groups(self._optimizers) if "lr" in group]
            rates = ", ".join(str(plain(group["lr"])) for group in groups[:_MAX_LISTED])
            message = f"using the script's values for {format_changes(self._applied)}"
            events.append(
                ("hyperparameters_kept", f"{message}. The learning rate is now {rates}" if rates else message)
            )
        if postponed:
            message = (
                f"this restart follows a failure, so the checkpoint overrides {format_changes(postponed)}. "
                "The script's values apply after `baftd restart` or at the next launch"
            )
            events.append(("hyperparameters_overridden", message))
        if overridden:
            settings = [self._settings[each.path] for each in overridden]
            names = tuple(sorted({*(each.argument or each.key for each in settings), *self._keep}))
            message = (
                f"the checkpoint overrides {format_changes(overridden)}. "
                f"To use the script's values, pass keep={names!r} to resume(), enable() or BaftCallback"
            )
            events.append(("hyperparameters_overridden", message))
        return events


def _needs_keep(setting: Setting) -> bool:
    return setting.kind == "extra" or (setting.kind == "option" and setting.key in _IMPLEMENTATION)


def _is_bare_rate(setting: Setting) -> bool:
    """Return True for a learning rate whose group does not record its base."""
    return setting.is_rate and "initial_lr" not in setting.holder


def _group_ids(scheduler: Any) -> set[int]:
    return set(map(id, scheduler.optimizer.param_groups))


def _find_progress(optimizers: Sequence[Any], schedulers: Iterable[Any]) -> int | None:
    """Return the highest step count in the objects, or None if an optimizer has state and nothing counts steps."""
    states = [next(iter(getattr(each, "state", {}).values()), None) for each in optimizers]
    counts = [state.get("step") for state in states if isinstance(state, dict)]
    counts += [vars(each).get("last_epoch", vars(each).get("last_batch_iteration")) for each in schedulers]
    numbers = [int(count) for count in map(plain, counts) if isinstance(count, int | float)]
    has_state = any(isinstance(state, dict) and state for state in states)
    return None if has_state and not numbers else max([0, *numbers])


def _add_needed_state(optimizers: Sequence[Any], options: Collection[str]) -> None:
    """Create the state that options need which an edit has turned on."""
    for _, optimizer, group in parameter_groups(optimizers):
        for option in _NEEDED_STATE.keys() & options:
            present, needed = _NEEDED_STATE[option]
            for state in (optimizer.state.get(param, {}) for param in group["params"]):
                if group.get(option) and present in state and needed not in state:
                    state[needed] = torch.zeros_like(state[present])


# ---------------------------------------------------------------- describing the data


def _rng_position() -> object:
    """Return a value that changes with a draw from the global generator of PyTorch or NumPy, or None without a seed."""
    if chosen_seed() is None:
        return None
    numpy_state: Any = np.random.get_state()
    return torch.get_rng_state().numpy().tobytes(), numpy_state[1].tobytes(), numpy_state[2]


def _describe_data(dataset: Any, world: int, *, with_contents: bool) -> str:
    """Return the world size, the number of samples and a digest of some, or "" for a stream or a dataset with state.

    A finished job can tell from this that it was launched with other data, so it must not change unless the data does.
    It therefore reads no sample through the dataset's own code, and leaves out whatever may be an order, a cache or a
    counter.
    """
    is_indexed = hasattr(type(dataset), "__getitem__") and not isinstance(dataset, IterableDataset)
    if not is_indexed or hasattr(type(dataset), "state_dict") or (length := length_of(dataset)) is None:
        return ""
    return f"{world} {length} {digest_contents(list(_contents(dataset))) if with_contents else ''}"


def _contents(dataset: Any) -> Iterator[object]:
    if isinstance(dataset, TensorDataset):
        yield from dataset.tensors
    elif isinstance(dataset, Subset):
        yield from _contents(dataset.dataset)
    elif isinstance(dataset, ConcatDataset):
        for part in dataset.datasets[:_MAX_DATASET_PARTS]:
            yield from _contents(part)
    elif type(dataset) is range or isinstance(dataset, torch.Tensor | np.ndarray):
        yield dataset
    elif type(dataset).__module__ == "datasets.arrow_dataset":
        yield dataset.data
    elif not hasattr(dataset, "baft_state"):
        length = length_of(dataset)
        for name, value in getattr(dataset, "__dict__", {}).items():
            is_table = isinstance(value, torch.Tensor | np.ndarray) and value.ndim > 1 and len(value) == length
            if is_table and not name.startswith("_") and "cache" not in name:
                yield value
