"""Find the `AutoParallel` cell that runs a network, and read what MindSpore compiled."""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import mindspore as ms
from mindspore import nn
from mindspore.parallel import _utils as parallel_utils
from mindspore.parallel.auto_parallel import AutoParallel
from mindspore.train import dataset_helper

from baft_mindspore._layout.layout import RankLayout, is_local
from baft_mindspore._layout.parallel import GRAPH_PARALLEL, ParallelConfig, parallel_of
from baft_mindspore._state import _graph_cache, compile_cache
from baft_mindspore._state.captured import find_captured
from baft_mindspore._state.parameters import NamedParameter, find_parameters
from baft_mindspore._util.framework import graph_api
from baftd.errors import UsageError

__all__ = ["CompiledStep", "build_model", "find_step", "select_local"]


@dataclass(frozen=True)
class CompiledStep:
    """What a training step consists of, and how MindSpore has partitioned it.

    Attributes:
        parallel: The job's parallel configuration.
        layouts: MindSpore's layout of each sharded parameter, by name.
        wrapper: The `AutoParallel` cell, if there is one.
        captured: The cells, parameters and loss scalers that the wrapper runs, which the network may not contain.
        cached: Whether the partitioned graph came from MindSpore's compile cache.
        placeholders: The parameters that a cached graph is taken to receive from an earlier pipeline stage.
    """

    parallel: ParallelConfig
    layouts: Mapping[str, Sequence[object]]
    wrapper: Any = None
    captured: Mapping[str, Any] = field(default_factory=dict)
    cached: bool = False
    placeholders: frozenset[str] = frozenset()

    def check_compiled(self, weights: Sequence[Any]) -> None:
        """Raise UsageError if MindSpore has yet to decide which of `weights`, and which slices, this rank holds."""
        if weights and not any(one.sliced for one in weights):
            name = "train_network" if self.wrapper is None else "parallel_net"
            raise UsageError(
                "the network has not been compiled, so this rank's share of the parameters is not known yet.",
                hint=f"Call {name}.compile(*batch) or model.build() first. Only the batch's shapes matter.",
            )

    def check_cached_restart(self, found: Sequence[NamedParameter], layout: Callable[[Any], RankLayout]) -> None:
        """Raise UsageError if a restart from the compile cache would see other shards. `layout` applies `layouts`."""
        if self.cached or not self.layouts or not compile_cache.is_enabled():
            return
        now, then = layout(self.layouts).shards, layout(compile_cache.complete_layouts(self.layouts)).shards
        for one in found:
            if one.is_transient or one.name not in self.layouts:
                continue
            if one.parameter.param_info.is_pipeline_shared_param != (one.name in self.placeholders):
                lost, remedy = "which pipeline stage owns", "Let a cell of the first stage that uses the weight hold it"
            elif now.get(one.name) != then.get(one.name):
                lost, remedy = "the sharding of", "Pass strategy="
            else:
                continue
            raise UsageError(
                f"a restart could not resume: MindSpore's compile cache does not record {lost} {one.name!r}.",
                hint=f"{remedy}, or unset MS_COMPILER_CACHE_ENABLE.",
            )


def find_step(network: Any, optimizers: Sequence[Any], world: int, rank: int = 0) -> CompiledStep:
    """Describe the step that trains `network`, which may contain an `AutoParallel` cell or be used by one."""
    wrapper = next((cell for _, cell in network.cells_and_names() if isinstance(cell, AutoParallel)), None)
    if wrapper is None and world > 1 and ms.get_auto_parallel_context("parallel_mode") == "stand_alone":
        wrapper = _find_wrapper(network, optimizers)
    if wrapper is not None and not isinstance(wrapper.network, nn.Cell) and compile_cache.is_enabled():
        raise UsageError(
            "a restart could not resume: MindSpore's compile cache does not connect the graph of a step function to "
            "the network's parameters.",
            hint="Give AutoParallel a cell that holds the network and optimizer, or unset MS_COMPILER_CACHE_ENABLE.",
        )
    captured = {} if wrapper is None else find_captured(wrapper.network)
    cells = [value for value in (wrapper, *captured.values()) if isinstance(value, nn.Cell)]
    parallel = parallel_of(network, *cells)
    if parallel.mode not in GRAPH_PARALLEL:
        return CompiledStep(parallel, {}, wrapper, captured)
    executor = graph_api.GraphExecutor_.get_instance()
    for phase in sorted(() if wrapper is None else filter(executor.has_compiled, wrapper.compile_cache)):
        captured |= {f"graph.{name}": one for name, one in sorted(executor.get_params(phase).items())}
    layouts = network.parameter_layout_dict or ({} if wrapper is None else wrapper.parameter_layout_dict)
    # Only the executor has the layouts of a `jit` function.
    layouts = layouts or graph_api._get_parameter_layout()
    roots = [network, *cells, *optimizers]
    placeholders = compile_cache.find_placeholders(roots, layouts, rank * parallel.stages // world)
    if cached := compile_cache.is_from_cache(layouts):
        layouts = compile_cache.complete_layouts(layouts)
        roots += _find_sink_cells(network)
        phases = {*graph_api.ms_compile_cache, *(phase for cell in roots for phase in cell.compile_cache)}
        used = {name for phase in filter(executor.has_compiled, phases) for name in executor.get_params(phase)}
        for one in find_parameters(network, optimizers, captured=captured.values()):
            if one.parameter.name in used:
                one.parameter.sliced = True  # as compiling the graph would have
    return CompiledStep(parallel, layouts, wrapper, captured, cached, placeholders)


def select_local(
    found: Sequence[NamedParameter], parallel: ParallelConfig, *, graph: bool, placeholders: Collection[str] = ()
) -> list[NamedParameter]:
    """Return the parameters that this rank saves. `graph` is True if the step is compiled."""
    local = []
    for one in found:
        if one.name in placeholders or (one.is_transient and parallel.mode in GRAPH_PARALLEL):
            continue
        parameter = one.parameter
        if not isinstance(parameter, ms.Parameter) or is_local(parameter, parallel, graph=graph):
            local.append(one)
        elif not (one.weight or one.updated or parameter.has_init or parameter.param_info.is_pipeline_shared_param):
            local.append(replace(one, optional=True))  # used outside the graph, like a scheduler or a loss scaler
    return local


def build_model(model: Any, dataset: Any, **options: Any) -> None:
    """Call `Model.build` from inside `Model.train`, which still needs the `AutoParallel` context that it clears."""
    _graph_cache.build(model, dataset, **options)
    parallel_utils._init_auto_parallel_context(model._network)


def _find_sink_cells(network: Any) -> list[Any]:
    """Return the cells that feed `network` from a device queue. With data sinking, they own its compiled graph."""
    kind = dataset_helper._DataWrapper
    sinks = [one for one in gc.get_referrers(kind) if type(one) is kind]
    return [sink for sink in sinks if any(cell is network for _, cell in sink.cells_and_names())]


def _find_wrapper(network: Any, optimizers: Sequence[Any]) -> Any:
    """Return the `AutoParallel` cell that trains `network`, or None. Nothing in a network refers to its wrapper."""
    own = set(map(id, network.get_parameters()))
    ranked = []
    for wrapper in gc.get_referrers(AutoParallel):
        if type(wrapper) is not AutoParallel:
            continue
        roots = [value for value in find_captured(wrapper.network).values() if isinstance(value, nn.Cell)]
        updates = any(cell is one for root in roots for _, cell in root.cells_and_names() for one in optimizers)
        uses_network = any(id(parameter) in own for root in roots for parameter in root.get_parameters())
        if updates or (uses_network and wrapper.compile_cache):
            ranked.append(((updates, bool(wrapper.compile_cache), wrapper.create_time), wrapper))
    return max(ranked, key=lambda pair: pair[0])[1] if ranked else None
