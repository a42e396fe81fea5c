"""Work out what MindSpore omits when it loads a partitioned graph from its compile cache.

The layouts then lack the global shapes, parameters without a layout are not marked `sliced`, and nothing marks the
placeholders for weights that an earlier pipeline stage sends.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import Any

import mindspore as ms

from baft_mindspore._util.framework import graph_api
from baftd.errors import UsageError

__all__ = ["complete_layouts", "find_placeholders", "is_enabled", "is_from_cache", "refuse_unconnected_graphs"]

Layouts = Mapping[str, Sequence[Any]]


def is_enabled() -> bool:
    """Return True if MindSpore reads and writes its compile cache."""
    enabled = ms.get_context("enable_compile_cache")
    return os.environ.get("MS_COMPILER_CACHE_ENABLE") == "1" if enabled is None else bool(enabled)


@cache
def refuse_unconnected_graphs() -> None:
    """Make a `jit` function raise UsageError before it runs, if its cached graph would read uninitialized weights."""
    original, checked = graph_api._JitExecutor.compile, set()

    def compile_and_check(executor: Any, /, *args: Any, **kwargs: Any) -> Any:
        phase = original(executor, *args, **kwargs)  # MindSpore calls this before every run
        if phase not in checked and is_enabled():
            held = executor.obj.parameters_dict() if isinstance(executor.obj, ms.nn.Cell) else ()
            if outside := set(executor._graph_executor.get_params(phase)).difference(held):
                raise UsageError(
                    f"MindSpore's compile cache does not connect the jit function {executor.fn.__name__} to parameter "
                    f"{min(outside)!r}, so a restart would compute with uninitialized memory.",
                    hint="Make it a method of a cell that holds its parameters, or unset MS_COMPILER_CACHE_ENABLE.",
                )
        checked.add(phase)
        return phase

    graph_api._JitExecutor.compile = compile_and_check


def is_from_cache(layouts: Layouts) -> bool:
    """Return True if a layout has dimensions but no global shape."""
    return any(len(entry) > 6 and entry[1] and not entry[6] for entry in layouts.values())


def complete_layouts(layouts: Layouts) -> Layouts:
    """Derive each global shape from the slice's. Omit a layout whose slice has merged dimensions."""
    completed = {}
    for name, entry in layouts.items():
        devices, axes, part = entry[:3]
        if len(axes) == len(part):
            shape = [size if axis < 0 else size * devices[-1 - axis] for size, axis in zip(part, axes, strict=True)]
            completed[name] = (*entry[:6], shape, part)
    return completed


def find_placeholders(roots: Iterable[Any], layouts: Layouts, stage: int) -> frozenset[str]:
    """Return the names in `layouts` of the weights that a cell of an earlier stage holds, and of their clones."""
    stages: dict[str, int] = {}

    def visit(cell: Any, inherited: int | None) -> None:
        own = getattr(cell, "pipeline_stage", None)
        number = own if isinstance(own, int) else inherited
        if number is not None:
            for parameter in cell.get_parameters(expand=False):
                stages[parameter.name] = min(number, stages.get(parameter.name, number))
        for child in cell.cells():
            visit(child, number)

    for root in roots:
        visit(root, None)
    # A clone, such as an optimizer's moment, is named "<prefix>.<weight>".
    return frozenset(name for name in layouts if stages.get(name, stages.get(name.partition(".")[2], stage)) < stage)
