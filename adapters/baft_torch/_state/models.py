"""Enumerate and name the tensors of the attached modules."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import torch
from torch import nn

from baft_client.adapter.watch import SlotWatch
from baft_torch._device.tensors import is_dtensor
from baft_torch._layout.layout import JobLayout, ShardSpec, TensorOrigin
from baft_torch._layout.local_shards import unwrap_sharded
from baft_torch._layout.pipeline import Pipeline
from baft_torch._state.attributes import AttributeTensor, converted_parameters
from baft_torch._state.pretrained import describe_model, find_pretrained
from baft_torch._state.torchrec_tables import FUSED_PREFIX, Table, find_tables, is_model_parallel
from baft_torch._util.classes import is_sharded_tensor
from baftd.errors import UsageError
from baftd.formats.pretrained import AUX_KEY, PretrainedModel, encode_models

__all__ = ["EXTRA_PREFIX", "ModelLike", "ModelTree", "NamedTensor"]

ModelLike: TypeAlias = "nn.Module | Sequence[nn.Module] | Mapping[str, nn.Module]"

EXTRA_PREFIX = "extra."
"""Prefix of the tensors of the modules in `attach(extra=)`. Those of the model begin with "model."."""

_WRAPPERS = ("_orig_mod", "_checkpoint_wrapped_module")
"""Attribute names that torch.compile and activation checkpointing insert into a tensor's path."""


@dataclass
class NamedTensor:
    """A model tensor and its saved name."""

    name: str
    tensor: torch.Tensor
    origin: TensorOrigin
    spec: ShardSpec | None = None
    """Its shard, if it is part of a `ShardedTensor` or a TorchRec table."""


@dataclass
class _Root:
    prefix: str
    module: nn.Module
    origin: TensorOrigin
    """Origin of the module's parameters."""
    ignored: frozenset[str]
    """Parameters that DistributedDataParallel ignores."""
    broadcast: bool
    """True if DistributedDataParallel broadcasts the buffers from its first rank before each forward pass."""

    replicas: int | None
    """Data-parallel degree according to DistributedDataParallel or `fully_shard`, or None if unknown."""

    @property
    def unreplicated_origin(self) -> TensorOrigin:
        """Return the origin of buffers and ignored parameters, which are not kept equal across ranks."""
        return replace(self.origin, replicated=False)


class ModelTree:
    """All parameters, persistent buffers, registered attribute tensors and extra states of the attached modules.

    It keeps the parameter objects seen outside the forward pass, because FSDP2 swaps in unsharded ones during it.
    """

    def __init__(
        self,
        models: ModelLike,
        schedule: Any = None,
        *,
        world: int = 1,
        layout: JobLayout | None = None,
        extra: Mapping[str, nn.Module] | None = None,
    ) -> None:
        """Scan the modules. `layout` is the user's description of the job, and `extra` has further modules by name.

        Raises:
            UsageError: An object is not a module or is repeated, the layout does not match the modules, or two tensors
                have the same name.
        """
        self.layout = layout if layout is not None else JobLayout(world=world)
        modules = _modules(models)
        self.pipeline = Pipeline.from_modules([module for _, module in modules], schedule, self.layout)
        self.given = [module for _, module in modules]
        """The modules passed to attach(), including their wrappers."""
        self._model_roots = [self._root(f"model.{prefix}", module) for prefix, module in modules]
        self._roots = list(self._model_roots)
        self.extra_modules: dict[str, nn.Module] = {}
        """The further modules that are saved, by their names in `attach(extra=)`."""
        self._parameters: dict[str, NamedTensor] = {}
        self._holders: list[dict[str, Any]] = []
        self._slots: list[tuple[dict[str, Any], str, object]] = []
        self._extra: list[tuple[str, Any]] = []
        self._added_extra: list[tuple[str, Any]] = []
        self.tables: dict[int, Table] = {}
        """TorchRec's tables, by the `id()` of their parameters."""
        self._buffers: list[tuple[str, dict[str, Any], str, TensorOrigin]] = []
        self._attributes: dict[str, Sequence[AttributeTensor]] = {}
        self._attributes_changed = False
        self._constants: list[NamedTensor] = []
        self.attribute_names: set[str] = set()
        """The saved names of the registered attribute tensors."""
        self.broadcast_buffers: list[str] = []
        """Buffers that DistributedDataParallel broadcasts from its first rank before each forward pass."""
        self._pretrained: dict[str, bytes] = {}
        self._pretrained_version: int | None = None
        self._pretrained_shapes: list[tuple[str, torch.Size, bool]] | None = None
        self.walks = 0
        """Number of calls of `walk()`."""
        self.reshard_fsdp()
        self.set_extra_modules(extra or {})
        self.walk()

    def set_extra_modules(self, modules: Mapping[str, nn.Module]) -> None:
        """Replace the further modules. Call `walk()` afterwards."""
        self.extra_modules = dict(modules)
        # Stage indices and `names` make only the model's names global.
        described = not self.stages and self.layout.names is None
        roots = [self._root(f"{EXTRA_PREFIX}{name}.", module) for name, module in modules.items()]
        for root in roots:
            root.origin = replace(root.origin, described=described)
        self._roots = [*self._model_roots, *roots]
        _reshard_fsdp(roots)

    def set_attribute_tensors(self, root: str, tensors: Sequence[AttributeTensor]) -> None:
        """Save these tensors of `roots[root]` from the next `walk()` on, like parameters if they are frozen."""
        old, new = (
            [(each.path, id(each.tensor), id(each.slots[-1][0]), each.is_frozen) for each in some]
            for some in (self._attributes.get(root, ()), tensors)
        )
        self._attributes_changed |= old != new
        self._attributes[root] = tensors

    def add_extra_state(self, name: str, owner: Any) -> None:
        """Save an object's `get_extra_state()` like that of a module."""
        self._added_extra.append((name, owner))
        self._extra.append((name, owner))

    def table_optimizers(self) -> list[Any]:
        """Return the optimizers that TorchRec has fused with its tables."""
        return [each for table in self.tables.values() for each in table.optimizers]

    def table_holders(self) -> list[object]:
        """Return TorchRec's objects whose state is saved with the tables."""
        combined = [each.fused_optimizer for each in self.given if is_model_parallel(each)]
        return [*(table.collection for table in self.tables.values()), *combined]

    def reshard_fsdp(self) -> None:
        """Free the unsharded parameters that an earlier forward pass, such as an evaluation, left in FSDP2 modules.

        They are not part of the state and would not reflect values loaded into the shards. Call this outside the
        forward pass.
        """
        _reshard_fsdp(self._roots)

    def walk(self) -> None:
        """Rescan the modules. Call this outside the forward pass, when `changed()` returns True."""
        self.walks += 1
        before, self._parameters = self._parameters, {}
        self._holders, self._slots, self._extra, self._buffers = [], [], list(self._added_extra), []
        self.tables = {}
        self.broadcast_buffers = []
        self._paths: dict[str, str] = {}
        for root in self._roots:
            for path, module in root.module.named_modules(remove_duplicate=False):
                self._visit(root, path, module, before)
        self._local_paths = {*self._paths.values(), *(f"{name}._extra_state" for name, _ in self._extra)}
        self._constants, self.attribute_names, self._attributes_changed = [], set(), False
        for root in self._roots:
            self._add_attribute_tensors(root)
        self._watch = SlotWatch([slot[:2] for slot in self._slots], self._holders)
        self._lengths = list(map(len, self._holders))

    def _add_attribute_tensors(self, root: _Root) -> None:
        origin = root.unreplicated_origin
        for each in self._attributes.get(root.prefix.rstrip("."), ()):
            path = ".".join(part for part in each.path.split(".") if part not in _WRAPPERS)
            name = self._name(root, path, each.tensor if each.weight is None else each.weight)
            self.attribute_names.add(name)
            if not each.is_frozen:
                self._buffers.append((name, *each.slots[-1], origin))
            else:
                self._constants.append(NamedTensor(name, each.tensor, origin))

    def _visit(self, root: _Root, path: str, module: nn.Module, before: dict[str, NamedTensor]) -> None:
        inner = ".".join(part for part in path.split(".") if part and part not in _WRAPPERS)
        inner = f"{inner}." if inner else ""
        self._holders += module._parameters, module._buffers, module._modules
        self._slots += [(module._modules, key, child) for key, child in module._modules.items()]
        self.tables.update(find_tables((root.prefix + inner).rstrip("."), module, self.layout.world))
        for key, spec in module._parameters.items():
            if spec is None:
                self._slots.append((module._parameters, key, None))
                continue
            parameter: torch.Tensor = spec
            name = self._name(root, inner + key, parameter)
            known = before.get(name)
            if known is not None and is_dtensor(known.tensor) and not is_dtensor(parameter):
                parameter = known.tensor  # temporarily unsharded; FSDP2 restores the sharded one
            else:
                self._slots.append((module._parameters, key, parameter))
            if id(parameter) in self.tables or is_sharded_tensor(parameter):
                self._add_shards(name, parameter, root.unreplicated_origin)
                continue
            ignored = f"{path}.{key}".lstrip(".") in root.ignored
            self._parameters[name] = NamedTensor(name, parameter, root.unreplicated_origin if ignored else root.origin)
        for key, buffer in module._buffers.items():
            if key in module._non_persistent_buffers_set:
                continue
            if buffer is None:
                self._slots.append((module._buffers, key, None))
            else:
                name = self._name(root, inner + key, buffer)
                self._buffers.append((name, module._buffers, key, root.unreplicated_origin))
                if root.broadcast and f"{path}.{key}".lstrip(".") not in root.ignored:
                    self.broadcast_buffers.append(name)
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            if getattr(module.set_extra_state, "__func__", None) is nn.Module.set_extra_state:
                raise UsageError(
                    f"{type(module).__name__} defines get_extra_state() but not set_extra_state(), so its "
                    "checkpoints could not be loaded.",
                    hint="Define set_extra_state().",
                )
            self._extra.append(((root.prefix + inner).rstrip("."), module))

    def _add_shards(self, name: str, parameter: Any, origin: TensorOrigin) -> None:
        """Add what this rank holds of a `ShardedTensor`, or of a table and its fused optimizer."""
        table = self.tables.get(id(parameter))
        if table is None:
            if local := unwrap_sharded(name, parameter):
                tensor, spec = local
                if torch.distributed.get_world_size(parameter._process_group) != self.layout.world:
                    spec = spec.as_rank_local(remark="its process group covers only some of the ranks")
                self._parameters[name] = NamedTensor(name, tensor, origin, spec)
        elif table.spec is not None:
            is_own = self.layout.declared(name, parameter) == "own" or table.is_own
            self._parameters[name] = NamedTensor(name, parameter, origin, table.spec.as_own() if is_own else table.spec)
            fused = FUSED_PREFIX + name.removeprefix("model.")
            for key, (tensor, spec) in table.state.items():
                path = f"{fused}.{key}"
                shard = spec.as_own() if is_own or self.layout.declared(path, tensor) == "own" else spec
                self._parameters[path] = NamedTensor(path, tensor, origin, shard)
            if table.kernel is not None:
                self._extra.append((fused, table))

    def _name(self, root: _Root, path: str, tensor: torch.Tensor) -> str:
        name = self.layout.name(root.prefix, path, tensor, root.origin)
        local = root.prefix + path
        if name.startswith(EXTRA_PREFIX) and (name in self._paths or f"model.{name}" in self._paths):
            raise UsageError(
                f"the tensor name {name!r} of a module in extra is also used by another attached module.",
                hint="Choose another key for the module in extra.",
            )
        if self._paths.setdefault(name, local) != local:
            raise UsageError(
                f"attach(names=) maps both {local!r} and {self._paths[name]!r} on this rank to the name {name!r}.",
                hint="A global name must identify one tensor. Include the layer, expert or stage index in it.",
            )
        return name

    def changed(self) -> bool:
        """Return True if a parameter or buffer was added, removed or replaced since `walk()`."""
        if self._attributes_changed or not self._watch.changed():
            return self._attributes_changed
        # FSDP2 may have swapped in unsharded parameters, which is no change.
        return list(map(len, self._holders)) != self._lengths or any(
            key not in holder
            or (holder[key] is not tensor and not (is_dtensor(tensor) and not is_dtensor(holder[key])))
            for holder, key, tensor in self._slots
        )

    @property
    def roots(self) -> dict[str, nn.Module]:
        """Return the attached modules by name, without DDP and compile wrappers."""
        return {root.prefix.rstrip("."): root.module for root in self._roots}

    def named_modules(self) -> Iterator[tuple[str, nn.Module]]:
        """Yield each module once, without the wrappers that a restart may add or drop."""
        seen: set[nn.Module] = set()
        for root in self._roots:
            for path, module in root.module.named_modules(seen, root.prefix.rstrip(".")):
                if not any(wrapper in module._modules for wrapper in _WRAPPERS):
                    yield ".".join(part for part in path.split(".") if part not in _WRAPPERS), module

    def ddp_wrappers(self) -> Iterator[tuple[str, nn.Module]]:
        """Yield the name and the wrapper of each module or submodule that is wrapped in DistributedDataParallel."""
        seen: set[nn.Module] = set()
        for root, module in zip(self._roots, [*self.given, *self.extra_modules.values()], strict=True):
            for path, each in module.named_modules(seen, root.prefix.rstrip(".")):
                if isinstance(each, nn.parallel.DistributedDataParallel):
                    yield ".".join(part for part in path.split(".") if part not in _WRAPPERS), each

    def is_saved(self, root: str, key: str) -> bool:
        """Return True if `key` in the `state_dict()` of `roots[root]` names a tensor or extra state found here."""
        path = ".".join([root, *(part for part in key.split(".") if part not in _WRAPPERS)])
        return path in self._local_paths

    def parameters(self) -> list[NamedTensor]:
        """Return every parameter and frozen attribute tensor once per name. Tied parameters have several names."""
        return [*self._parameters.values(), *self._constants]

    def converted_names(self) -> set[str]:
        """Return the names of the parameters that quantized layers convert. A resume adopts their saved type."""
        modules = {each.module for tensors in self._attributes.values() for each in tensors if each.is_scale}
        converted = {id(param) for module in modules for param in converted_parameters(module)}
        return {name for name, each in self._parameters.items() if id(each.tensor) in converted}

    def buffers(self) -> Iterator[NamedTensor]:
        """Yield the current persistent buffers. The forward pass may replace them."""
        for name, holder, key, origin in self._buffers:
            tensor = holder.get(key)
            if isinstance(tensor, torch.Tensor):
                yield NamedTensor(name, tensor, origin)

    def buffer_slots(self) -> list[tuple[dict[str, Any], str]]:
        """Return the dicts and keys from which `buffers()` reads."""
        return [(holder, key) for _, holder, key, _ in self._buffers]

    def untie(self, names: Collection[str], other: torch.Tensor) -> None:
        """Give the named tensors, which share the memory of `other`, one copy of it. A tied `Parameter` stays tied."""
        if is_dtensor(other):
            return
        copy = other.detach().clone()
        for name in self._parameters.keys() & names:
            if (parameter := self._parameters[name].tensor) is not other:
                parameter.data = copy
        for name, holder, key, _ in self._buffers:
            if name in names and holder[key] is other:
                holder[key] = copy
            elif name in names:
                holder[key].data = copy

    def extra_states(self) -> dict[str, Any]:
        """Return the result of `get_extra_state()` by module name, for the modules that define it."""
        return {name: module.get_extra_state() for name, module in self._extra}

    def set_extra_states(self, states: Mapping[str, Any]) -> list[str]:
        """Call `set_extra_state()` on the modules. Return the names in `states` that match no module."""
        # A module has several names if it is shared, or is also in `extra`.
        for name, module in {id(module): (name, module) for name, module in self._extra if name in states}.values():
            module.set_extra_state(states[name])
        return sorted(set(states) - {name for name, _ in self._extra})

    def pretrained_state(self, version: int) -> dict[str, bytes]:
        """Return the auxiliary state that describes the Hugging Face models, or an empty dict if there are none.

        It is built by the first call, because trainers still edit the configuration when training starts. It is built
        again only if `version` has changed and a parameter was added, removed, resized or unfrozen.
        """
        if version != self._pretrained_version:
            shapes = [(name, each.tensor.shape, each.tensor.requires_grad) for name, each in self._parameters.items()]
            if shapes != self._pretrained_shapes:
                models = list(self._describe_pretrained())
                self._pretrained = {AUX_KEY: encode_models(models)} if models else {}
            self._pretrained_version, self._pretrained_shapes = version, shapes
        return self._pretrained

    def _describe_pretrained(self) -> Iterator[PretrainedModel]:
        seen: set[int] = set()
        for root in self._model_roots:
            for parts, model in find_pretrained(root.module):
                if id(model) in seen:
                    continue
                seen.add(id(model))
                inner = "".join(f"{part}." for part in parts if part not in _WRAPPERS)
                prefix = root.prefix + inner
                names = {path[len(prefix) :]: name for name, path in self._paths.items() if path.startswith(prefix)}
                parameters = {key: self._parameters[n].tensor for key, n in names.items() if n in self._parameters}
                path = prefix.removeprefix("model.") if root.origin.stage is None else inner
                yield describe_model(model, path.rstrip("."), prefix, names, parameters)

    @property
    def stages(self) -> tuple[int, ...]:
        """Return this rank's pipeline stages in ascending order."""
        return tuple(sorted(self.pipeline.stages.values()))

    @property
    def prefixed_stages(self) -> tuple[int, ...]:
        """Return the stages that appear as "stage<k>." in tensor names. There are none if `names` is given."""
        return self.stages if self.layout.names is None else ()

    @property
    def data_parallel(self) -> int | None:
        """Return the data-parallel degree, or None if it is unknown."""
        if self.layout.parallel is not None:
            return self.layout.parallel.dp
        if self.layout.world == 1:
            return 1
        for root in self._model_roots:
            if root.replicas is not None:
                return root.replicas
        return self.pipeline.stage_ranks if self.pipeline.stage_ranks == 1 else None

    def coordinates(self) -> dict[str, int]:
        """Return this rank's coordinate on each named axis of the job.

        They come from `parallel`, or else from the first device mesh that spans all ranks. Smaller meshes are ignored,
        because all ranks must report the same axes.
        """
        if self.layout.parallel is not None:
            return self.layout.coordinates
        for named in (*self._parameters.values(), *self.buffers()):
            if is_dtensor(named.tensor) and not named.name.startswith(EXTRA_PREFIX):
                mesh = _root_mesh(named.tensor.device_mesh)
                names, coordinate = mesh.mesh_dim_names, mesh.get_coordinate()
                if names and coordinate is not None and mesh.size() == self.layout.world:
                    return {name: int(index) for name, index in zip(names, coordinate, strict=True)}
        return {}

    def _root(self, prefix: str, module: nn.Module) -> _Root:
        stage = None if prefix.startswith(EXTRA_PREFIX) else self.pipeline.stage_of(module)
        ranks = self.layout.world if stage is None else self.pipeline.stage_ranks
        prefix = prefix if stage is None else f"model.stage{stage}."
        ignored: frozenset[str] = frozenset()
        replicated = broadcast = False
        replicas = None
        while True:
            if isinstance(module, nn.parallel.DistributedDataParallel):
                size = replicas = module.process_group.size()
                replicated = size == ranks or ranks is None
                has_global_names = self.layout.parallel is not None or self.layout.names is not None
                broadcast = module.broadcast_buffers and size > 1 and (replicated or has_global_names)
                ignored = frozenset(module.parameters_to_ignore)
                module = module.module
            elif is_model_parallel(module):
                module = module.get_submodule("_dmp_wrapped_module")
            elif isinstance(module, nn.parallel.DataParallel):
                module = module.module
            elif isinstance(getattr(module, "_orig_mod", None), nn.Module):
                module = module._orig_mod  # type: ignore[assignment]
            else:
                origin = TensorOrigin(stage, replicated, ranks)
                return _Root(prefix, module, origin, ignored, broadcast, replicas or _fsdp_replicas(module))


def _reshard_fsdp(roots: Sequence[_Root]) -> None:
    for root in roots:
        for module in root.module.modules():
            if callable(getattr(module, "_get_fsdp_state", None)):
                module.reshard()  # type: ignore[operator]


def _root_mesh(mesh: Any) -> Any:
    """Return the root of a sub-mesh, or `mesh` itself if it has none or torch does not expose it."""
    root = getattr(mesh, "_get_root_mesh", None)
    if callable(root):
        return root()
    registry = getattr(inspect.getmodule(type(mesh)), "_mesh_resources", None)  # where torch 2.6 keeps the roots
    return registry.get_root_mesh(mesh) if registry is not None and hasattr(registry, "get_root_mesh") else mesh


def _fsdp_replicas(module: nn.Module) -> int | None:
    """Return the data-parallel degree of a module sharded with `fully_shard`, or None for other modules."""
    readers: list[Any] = [getattr(each, "_get_fsdp_state", None) for each in module.modules()]
    states = [read() for read in readers if callable(read)]
    sizes = [group.mesh_info.mesh.size() for state in states for group in _fsdp_param_groups(state)]
    return int(max(sizes)) if sizes else None  # experts may use a smaller mesh


def _fsdp_param_groups(state: Any) -> list[Any]:
    """Return the parameter groups of an FSDP2 module. Older versions of torch have at most one."""
    groups = (
        state._fsdp_param_groups
        if hasattr(state, "_fsdp_param_groups")
        else [getattr(state, "_fsdp_param_group", None)]
    )
    return [group for group in groups if group is not None]


def _modules(models: ModelLike) -> list[tuple[str, nn.Module]]:
    """Return the modules passed to attach(), each with the name prefix that follows "model."."""
    if isinstance(models, nn.Module):
        items: list[tuple[str, nn.Module]] = [("", models)]
    elif isinstance(models, Mapping):
        items = [(f"{key}.", module) for key, module in models.items()]
    elif isinstance(models, Sequence):
        items = [("" if len(models) == 1 else f"{i}.", module) for i, module in enumerate(models)]
    else:
        raise UsageError(
            f"invalid model: expected a torch.nn.Module or a list or dict of modules, got {type(models).__name__}."
        )
    for prefix, module in items:
        if not isinstance(module, nn.Module):
            raise UsageError(
                f"invalid model {prefix.rstrip('.')!r}: expected a torch.nn.Module, got {type(module).__name__}."
            )
    if len({id(module) for _, module in items}) != len(items):
        raise UsageError("the same module was passed to attach() twice.")
    return items
