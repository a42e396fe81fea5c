"""Expose the training state to a session as byte sources, built once and refreshed at each step boundary.

Stable tensors (parameters and optimizer state) are read by pointer until the staging barrier. Volatile tensors
(buffers, and tensors that must first be made contiguous) are copied at the step boundary. Each boundary only asks a few
watches, which compare in bulk, whether anything has changed. If so, the structure is scanned again, and its unchanged
tensors keep their entries.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from operator import attrgetter, is_
from typing import Any

import numpy as np
import torch
from torch.nn.parameter import is_lazy

from baft_client.adapter._last_step import SAMPLED_WEIGHTS
from baft_client.adapter._requires_grad import RequiresGrad
from baft_client.adapter.watch import SlotWatch
from baft_client.source import Source, SourceTable
from baft_torch._device.device_reads import DeviceReads
from baft_torch._device.resizes import lock_storage
from baft_torch._device.tensors import (
    FreedStorage,
    check_storage,
    collapse_expanded,
    is_dtensor,
    is_wrapper_subclass,
    local_tensor,
    plain_tensors,
)
from baft_torch._layout.layout import ShardSpec, base_name
from baft_torch._state.aux_state import to_tree
from baft_torch._state.items import TensorItem, items_of
from baft_torch._state.models import EXTRA_PREFIX, ModelTree
from baft_torch._state.optimizers import OptimizerTree
from baft_torch._state.subclasses import FlatTensor, check_rebuildable, flatten_if_wrapper, inner_spec
from baft_torch._state.watch import PLAIN_READS, Identities, TensorWatch, make_flag_reader
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import UsageError
from baftd.formats.tensor_subclasses import AUX_FORMAT, Description, encode_subclasses
from baftd.system.collector import collector_paused

__all__ = ["LARGE_BUFFER", "TensorItem", "TrainingState"]

FINGERPRINT_TENSORS = 32
"""Number of tensors whose version counters are sampled at every step boundary. It is small because this also runs on
steps without a snapshot.
"""
LARGE_BUFFER = 16 << 20
"""Buffer size in bytes above which the user is warned that copying it stalls training."""
_UNKNOWN = b"\xff" * 8
"""An address that no tensor has."""


class TrainingState:
    """All tensors and auxiliary values of the attached models and optimizers."""

    def __init__(
        self,
        models: ModelTree,
        optimizers: Sequence[Any],
        stable: Sequence[str] = (),
        *,
        redundant: Sequence[torch.Tensor] = (),
    ) -> None:
        """Scan the models and optimizers.

        Args:
            models: The attached modules.
            optimizers: The optimizers that own state.
            stable: `fnmatch` patterns for buffers that only updates modify.
            redundant: Optimizer parameters that repeat the models' weights. Only their optimizer state is saved.

        Raises:
            UsageError: A pattern matches no buffer.
            UnsupportedTensor: A tensor cannot be saved.
        """
        self.models = models
        self._patterns = tuple(stable)
        self._redundant = {id(param) for param in redundant}
        self._known: dict[str, TensorItem] = {}
        self._had_elements: set[str] = set()
        self._names: dict[int, str] = {}
        self._index_param_names()
        self.optimizers = [OptimizerTree(i, optimizer, self._name_of) for i, optimizer in enumerate(optimizers)]
        self.items: list[TensorItem] = []
        self._aliases: list[tuple[torch.Tensor, torch.Tensor]] = []
        self.registrations = 0
        """Number of times the set of tensor names, types or shapes has changed."""
        self._incomplete = False
        self.requires_grad = RequiresGrad(make_flag_reader)
        self.rebuild()
        models.layout.check_used([item.entry.name for item in self.items])
        buffers = [buffer.name for buffer in models.buffers()]
        for pattern in self._patterns:
            if not any(fnmatchcase(name, pattern) for name in buffers):
                raise UsageError(
                    f"stable={pattern!r} matches no buffer.",
                    hint=f"The buffers are: {', '.join(buffers[:20]) or 'none'}. Parameters are always stable.",
                )

    # ------------------------------------------------------------ names

    def _index_param_names(self) -> None:
        self._names = {}
        for named in self.models.parameters():
            self._names.setdefault(id(named.tensor), named.name)

    def _name_of(self, param: torch.Tensor, group: int, index: int) -> str:
        name = self._names.get(id(param))
        # A parameter that no attached module owns is named by its position in the optimizer.
        return f"group{group}.{index}" if name is None else name.removeprefix("model.")

    # ------------------------------------------------------------ registration

    def set_extra_modules(self, modules: Mapping[str, torch.nn.Module]) -> None:
        """Replace the modules that are saved in addition to the model. The next `track_changes()` registers them."""
        if modules != self.models.extra_modules:
            self.models.set_extra_modules(modules)
            self._incomplete = True

    def rebuild_if_stale(self) -> None:
        """Register every tensor again, unless the result would certainly be the same."""
        items = self.items
        self.track_changes()
        if self.items is not items:
            return
        has_moved = self._reading[0] != self._registered_pointers
        if has_moved or self.subclasses or self.models.layout.reads_script_state:
            self.rebuild()

    @collector_paused()
    def rebuild(self) -> None:
        """Register every tensor of the models and optimizers."""
        self._check_placeholders()
        self._items_by_memory: dict[tuple[Any, ...], TensorItem] = {}
        self._aliases = []
        self._prefixed_stages = self.models.prefixed_stages
        self._shard_specs: dict[int, ShardSpec] = {}
        self.subclasses: dict[str, FlatTensor] = {}
        """The tensors that are saved as their inner tensors, by name."""
        self.descriptions: dict[str, Description] = {}
        known, self._known = self._known, {}
        stable: list[TensorItem] = []
        volatile: list[TensorItem] = []

        def add(items: Iterable[TensorItem]) -> None:
            for item in items:
                (stable if item.entry.kind == "stable" else volatile).append(item)

        layout = self.models.layout
        for named in self.models.parameters():
            shared = self._shard_specs.get(id(named.tensor)) if named.name.startswith(EXTRA_PREFIX) else None
            spec = shared or named.spec or layout.shard_spec(named.name, named.tensor, named.origin)
            self._shard_specs.setdefault(id(named.tensor), spec)
            add(self._register(known, named.name, named.tensor, spec, "stable"))
        for tree in self.optimizers:
            for name, param in tree.params:
                if id(param) not in self._shard_specs:
                    spec = layout.unattached_shard_spec(f"{tree.prefix}{name}", param)
                    self._shard_specs[id(param)] = spec
                    if id(param) not in self._redundant:
                        add(self._register(known, f"{tree.prefix}{name}", param, spec, "stable"))
            for each in tree.tensors:
                spec = layout.state_shard_spec(
                    each.name, each.tensor, self._shard_specs[id(each.param)], each.param.shape
                )
                if not each.is_per_param:
                    spec = spec.as_rank_local(
                        problem="it is an attribute of the optimizer that has no single parameter"
                    )
                add(self._register(known, each.name, each.tensor, spec, "stable", each.param))
        for named in self.models.buffers():
            kind = "stable" if self._is_stable_buffer(named.name) else "volatile"
            spec = layout.shard_spec(named.name, named.tensor, named.origin)
            add(self._register(known, named.name, named.tensor, spec, kind))
        if [item.entry for item in self.items] != [item.entry for item in stable + volatile]:
            self.registrations += 1
        self.items = stable + volatile
        self._index(len(stable))
        self.requires_grad.track(self.named_parameters())

    def named_parameters(self) -> dict[str, torch.Tensor]:
        """Return each parameter of the modules and optimizers under its first name."""
        named = [(each.name, each.tensor) for each in self.models.parameters()]
        named += [(f"{tree.prefix}{name}", param) for tree in self.optimizers for name, param in tree.params]
        return dict({id(param): (name, param) for name, param in reversed(named) if param.is_leaf}.values())

    def _check_placeholders(self) -> None:
        """Raise FreedStorage if an offloader has left an empty tensor in place of a weight or of optimizer state."""
        states = [each for tree in self.optimizers for each in tree.tensors if each.tensor.dim()]
        tensors = {named.name: named.tensor for named in self.models.parameters() if not is_lazy(named.tensor)}
        tensors.update((each.name, each.tensor) for each in states if not is_lazy(each.tensor))
        # Other state, such as a history, may really be empty. Before its first registration, only all of it counts.
        history = {each.name for each in states if each.tensor.shape != each.param.shape}
        has_state = any(each.tensor.numel() for each in states)
        expected = self._had_elements | {each.name for each in states if not has_state and each.param.numel()}
        for name, tensor in tensors.items():
            if name in expected and not tensor.numel():
                raise FreedStorage(name, "an empty tensor has replaced its data")
        self._had_elements = {name for name, tensor in tensors.items() if tensor.numel()} - history

    def _is_stable_buffer(self, name: str) -> bool:
        return any(fnmatchcase(name, pattern) for pattern in self._patterns)

    def _register(
        self,
        known: dict[str, TensorItem],
        name: str,
        live: torch.Tensor,
        spec: ShardSpec,
        kind: str,
        param: torch.Tensor | None = None,
    ) -> Sequence[TensorItem]:
        """Return the items of a tensor, or those of its inner tensors. `param` is given for optimizer state."""
        if not is_wrapper_subclass(live):
            return self._register_plain(known, name, live, spec, kind)
        flat = self.subclasses[name] = FlatTensor(name, live)
        if param is not None:
            check_rebuildable(flat, flatten_if_wrapper(param))
        self.descriptions[name] = flat.describe() | ({"shard": spec.serialized_chunks} if spec.is_sharded else {})
        items: list[TensorItem] = []
        for inner_name, holder, key in flat.leaves():
            inner = holder.attributes[key]
            shard = inner_spec(inner_name, inner, flat, spec, is_state=param is not None)
            items += self._register_plain(known, inner_name, inner, shard, kind)
        for item in items:
            item.outer = flat
        return items

    def _register_plain(
        self, known: dict[str, TensorItem], name: str, live: torch.Tensor, spec: ShardSpec, kind: str
    ) -> Sequence[TensorItem]:
        """Return a tensor's items, or none if it is tied to a registered tensor and is recorded as its alias."""
        base = base_name(name, self._prefixed_stages)
        items = items_of(name, base, live, spec, kind)
        head = items[0]
        if head.extent.nbytes and len(items) == 1:
            memory = (head.local.device, head.local.data_ptr(), head.extent)
            tied = self._items_by_memory.get(memory)
            if tied is not None:
                if name not in (tied.entry.name, *tied.entry.aliases):
                    tied.source.entry = replace(tied.entry, aliases=(*tied.entry.aliases, name))
                    tied.source.entry = self._same_entry(known, tied)
                self._aliases.append((head.local, tied.local))
                return ()
            self._items_by_memory[memory] = head
        for item in items:
            self._known[item.stored_name] = item
            item.source.entry = self._same_entry(known, item)
            self._update_address(item)
        return items

    @staticmethod
    def _same_entry(known: dict[str, TensorItem], item: TensorItem) -> TensorEntry:
        """Reuse the previous scan's entry if it is equal, since the session detects changes by entry identity."""
        old = known.get(item.stored_name)
        return old.entry if old is not None and old.entry == item.entry else item.entry

    @staticmethod
    def _update_address(item: TensorItem) -> None:
        source, tensor = item.source, item.copy_source
        source.device = not tensor.is_cpu
        source.address = item.address() if source.entry.nbytes else 0
        source.keep = storage = tensor.untyped_storage()
        if source.entry.kind == "stable":
            lock_storage(storage)

    def _index(self, stable: int) -> None:
        """Set up the watches and everything else that step boundaries reuse."""
        locals_ = [item.local for item in self.items]
        self._stable_count = stable
        self._index_sources()
        self._tensors = TensorWatch(locals_)
        self._reading = self._tensors.read(len(locals_))
        self._pointers, self._geometry = bytearray(self._reading[0]), self._reading[3]
        self._registered_pointers = self._reading[0]
        counters = [i for i in range(stable, len(locals_)) if not locals_[i].is_floating_point()]
        self._fingerprint_indices = [
            *range(0, len(locals_), -(-len(locals_) // FINGERPRINT_TENSORS) or 1),
            *counters[:FINGERPRINT_TENSORS],
        ]
        self._sampled = TensorWatch([locals_[i] for i in self._fingerprint_indices])
        trained = [item.local for item in self.items[:stable] if item.live.requires_grad]
        trained = [each for each in trained if each.is_floating_point()]
        self.sampled_weights = trained[:: -(-len(trained) // SAMPLED_WEIGHTS) or 1]
        self._dtensors = [item.live for item in self.items if is_dtensor(item.live)]
        self._dtensor_locals = [item.local for item in self.items if is_dtensor(item.live)]
        self.accelerator = next((t.device for t in locals_ if not t.is_cpu), None)
        """The device of the first tensor outside host memory, if any."""
        self.copied_devices = {item.local.device for item in self.items if item.source.device and item.entry.nbytes}
        """The devices from which snapshots copy asynchronously."""
        self._freezable = self._find_freezable(self.items[:stable])
        self._staged = [item for item in self.items if item.staging is not None and item is item.siblings[0]]
        self._alias_pointers = [(a.data_ptr, b.data_ptr) for a, b in self._aliases]
        self._buffers = list(self.models.buffers())
        self._buffer_slots = SlotWatch(self.models.buffer_slots())
        indices = {id(item): i for i, item in enumerate(self.items)}
        self._item_indices = {item.entry.name: indices[id(item)] for item in self.items}
        self._layout_metadata = self._build_layout_metadata()

    def _index_sources(self) -> None:
        self._sources = SourceTable([item.source for item in self.items])
        self._storages = {id(source.keep) for source in self._sources[: self._stable_count]}
        self._volatile_storages = {id(source.keep) for source in self._sources[self._stable_count :]}

    def saves(self, storage: torch.UntypedStorage) -> bool:
        """Return True if `storage` is that of a registered tensor."""
        return id(storage) in self._storages or id(storage) in self._volatile_storages

    def reads(self, storage: torch.UntypedStorage) -> bool:
        """Return True if snapshots read `storage` after the step boundary."""
        return id(storage) in self._storages

    def forget_addresses(self) -> None:
        """Make `refresh()` check every tensor. After a storage is freed, an equal address proves nothing."""
        self._pointers = bytearray(_UNKNOWN * len(self.items))

    def _find_freezable(self, stable: Sequence[TensorItem]) -> list[tuple[Source, torch.Tensor]]:
        """Return the device tensors that are frozen unless they require gradients: weights without optimizer state."""
        on_device = [item for item in stable if item.source.device and not item.live.is_inference()]
        if not on_device:
            return []
        # Fused kernels write tables that do not require gradients, and increment no version counter.
        weights = {id(named.tensor) for named in self.models.parameters() if named.spec is None}
        weights -= {id(each.param) for tree in self.optimizers for each in tree.tensors}
        owners = [(item.source, item.live if item.outer is None else item.outer.tensor) for item in on_device]
        return [(source, tensor) for source, tensor in owners if id(tensor) in weights]

    # ------------------------------------------------------------ at every step boundary

    def refresh(self) -> SourceTable:
        """Return the current sources, stable ones first.

        The result is the same object until an entry or an address changes. Volatile and staged contents are valid only
        until training continues. Raises UnsupportedTensor if a new tensor cannot be saved, or FreedStorage.
        """
        self.track_changes()
        pointers, numels, versions, _ = self._reading
        if pointers != self._pointers:
            known = np.frombuffer(self._pointers, np.int64)
            indices = np.flatnonzero(np.frombuffer(pointers, np.int64) != known)
            known[indices] = -1  # in case an update below raises
            moved = [self.items[i] for i in indices.tolist()]
            if any(item.was_converted() for item in moved):
                self._incomplete = True
                return self.refresh()
            for item in moved:
                check_storage(item.local, item.entry.name)
                self._update_address(item)
            self._index_sources()
            self._pointers = bytearray(pointers)
        end = 8 * self._stable_count
        self._sources.identities = Identities((pointers[:end], numels[:end], versions[:end]))
        if self._freezable:
            with PLAIN_READS():
                for source, live in self._freezable:
                    # Writing a DTensor increments its own version, but not that of its local tensor.
                    source.frozen, source.revision = not live.requires_grad, live._version
        if self._staged:
            with torch.inference_mode():  # allows the copy in whichever mode the staging tensor was created
                for item in self._staged:
                    assert item.staging is not None
                    item.staging.copy_(collapse_expanded(local_tensor(item.live, item.entry.name), item.entry.name))
        return self._sources

    def fingerprint(self) -> Identities:
        """Return the identities of a sample of tensors and of integer buffers, such as batch counters.

        The result changes when weights are averaged, loaded or replaced, and after a forward pass in training mode. It
        does not reflect writes through `.data`, or optimizer updates, which the hooks report.
        """
        return Identities(self._sampled.read(len(self._fingerprint_indices))[:3])

    def stable_fingerprint(self) -> list[tuple[int, ...]]:
        """Return the part of `fingerprint()` that a forward pass does not change."""
        marks = zip(self._fingerprint_indices, self.fingerprint(), strict=True)
        return [mark for index, mark in marks if index < self._stable_count]

    def volatile_buffers(self) -> dict[str, torch.Tensor]:
        """Return writable views of the buffers that a forward pass may change, by name."""
        return {
            name: collapse_expanded(local_tensor(tensor, name), name)
            for each in self.models.buffers()
            if not self._is_stable_buffer(each.name)
            for name, tensor in plain_tensors(each.tensor, each.name)
        }

    def identities(self) -> Identities:
        """Return (pointer, element count, version counter) of each stable tensor in order, for the mutation check."""
        return Identities(self._tensors.read(self._stable_count)[:3])

    def track_changes(self) -> None:
        """Rescan whatever has changed since the last step boundary."""
        models_changed = self._incomplete or self.models.changed()
        # If anything below raises, the trees look current although the items are not: start over next time.
        self._incomplete = True
        if models_changed:
            self.models.walk()
            self._index_param_names()
        if models_changed or any(tree.changed() for tree in self.optimizers) or not self._same_tensors():
            for tree in self.optimizers:
                tree.walk()
            self.rebuild()
        self._incomplete = False

    def _same_tensors(self) -> bool:
        """Return True if every tensor is the same object with the same shape, and tied tensors are still tied.

        A buffer that was replaced by one with the same metadata counts as unchanged, and its item is updated.
        """
        if not self._track_replaced_buffers() or any(map(FlatTensor.changed, self.subclasses.values())):
            return False
        self._reading = self._tensors.read(len(self.items))
        with PLAIN_READS():
            return (
                self._reading[3] == self._geometry
                and all(map(is_, map(attrgetter("_local_tensor"), self._dtensors), self._dtensor_locals))
                and all(a() == b() for a, b in self._alias_pointers)
            )

    def _track_replaced_buffers(self) -> bool:
        """Update the items of buffers that the forward pass replaced. Return False if a full rescan is needed."""
        if not self._buffer_slots.changed():
            return True
        buffers = list(self.models.buffers())
        if len(buffers) != len(self._buffers):
            return False
        for i, (old, new) in enumerate(zip(self._buffers, buffers, strict=True)):
            if old.tensor is new.tensor:
                continue
            index = self._item_indices.get(new.name, -1)
            if old.name != new.name or index < self._stable_count or type(new.tensor) is not torch.Tensor:
                return False
            item = self.items[index]
            is_simple = not item.entry.aliases and item.staging is None and item.chunk is None
            if not is_simple or not _same_metadata(item.local, new.tensor):
                return False
            item.live = item.local = self._tensors.tensors[index] = new.tensor
            self._pointers[8 * index : 8 * index + 8] = _UNKNOWN  # makes refresh() read the new address
            self._buffers[i] = new
        self._sampled.tensors = [self._tensors.tensors[i] for i in self._fingerprint_indices]
        self._buffer_slots = SlotWatch(self.models.buffer_slots())
        return True

    # ------------------------------------------------------------ auxiliary state and warnings

    def aux_state(self, reads: DeviceReads | None = None) -> dict[str, Any]:
        """Return the optimizers' options and scalars and the modules' extra states as plain data."""
        found: dict[str, Any] = {"optimizers": [tree.aux_state(reads) for tree in self.optimizers]}
        extra = self.models.extra_states()
        if extra:
            found["modules"] = to_tree(extra, "model", reads)
        found.update(self._layout_metadata)
        if any(tree.attributes.found.tensors or tree.attributes.found.values for tree in self.optimizers):
            found["format"] = AUX_FORMAT  # older releases would load these into the optimizer's `state`
        found.update(self.models.pretrained_state(self.registrations))
        return found

    def _build_layout_metadata(self) -> dict[str, Any]:
        """Return the metadata that loading and resharding need in addition to the tensor entries."""
        metadata: dict[str, Any] = encode_subclasses(self.descriptions)
        if self.models.extra_modules:
            metadata["extra_modules"] = list(self.models.extra_modules)
        if self.models.prefixed_stages:
            metadata["stages"] = list(self.models.prefixed_stages)
        if self.data_parallel is not None:
            metadata["data_parallel"] = self.data_parallel
        if self.models.broadcast_buffers:
            metadata["broadcast_buffers"] = list(self.models.broadcast_buffers)
        if own := [item.entry.name for item in self.items if item.spec.is_own_replica]:
            metadata["own_replicas"] = "\n".join(own)
        blockers = {item.entry.name: item.spec.reshard_blocker for item in self.items if item.spec.reshard_blocker}
        if blockers:
            metadata["not_transferable"] = blockers
        parts = {
            item.entry.name: item.spec.serialized_chunks
            for item in self.items
            if item.spec.reshard_blocker and not item.spec.problem
        }
        if parts:
            metadata["parts"] = json.dumps(parts)  # one string is cheaper to encode at every step boundary
        return metadata

    def rank_local_warnings(self) -> list[tuple[str, str, int]]:
        """Return (first name, reason, count) for tensors that look sharded but are saved as rank-local."""
        found: dict[str, list[str]] = {}
        for item in self.items:
            if item.spec.remark and item is item.siblings[0]:
                found.setdefault(item.spec.remark, []).append(item.entry.name)
        return [(names[0], remark, len(names)) for remark, names in found.items()]

    # ------------------------------------------------------------ layout information for resharding

    @property
    def stages(self) -> tuple[int, ...]:
        """Return this rank's pipeline stages that appear as "stage<k>." in its tensor names."""
        return self.models.prefixed_stages

    @property
    def stage_count(self) -> int:
        """Return the total number of stages, or 0 if there is no pipeline or the number is unknown."""
        return self.models.pipeline.count

    @property
    def data_parallel(self) -> int | None:
        """Return the data-parallel degree, or None if it is unknown."""
        return self.models.data_parallel

    def shard_spec(self, param: torch.Tensor) -> ShardSpec:
        """Return this rank's shard of a parameter of an attached model or optimizer."""
        return self._shard_specs[id(param)]

    def state_shard_spec(self, param: torch.Tensor, shape: Sequence[int]) -> ShardSpec:
        """Return the shard that this rank would hold of `param`'s state tensor with the saved global `shape`."""
        spec = self.shard_spec(param)
        return spec if len(shape) and tuple(shape) == spec.shape else self.models.layout.derived_state_spec(shape, spec)

    def large_buffers(self) -> list[tuple[str, int]]:
        """Return the name and size in bytes of volatile tensors above LARGE_BUFFER, whose copies stall training."""
        return [
            (item.entry.name, item.entry.nbytes)
            for item in self.items
            if item.entry.kind == "volatile" and item.entry.nbytes > LARGE_BUFFER
        ]

    def by_name(self) -> dict[str, TensorItem]:
        """Return the first item of every live tensor, by name and by alias. `siblings` holds its other items."""
        heads = [item for item in self.items if item is item.siblings[0]]
        return {name: item for item in heads for name in (item.entry.name, *item.entry.aliases)}


def _same_metadata(a: torch.Tensor, b: torch.Tensor) -> bool:
    """Return True if two plain tensors would have the same entry."""
    return (
        type(a) is torch.Tensor
        and (a.dtype, a.shape, a.stride(), a.device, a.layout) == (b.dtype, b.shape, b.stride(), b.device, b.layout)
        and not (b.is_conj() or b.is_neg())
    )
