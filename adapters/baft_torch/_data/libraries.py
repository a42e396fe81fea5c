"""Load the state of a loader in the way that its library needs. None of the libraries is imported here."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.utils.data import DataLoader

from baft_client.process._pauses import pause_while, working
from baft_torch._data.loader import has_state, inner_loader, is_instance, is_map_style

__all__ = ["Library", "is_elastic", "library_of"]


class Library:
    """The rules for torchdata's loader, and for any loader that baftd does not know."""

    allows_retries = True
    """Whether a resume may begin more than one pass."""
    is_known = False
    """Whether the loader is known to move backward, and to report equal states at equal positions."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def load(self, state: Any) -> bool:
        """Load a state for a loop of the script's own. Return False if the loader will go on to the next pass."""
        self._loader.load_state_dict(state)
        return True

    def continue_pass(self, state: Any) -> bool:
        """Make the next iterator continue the pass of `state`. Return False if it cannot, because that has ended."""
        if isinstance(state, dict) and state.get("_iterator_finished"):
            state = {**state, "_iterator_finished": False}  # otherwise a StatefulDataLoader would start the next pass
        return self.load(state)

    def restart_pass(self, first_state: Any, later_state: Any) -> None:
        """Make the next iterator repeat a pass, given the states before its first fetch and after any other."""
        self.continue_pass(first_state)

    def can_restart_pass(self, state: Any) -> bool:
        """Return False if `restart_pass` is known not to work for the pass of `state`."""
        return True

    def end_pass(self, state: Any, *, exhausted: bool) -> None:
        """Make the next iterator begin the pass that followed `state` in the saved run."""
        if not isinstance(self._loader, DataLoader):
            self.load(state)
            return
        with pause_while(working):  # a stream without a state of its own is read up to the position
            self.continue_pass(state)
            iterator = iter(self._loader)
        # Samplers and datasets may apply a loaded state at their first fetch, which must not be the next pass's.
        # Workers have read ahead from the sampler, as far as they had when the saved run left the pass.
        if exhausted or (is_map_style(self._loader) and not self._loader.num_workers):
            next(iterator, None)

    def after_first_fetch(self) -> None:
        """Keep a state that has now taken effect from applying to the next pass too."""

    def regroups(self, state: Any) -> bool:
        """Return True if loading `state` divides the remaining samples into other batches than the saved run had."""
        return False

    def is_approximate(self, state: Any) -> bool:
        """Return True if `state` is known to lose the exact position, even though its next batch may be right."""
        return False

    def pending_state(self) -> Any:
        """Return the state that the script has loaded itself, or None."""
        return getattr(self._loader, "next_iter_state", None)


class _Mosaic(Library):
    """Any loader over a `StreamingDataset` of mosaicml-streaming.

    The dataset counts its passes in shared memory, and ignores a state from an earlier one. A pass begins with a
    barrier among the workers of all ranks on the node, so a rank that retried on its own would hang.
    """

    allows_retries = False
    is_known = True

    def load(self, state: Any) -> bool:
        if _is_mosaic_state(state):  # the script may have looked at a batch, which counts as a pass
            inner_loader(self._loader).dataset.next_epoch = max(state["epoch"], 0)
        return super().load(state)

    def restart_pass(self, first_state: Any, later_state: Any) -> None:
        was_loaded = first_state["epoch"] == later_state["epoch"]  # otherwise it describes the previous pass
        self.load({**later_state, "sample_in_epoch": first_state["sample_in_epoch"] if was_loaded else 0})

    def can_restart_pass(self, state: Any) -> bool:
        return _is_mosaic_state(state)

    def end_pass(self, state: Any, *, exhausted: bool) -> None:
        if not _is_mosaic_state(state):
            super().end_pass(state, exhausted=exhausted)
        elif state["sample_in_epoch"]:
            self.load({**state, "epoch": state["epoch"] + 1, "sample_in_epoch": 0})
        else:
            self.load(state)

    def pending_state(self) -> Any:
        is_loaded = hasattr(inner_loader(self._loader).dataset, "_resume_shm")
        return self._loader.state_dict() if is_loaded and has_state(self._loader) else super().pending_state()


class _Litdata(Library):
    """litdata's `StreamingDataLoader`, whose `load_state_dict()` expects a loader that has never been used."""

    is_known = True

    def load(self, state: Any) -> bool:
        loader, epoch = self._loader, state["current_epoch"]
        loader.restore = False
        loader._iterator = None  # persistent workers would not see the state
        loader._worker_idx = None
        # A dataset that holds a state ignores set_epoch(), and then saves the wrong epoch for the next resume.
        loader.dataset.reset_state_dict()
        loader.dataset.set_epoch(epoch)
        if "current_epoch" in state["dataset"]:
            state = {**state, "dataset": {**state["dataset"], "current_epoch": epoch}}
        if is_elastic(state):
            self._load_elastic(state)
        else:
            loader.load_state_dict(state)
        return bool(loader.restore)

    def _load_elastic(self, state: Any) -> None:
        """Load a state so that later ones record at which sample the ranks or workers have changed."""
        loader, saved = self._loader, state["dataset"]  # the dataset keeps this dict, and saves it again
        changed_at = saved["sample_in_epoch"] - saved["num_samples_yielded"] * saved["world_size"]
        if self.regroups(state):
            saved["resume_mode"] = "elastic"  # otherwise only the workers would know
            saved["drop_last"] = loader.dataset.drop_last  # its default depends on the world size
            loader.load_state_dict(state)
            return
        saved.pop("resume_mode", None)  # the loader would forget the batches since the change
        loader.load_state_dict(state)
        if changed_at:
            saved["resume_mode"] = "elastic"
            loader.dataset._elastic_drop_first = changed_at
            loader.restore = True

    def restart_pass(self, first_state: Any, later_state: Any) -> None:
        self.end_pass(first_state, exhausted=True)

    def end_pass(self, state: Any, *, exhausted: bool) -> None:
        self.load(state)
        self._loader.restore = False
        # Persistent workers copy the dataset before the loader begins its pass.
        self._loader.dataset.reset_state_dict()
        self._loader.dataset.set_epoch(state["current_epoch"] + 1)

    def after_first_fetch(self) -> None:
        self._loader.restore = False  # the loader does this only if it is read to its end, as Lightning never does

    def regroups(self, state: Any) -> bool:
        if not is_elastic(state):
            return False
        loader, saved = self._loader, state["dataset"]
        layout = (loader.dataset.distributed_env.world_size, loader.num_workers or 1, loader.batch_size)
        return layout != (saved["world_size"], saved["num_workers"], saved["batch_size"])

    def is_approximate(self, state: Any) -> bool:
        # A mixture adds up what its workers have taken from each dataset, and a load divides those sums evenly.
        is_mixture = is_instance(self._loader.dataset, "litdata", "CombinedStreamingDataset")
        return is_mixture and self._loader.num_workers > 1 and "num_lanes" not in state["dataset"]

    def pending_state(self) -> Any:
        if not self._loader.restore:
            return None
        state = self._loader.state_dict()
        return {**state, "latest_worker_idx": state["latest_worker_idx"] - 1}  # each load adds one


def library_of(loader: Any) -> Library:
    """Return the rules for a loader that has `state_dict()` and `load_state_dict()`."""
    saves_as_litdata = str(getattr(getattr(loader, "state_dict", None), "__module__", "")).startswith("litdata.")
    if saves_as_litdata and is_instance(loader, "litdata", "StreamingDataLoader"):
        return _Litdata(loader)
    dataset = getattr(inner_loader(loader), "dataset", None)
    return _Mosaic(loader) if is_instance(dataset, "streaming", "StreamingDataset") else Library(loader)


def is_elastic(state: object) -> bool:
    """Return True for a state that counts the samples of all ranks, and so suits any world size and batch size."""
    if not isinstance(state, Mapping):
        return False
    is_litdata_state = "latest_worker_idx" in state and "sample_in_epoch" in state.get("dataset", ())
    return is_litdata_state or _is_mosaic_state(state)


def _is_mosaic_state(state: object) -> bool:
    return isinstance(state, Mapping) and {"epoch", "sample_in_epoch", "num_canonical_nodes"} <= state.keys()
