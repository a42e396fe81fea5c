"""Look up the full tensors of a PyTorch job's checkpoint by the names that they have in a `state_dict()`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

from baftd.checkpoint.health.equality import is_optimizer_state
from baftd.checkpoint.planning.tensor_index import element_size
from baftd.checkpoint.serialization.shard import digest
from baftd.checkpoint.serialization.state_tree import encode
from baftd.convert.consolidate import ConsolidatedTensor, Consolidator, as_local_tensor
from baftd.convert.extra_values import value_tensors
from baftd.convert.shard_files import ExportContext
from baftd.errors import FormatError, LayoutError, UsageError
from baftd.formats.dcp_state import StoredStateDict, find_model_key, flat_key, is_stored_state_dict
from baftd.formats.tensor_subclasses import decode_subclasses, inner_names
from baftd.text.display import join_limited
from baftd.text.parsing import parse_json

__all__ = ["AUX_KIND", "EXTRA_PREFIX", "MODEL_PREFIX", "TorchState"]

MODEL_PREFIX = "model."
"""Prefix of the names under which `baft_torch` saves parameters and buffers."""
EXTRA_PREFIX = "extra."
"""Prefix of the tensors of the modules in `attach(extra=)`."""
AUX_KIND = "baft.kind"
"""Key that marks a wrapped value in the auxiliary state of `baft_torch`."""

_ENGINE_ATTRIBUTES = ("module.", "_forward_module.")
"""Attributes in which training engines, such as DeepSpeed's and Fabric's, hold the user's model."""
_NEVER_EXPORTED = ("rng", "loader", "loader_workers", "other_loaders")


def _read_aux_states(export: ExportContext) -> list[Any]:
    distinct: dict[bytes, Any] = {}
    states = []
    for shard in export.shards:
        state = shard.aux_state()
        if isinstance(state, dict):
            needed = (item for item in state.items() if item[0] not in _NEVER_EXPORTED)
            state = {key: distinct.setdefault(digest(encode(value)), value) for key, value in needed}
        states.append(state)
    return states


class TorchState:
    """The tensors and auxiliary state that all ranks of a job saved, through `attach()` or through DCP."""

    def __init__(self, export: ExportContext, option: str, model_key: str | None = None) -> None:
        """Index the shards of `export`.

        Args:
            export: The export in progress.
            option: The command-line option that needs a PyTorch checkpoint, for error messages.
            model_key: For a job that saved through DCP, the dotted path of the model. None detects it.

        Raises:
            UsageError: The shards were not saved by `baft_torch`.
        """
        self._export, self._consolidator = export, export.consolidator
        self._option = option
        self._model_key = model_key
        self.aux_states: list[Any] = _read_aux_states(export)
        """The auxiliary state of each rank, without its RNGs and data position. Ranks share equal values."""
        self.state_dict: StoredStateDict | None = None
        """The saved state dict, if the job saved through DCP."""
        if all(map(is_stored_state_dict, self.aux_states)):
            self.state_dict = StoredStateDict.from_aux_states(self.aux_states)
        elif not all(isinstance(aux, dict) and "optimizers" in aux for aux in self.aux_states):
            raise UsageError(
                f"{option} needs a checkpoint of a PyTorch job.",
                hint="Export all tensors with --format safetensors, or use --format mindspore for a MindSpore job.",
            )
        elif model_key is not None and option != "--format dcp":
            raise UsageError("--model-key does not apply: the job did not save a DCP state dict.")
        self._stored: dict[str, list[str]] = defaultdict(list)
        """The names that each name or alias is stored under. Ranks can differ in what they tie."""
        for shard in export.shards:
            for entry in shard.image.registered:
                for name in (entry.name, *entry.aliases):
                    if entry.name not in self._stored[name]:
                        self._stored[name].append(entry.name)
        self._stages = {f"stage{stage}" for aux in self.aux_states for stage in aux.get("stages", ())}
        self._blockers = {name: why for aux in self.aux_states for name, why in aux.get("not_transferable", {}).items()}
        self._wrapped = {
            each: f"{name} ({description['class'][1]})"
            for aux in self.aux_states
            for name, description in decode_subclasses(aux).items()
            for each in (name, *inner_names(name, description))
        }
        """The wrapper subclass for its own name and for those of its inner tensors."""
        self._broadcast = {name for aux in self.aux_states for name in aux.get("broadcast_buffers", ())}
        self._own_replicas = {name for aux in self.aux_states for name in aux.get("own_replicas", "").splitlines()}
        # The DeepSpeed integration accepts only data parallelism.
        world = len(self.aux_states)
        self._data_parallel = all(aux.get("data_parallel") == world or "deepspeed" in aux for aux in self.aux_states)
        self._differing: set[str] = set()
        self._engine_prefix = ""
        self._engine_prefix = _engine_prefix([self.key_of(name) for name in self.names(MODEL_PREFIX)])

    def names(self, prefix: str) -> list[str]:
        """Return the saved names and aliases that start with `prefix`, in registration order."""
        return [name for name in self._stored if name.startswith(prefix)]

    def weights(self) -> dict[str, str]:
        """Return the `state_dict()` key of each parameter and buffer, by saved name. Raise `UsageError` if none."""
        if self.state_dict is None:
            found = {name: self.key_of(name) for name in self.names(MODEL_PREFIX)}
        else:
            paths = self.state_dict.tensors
            key = find_model_key(paths.values()) if self._model_key is None else self._model_key
            found = {name: str(path[-1]) for name, path in paths.items() if flat_key(path[:-1]) == key}
            found = {name: key.replace("_orig_mod.", "") for name, key in found.items()}
            prefix = _engine_prefix(list(found.values()))
            found = {name: key.removeprefix(prefix) for name, key in found.items()}
        if not found:
            where = "" if self._model_key is None else f" under {self._model_key!r}"
            raise UsageError(f"the checkpoint has no model weights{where}.", hint="`baftd show --tensors` lists them.")
        return found

    def extra_weights(self) -> dict[str, str]:
        """Like `weights`, for the modules and other values of `attach(extra=)`. A key begins with the value's name."""
        return {name: name.removeprefix(EXTRA_PREFIX) for name in (*self.names(EXTRA_PREFIX), *self.values)}

    @cached_property
    def values(self) -> dict[str, list[ConsolidatedTensor]]:
        """The tensors inside the objects and dicts of `attach(extra=)`. See `value_tensors`."""
        return value_tensors(self._export)

    def stored_names(self, names: Iterable[str]) -> set[str]:
        """Return the names that the given names or aliases are stored under."""
        return {stored for name in names for stored in self._stored.get(name, ())}

    def key_of(self, name: str) -> str:
        """Return the `state_dict()` key for a saved model name: without "model.", the pipeline stage and the engine."""
        key = name.removeprefix(MODEL_PREFIX)
        stage, _, rest = key.partition(".")
        return (rest if stage in self._stages else key).removeprefix(self._engine_prefix)

    def full_tensors(self, wanted: Iterable[tuple[str, str]]) -> list[ConsolidatedTensor]:
        """Assemble full tensors, given as (exported name, saved name). An exported name may be repeated.

        Raises:
            LayoutError: A tensor cannot be assembled, or different tensors would get the same name.
            UsageError: A tensor is a wrapper subclass.
        """
        wanted = list(wanted)
        if wrapped := list(dict.fromkeys(self._wrapped[name] for _, name in wanted if name in self._wrapped)):
            raise UsageError(
                f"{self._option} needs plain tensors, but only their library can decode these tensor subclasses: "
                f"{join_limited(wrapped, 3)}.",
                hint="Resume the job and save them from Python, or export their inner tensors with --format "
                "safetensors. If only optimizer state is listed, pass --weights-only.",
            )
        found: dict[str, ConsolidatedTensor] = {}
        problems: dict[str, str] = {}
        for key, name in dict.fromkeys(wanted):
            if name.startswith(EXTRA_PREFIX) and name in self.values:
                found[key], *others = self.values[name]
                if others:
                    problems[name] = "it differs between ranks"
                continue
            if name not in self._stored:
                problems[name] = "it is not in the checkpoint"
            for stored in self._stored.get(name, ()):
                tensor = self._assemble(stored)
                if isinstance(tensor, str):
                    problems[name] = tensor
                elif key in found and self._content(found[key]) != self._content(tensor):
                    problems[name] = f"it differs from {found[key].name}, but both would be exported as {key}"
                else:
                    found.setdefault(key, tensor)
        if problems:
            first = next(iter(problems))
            listed = join_limited([f"{name}: {why}" for name, why in problems.items()], 3, "; ")
            hint = "Describe the sharding with attach(parallel=, layout=, names=), resume and save one step."
            if all(map(is_optimizer_state, problems)):
                hint = "Pass --weights-only to export only the model."
            raise LayoutError(
                f"{self._option} needs full tensors, but {len(problems)} cannot be reconstructed: {listed}.",
                hint=f"{hint} --format safetensors exports rank-local tensors as they are.",
                tensor=first,
            )
        return [replace(tensor, name=key) for key, tensor in found.items()]

    @property
    def has_custom_entries(self) -> bool:
        """True if the model's `state_dict()` has entries that are saved as auxiliary state, and so are not exported."""
        return any(parts.get("entries") and name.startswith("model") for name, parts in self._custom_states())

    def quantization_keys(self, names: Iterable[str]) -> list[str]:
        """Return the custom entries of the modules that have a packed weight among the given saved names.

        Such a weight has one-byte elements, or is a single column of a wider storage type.
        """
        saved = self._consolidator.saved
        modules = {
            self.key_of(name).rpartition(".")[0] + "."
            for name in names
            for _, placement in saved.get(name, [])[:1]
            if name.endswith(".weight") and (element_size([placement.entry]) == 1 or placement.entry.shape[1:] == (1,))
        }
        keys = (key for _, parts in self._custom_states() for key in parts.get("entries", ()))
        prefixes = tuple(modules)
        return [key for key in keys if isinstance(key, str) and key.startswith(prefixes)]

    def refuse_rounding_quantized(self, names: Iterable[str]) -> None:
        """Raise `UsageError` if one of the given saved names is quantized. Its floats may be packed codes or scales."""
        names = list(names)
        if found := [self._wrapped[name] for name in names if name in self._wrapped] or self.quantization_keys(names):
            raise UsageError(
                f"--dtype cannot round quantized weights or tensor subclasses, such as {found[0]}.",
                hint="Omit --dtype, or export only a PEFT adapter with --format huggingface.",
            )

    def notes(self, *, adapters_only: bool = False) -> list[str]:
        """Return remarks for the user about the tensors that were assembled."""
        notes = []
        if self._differing:
            names = join_limited(sorted(self._differing), 3)
            notes.append(f"These tensors differ between replicas, so the first rank's were exported: {names}.")
        if self.has_custom_entries and not adapters_only:
            notes.append("Entries that an overridden state_dict() or a hook adds to the model are not exported.")
        return notes

    def _custom_states(self) -> Iterable[tuple[str, Mapping[str, Any]]]:
        return (item for aux in self.aux_states for item in aux.get("custom", {}).items())

    def _assemble(self, name: str) -> ConsolidatedTensor | str:
        """Return the full tensor that is stored under `name`, or the reason why there is none."""
        if name in self._own_replicas and (replicas := self._with_recorded_ranges(name)) is not None:
            tensor = replicas.global_tensor(name)
            if isinstance(tensor, str) and name.startswith((MODEL_PREFIX, EXTRA_PREFIX)):  # as with local SGD
                self._differing.add(name)
                return replicas.first_replica(name)
            return tensor
        if name in self._blockers:
            return f"it was saved as a rank-local shard, because {self._blockers[name]}"
        saved = self._consolidator.saved.get(name, [])
        tensor = self._consolidator.global_tensor(name)
        entries = [placement.entry for _, placement in saved]
        if any(entry.nbytes for entry in entries) and not element_size(entries):
            return f"the element size of dtype {entries[0].dtype} is not a whole number of bytes"
        if not isinstance(tensor, str) or not saved:
            return tensor
        # Running statistics differ between replicas. DistributedDataParallel and DCP also keep the first rank's.
        rank_local = all(entry.ranges is None for entry in entries)
        if self.state_dict is not None:
            is_replica = not is_optimizer_state(name) and all(entry.shape == entry.global_shape for entry in entries)
        else:
            is_replica = (
                rank_local
                and name.startswith((MODEL_PREFIX, EXTRA_PREFIX))
                and (name in self._broadcast or self._data_parallel)
            )
        if is_replica and {(entry.kind, entry.shape) for entry in entries} == {("volatile", entries[0].shape)}:
            self._differing.add(name)
            return as_local_tensor(name, *saved[0])
        return "it was saved as rank-local, and differs between ranks" if rank_local else tensor

    @cached_property
    def _parts(self) -> list[Any]:
        """The global shape and the boxes of each rank's rank-local shards, by name."""
        return [parse_json(aux.get("parts", "{}"), "the saved ranges", FormatError) for aux in self.aux_states]

    def _with_recorded_ranges(self, name: str) -> Consolidator | None:
        """Return a consolidator that knows each rank's place in a tensor that is declared "own", if that is one box."""
        if name not in self._blockers:
            return self._consolidator
        parts = {}
        for rank, placement in self._consolidator.saved[name]:
            shape, boxes = self._parts[rank].get(name, ((), ()))
            if len(boxes) != 1 or tuple(stop - start for start, stop in boxes[0]) != placement.entry.shape:
                return None
            parts[rank] = tuple(shape), tuple((start, stop) for start, stop in boxes[0])
        return self._consolidator.with_ranges(name, parts)

    def _content(self, tensor: ConsolidatedTensor) -> object:
        """Return a value that is equal for tensors with the same sharding and bytes."""
        digests = {
            (placement.entry.ranges, placement.entry.strides, self._consolidator.digests_of(rank, placement))
            for rank, placement in self._consolidator.saved[tensor.name]
        }
        return tensor.dtype, tensor.shape, digests


def _engine_prefix(keys: Sequence[str]) -> str:
    """Return the chain of engine attributes that all keys start with."""
    prefix = ""
    while keys:
        step = next((each for each in _ENGINE_ATTRIBUTES if all(key.startswith(prefix + each) for key in keys)), "")
        if not step:
            break
        prefix += step
    return prefix
