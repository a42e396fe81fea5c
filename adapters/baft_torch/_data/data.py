"""The data position of a job: from `attach(dataloader=)`, `ckpt.batches()` and `ckpt.iterate()`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader

from baft_client._counts import to_count
from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.epoch_loop import is_epoch_name
from baft_torch._data.attached import LoaderState
from baft_torch._data.batches import BatchCursor
from baft_torch._data.job import DataJob
from baft_torch._data.loader import USE_BATCHES, unwrap_fabric, watch_loader
from baft_torch._data.other_loaders import OtherLoaders
from baft_torch._data.train_pipeline import PipelineRunner
from baft_torch._state.aux_state import walk_values
from baft_torch._util.resume_step import ResumeStep
from baftd.errors import UsageError

if TYPE_CHECKING:
    from baft_torch._observe.waits import WaitTracker

__all__ = ["RUN_SPECIFIC", "DataState", "parse_position", "saved_positions"]

RUN_SPECIFIC = (
    "batch_probes.*", "loader.probes.*", "extra.*.loaders*.probes.*", "extra.trainer*.data.probes*",
    "batch_seek*", "extra.*.loaders*.seek*", "extra.trainer*.data.seek*", "loader_workers*", "other_loaders*",
    "named_loaders.*.batch_probes.*", "named_loaders.*.batch_seek*",
)  # fmt: skip
"""Auxiliary state that differs after an exact resume, because it depends on the fetches that this process has seen."""
_BESIDE_POSITION = ("batch_probes", "batch_seek")
_NAMED = "named_loaders"
"""The item of the auxiliary state that has a `BatchCursor.state()` for each name of `ckpt.iterate()`."""


def parse_position(position: object) -> tuple[int, int] | None:
    """Validate the `initial_position` argument of `resume()`."""
    argument = "resume(initial_position=)"
    if position is None:
        return None
    if not isinstance(position, tuple | list) or len(position) != 2:
        raise UsageError(f"invalid {argument}: expected (epoch, batches trained in it), got {position!r}.")
    return to_count(position[0], argument), to_count(position[1], argument)


def saved_positions(aux_state: Mapping[str, Any]) -> dict[str | None, Mapping[str, Any]]:
    """Return the results of `BatchCursor.state()` in a checkpoint, by the name that `ckpt.iterate()` was given."""
    unnamed = {None: aux_state} if "batches" in aux_state else {}
    return {**unnamed, **aux_state.get(_NAMED, {})}


class DataState:
    """Saves and restores the data position. `batches()` takes over an attached loader that is passed to it."""

    def __init__(self, loader: Any, warn: Callable[[str, str], None]) -> None:
        """Wrap the attached loader, if any. Raises UsageError if its position cannot be saved."""
        self._loader = loader
        self._warn = warn
        self._needs_batches = isinstance(loader, DataLoader) and not hasattr(loader, "state_dict")
        self.attached = None if loader is None or self._needs_batches else LoaderState(loader, warn)
        self.job = DataJob()
        self.cursor = BatchCursor(warn, self.job)
        self._named: dict[str, BatchCursor] = {}
        """A saved position stays here until the script asks for it, which may be in a later phase of training."""
        self.nearest_extra: Mapping[str, Any] = {}
        """From resharding until the first step, one saved rank's `extra`, where integrations keep their position."""
        self._runner = PipelineRunner(self.cursor, warn)
        self._others = OtherLoaders()
        self._started_early = False
        self._checked = False
        self._loaded: Mapping[str, Any] = {}
        self._resumed_step = 0
        self._unwatch: dict[object, Callable[[], None]] = {}
        """By the cursor of the loader, or None for the attached one."""

    def watch(self, waits: WaitTracker, loader: Any = None, cursor: BatchCursor | None = None) -> None:
        """Copy snapshots while training waits for the `loader` of `cursor`, by default the attached one."""
        attached = loader is None or loader is self._loader
        key = None if attached else cursor or self.cursor
        if key in self._unwatch:
            self._unwatch[key]()
        self._unwatch[key] = watch_loader(self._loader if attached else loader, waits)

    @property
    def cursors(self) -> list[BatchCursor]:
        """The unnamed cursor and the named ones."""
        return [self.cursor, *self._named.values()]

    @property
    def is_fetching(self) -> bool:
        """Whether a loader whose position is saved is being read through baftd right now."""
        return self.cursor.is_fetching or any(cursor.is_fetching for cursor in self._named.values())

    @property
    def has_fetched(self) -> bool:
        """Whether such a loader, or the attached one, has yielded a batch since the last step."""
        if self.attached is not None and self.attached.has_fetched:
            return True
        return any(cursor.has_fetched for cursor in (self.cursor, *self._named.values()))

    def close(self) -> None:
        """Remove all hooks from the loaders."""
        for cursor in (self.cursor, *self._named.values()):
            cursor.close()
        if self.attached is not None:
            self.attached.close()
        self._others.close()
        self.job.ranks.close()
        while self._unwatch:
            self._unwatch.popitem()[1]()
        self.attached = self._loader = None  # do not keep the loader's workers alive

    def batches(self, loader: Any, epochs: int, waits: WaitTracker, pipeline: Any = None) -> Iterator[Any]:
        """Validate the arguments of `ckpt.batches()` and return its iterator."""
        loader, self.cursor.move_batch = unwrap_fabric(loader)
        self.cursor.validate(loader, epochs)
        self._adopt(loader, waits)
        if pipeline is not None:
            return self._runner.run(pipeline, self.cursor.iterate(loader, epochs), epochs)
        self._runner = PipelineRunner(self.cursor, self._warn)  # forgets the queue of an abandoned pipeline
        return self.cursor.iterate(loader, epochs)

    def iterate(self, loader: Any, name: str | None, waits: WaitTracker) -> Iterator[Any]:
        """Implement `ckpt.iterate()`. Without a name, the position is the one that `batches()` would use."""
        if name is not None and not isinstance(name, str):
            raise UsageError(f"invalid ckpt.iterate(name=): expected a string, got {name!r}.")
        cursor = self.cursor if name is None else self._named_cursor(name)
        loader, move_batch = unwrap_fabric(loader)
        cursor.validate_loader(loader, "ckpt.iterate()")
        others = [other.loader for other in (self.cursor, *self._named.values()) if other is not cursor]
        if any(loader is other for other in others) or (name is not None and loader is self._loader):
            raise UsageError(
                f"ckpt.iterate(name={name!r}) got a loader whose position is already saved in another way.",
                hint="Use one iterator for it, or create a second loader.",
            )
        cursor.move_batch = move_batch
        if name is None:
            self._adopt(loader, waits)
        else:
            if self._resumed_step and not cursor.has_position:
                lack = f"the checkpoint has no position for the loader {name!r}"
                self._warn("state_not_loaded", f"{lack}, so it begins at its first batch. It is saved from now on")
            self.watch(waits, loader, cursor)
        return cursor.iterate_endlessly(loader)

    def _named_cursor(self, name: str) -> BatchCursor:
        if name not in self._named:
            self._named[name] = BatchCursor(self._warn, self.job)
            self._named[name].extra_generators = self.cursor.extra_generators
            self._named[name].parts = self.cursor.parts
        return self._named[name]

    def _adopt(self, loader: Any, waits: WaitTracker) -> None:
        """Give `cursor` its loader, which may be the attached one, and a position if the checkpoint has none."""
        saved = None
        if loader is self._loader:
            if self.attached is not None:
                self.attached.close()
                saved = self._loaded.get("loader", {}).get("position")
            self.attached, self._needs_batches = None, False
        if self._resumed_step and not self.cursor.has_position:
            self.cursor.estimate(loader, self._resumed_step, saved, self._loaded.get("rng", {}))
        self.watch(waits, loader)

    def step(self) -> None:
        """Record a step boundary. The first one reports loaders that would not resume."""
        if not self._checked:
            self._check()
            self.nearest_extra = {}
            self._checked, self._resumed_step, self._loaded, self._runner.loaded = True, 0, {}, {}
        self.cursor.step()
        for cursor in self._named.values():
            cursor.step()
        self._runner.step()
        self._others.step()
        if self.attached is not None:
            self.attached.step()

    def _check(self) -> None:
        if self._needs_batches:
            raise UsageError(
                "dataloader is a DataLoader without state_dict and load_state_dict, and the loop iterates over it "
                "directly, so its position cannot be saved.",
                hint=f"{USE_BATCHES}.",
            )
        if self.cursor.has_position and self.cursor.loader is None:
            problem = "the checkpoint has a data position from ckpt.batches(), which this run has not used"
            self._warn("dataloader_not_resumable", f"{problem}. {USE_BATCHES} instead")
        if self.attached is not None:
            flaws = self.attached.flaws(started_early=self._started_early)
            self.job.launch.policy.report(flaws, self._warn, event="dataloader_not_resumable")

    def check_extra(self, extra: Mapping[str, object]) -> None:
        """Report a training loader in `extra`: nothing undoes the seed that its iterator draws after a resume."""
        if self.attached is not None or self.cursor.has_position:
            return
        for name, value in extra.items():
            is_iterated = isinstance(value, DataLoader) and getattr(value, "_iterator", None) is not None
            if is_iterated and getattr(value, "generator", None) is None:
                self._warn(
                    "random_numbers",
                    f"extra.{name} is a DataLoader, whose iterator draws a seed again after a restart, so later random "
                    f"numbers on the CPU differ. Pass it as attach(dataloader=) instead{NEW_JOB_NAME}",
                )

    def state(self) -> dict[str, Any]:
        """Return the entries for the auxiliary state."""
        found: dict[str, Any] = {}
        if self.attached is not None:
            found["loader"] = self.attached.state()
            if workers := self.attached.workers():
                found["loader_workers"] = workers
        if others := self._others.state():
            found["other_loaders"] = others
        if self.cursor.has_position:
            found.update(self._runner.state())
        if self._named:
            found[_NAMED] = {name: cursor.state() for name, cursor in self._named.items() if cursor.has_position}
        return found

    def matches(self, aux_state: Mapping[str, Any]) -> bool:
        """Return True if the checkpoint and this run agree on whether a loader is attached."""
        return self.attached is not None if "loader" in aux_state else self.attached is None or "batches" in aux_state

    def load_other_loaders(self, aux_state: Mapping[str, Any]) -> None:
        """Prepare for validation loaders, whose workers an object in `extra` may start as it loads."""
        self._others.start(aux_state.get("other_loaders", ()))

    def load(self, aux_state: Mapping[str, Any], restore_rng: Callable[[], None]) -> None:
        """Load the entries of `state()`, and call `restore_rng` at the point where the loader needs it."""
        self.load_other_loaders(aux_state)
        self._loaded = self._runner.loaded = aux_state
        self.job.expect(saved_positions(aux_state).values())
        if self.attached is not None and "loader" in aux_state:
            self.attached.load(aux_state["loader"], restore_rng, aux_state.get("loader_workers"))
        else:
            restore_rng()
        if "batches" in aux_state:
            self.cursor.load(aux_state["batches"], aux_state["rng"], *map(aux_state.get, _BESIDE_POSITION))
            self.cursor.entered_epoch = _entered_epoch(aux_state)
            self.cursor.restore_prepared_generators()
        for name, saved in aux_state.get(_NAMED, {}).items():
            self._named_cursor(name).load(saved["batches"], {}, *map(saved.get, _BESIDE_POSITION))

    def load_resharded_batches(self, aux_state: Mapping[str, Any], *, keep_state: bool, layout_change: str) -> None:
        """Load another rank's positions in `batches()` and `iterate()`, without the global RNG state.

        Args:
            aux_state: That rank's auxiliary state.
            keep_state: Whether the loaders' own states are valid in the new layout.
            layout_change: Why the ranks now get other batches, or "" if they do not.
        """
        self.job.expect(saved_positions(aux_state).values())
        for name, entries in saved_positions(aux_state).items():
            cursor = self.cursor if name is None else self._named_cursor(name)
            saved = entries["batches"]
            generators = (saved.get("rng") or {}).get("generators", {})
            rng = {"generators": {k: v for k, v in generators.items() if k not in cursor.extra_generators}}
            cursor.load({**saved, "rng": rng}, {}, *map(entries.get, _BESIDE_POSITION))
            cursor.entered_epoch = _entered_epoch(entries)
            if not keep_state:
                cursor.discard_loader_state(layout_change)
        self.cursor.restore_prepared_generators()

    def resumed(self, step: int, position: tuple[int, int] | None = None) -> int:
        """Finish `resume()` and return its result, which is a `ResumeStep` at an epoch's last batch.

        `position` is the epoch and batch that the script has stated for `step`. A saved position takes precedence.
        """
        if position is not None and not self.cursor.has_position:
            self.cursor.start_at(*position)
        self._resumed_step = step
        if step:
            self.job.ranks.on_resume()
        self._others.start(())
        attached = self.attached
        self._started_early = attached is not None and attached.started
        if attached is None or "loader" not in self._loaded or not attached.at_last_batch(step):
            return step
        result = ResumeStep(step)
        finished = {step // n - 1 for n in attached.steps_per_epoch() if n}
        # A script that saved the number of the finished epoch re-enters it, whatever else it does with the step.
        counters = [
            path
            for path, value in walk_values(self._loaded.get("extra", {}))
            if type(value) is int and value in finished and is_epoch_name(path)
        ]

        def skip_empty_pass() -> bool:
            skip = not counters and result.advanced_epoch(attached.steps_per_epoch())
            if not skip and attached.leftover():
                return False
            if skip:
                effect = (
                    "the data loader starts the next epoch, because the script divides the step by the epoch's length. "
                    "This inference is deprecated. Code after the previous epoch's loop is not run again"
                )
            else:
                effect = "the first pass over the data loader may be empty. A loop that counts it as new loses an epoch"
                if counters:
                    effect += f". Because of its name, baftd takes extra{counters[0]} for that epoch's number"
            self._warn(
                "resumed_at_epoch_end",
                f"the checkpoint is at an epoch's last batch, so {effect}. ckpt.batches(loader, epochs) avoids this",
            )
            return skip

        attached.skip_empty_pass = skip_empty_pass
        return result


def _entered_epoch(aux_state: Mapping[str, Any]) -> int | None:
    """Return `BatchCursor.entered_epoch`. It is void if the position was rewound into the previous epoch."""
    return None if aux_state["batches"].get("index") else aux_state.get("entered_epoch")
