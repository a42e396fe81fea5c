"""Restore wrapper subclasses.

A weight or buffer keeps its wrapper: the inner tensors are filled in place, and the context is updated. Optimizer state
does not exist yet, so it is created with `__tensor_unflatten__` of a class that the script has allowed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from baft_torch._layout.layout import base_name
from baft_torch._state.subclass_context import ContextError, decode_context, encode_context
from baft_torch._state.subclasses import FlatTensor, find_class
from baft_torch._state.training_state import TrainingState
from baft_torch._util.dtypes import dtype_of
from baftd.formats.tensor_subclasses import Description, decode_subclasses

__all__ = ["inner_tensors_as_saved", "load_context", "rebuild", "rebuild_problems", "wrapper_differences"]


@contextmanager
def inner_tensors_as_saved(state: TrainingState, aux_states: Sequence[Mapping[str, Any]], rank: int) -> Iterator[None]:
    """Allocate the optional inner tensors that are None now but were saved, such as a precomputed scale.

    They are set to None again if the block raises. `aux_states` has this rank's auxiliary state, or all ranks'.
    """
    saved: dict[str, Description] = {}
    for aux_state in (*aux_states, aux_states[rank % len(aux_states)]) if state.subclasses else ():
        stages = aux_state.get("stages", ())
        saved |= {key: each for n, each in decode_subclasses(aux_state).items() for key in (base_name(n, stages), n)}
    with ExitStack() as undo:
        for name, flat in state.subclasses.items():
            description = saved.get(name) or saved.get(base_name(name, state.stages))
            if description is not None and not name.startswith("optim."):
                _allocate_optional(flat, description, undo)
        state.track_changes()
        yield
        undo.pop_all()


def _allocate_optional(flat: FlatTensor, saved: Description, undo: ExitStack) -> None:
    for key, inner in saved["inner"].items():
        if "class" in inner:
            if key in flat.nested:
                _allocate_optional(flat.nested[key], inner, undo)
        elif vars(flat.wrapper).get(key, NotImplemented) is None and (dtype := dtype_of(inner["dtype"])) is not None:
            device = "cpu" if inner["host"] else flat.wrapper.device
            # Not zeros: torchao lists its precomputed scale only if it is nonzero.
            setattr(flat.wrapper, key, torch.ones(inner["shape"], dtype=dtype, device=device))
            undo.callback(setattr, flat.wrapper, key, None)


def wrapper_differences(flat: FlatTensor, saved: Description) -> list[str]:
    """Return a message for each reason why a live wrapper cannot take a saved one's inner tensors and context."""
    kind = type(flat.wrapper).__qualname__
    if saved["class"][1] != kind:
        return [f"{flat.name} was saved as a {saved['class'][1]} but is now a {kind}"]
    try:
        decode_context(saved["context"], flat.context)
        decode_context(saved["others"], flat.others)
    except ContextError as error:
        return [f"{flat.name} is a differently configured {kind}: {error}"]
    return [problem for inner, each in _nested(flat, saved) for problem in wrapper_differences(inner, each)]


def _nested(flat: FlatTensor, saved: Description) -> list[tuple[FlatTensor, Description]]:
    return [
        (inner, saved["inner"][key]) for key, inner in flat.nested.items() if "class" in saved["inner"].get(key, ())
    ]


def load_context(flat: FlatTensor, saved: Description) -> None:
    """Give a live wrapper its saved context. `wrapper_differences` must have found nothing."""
    for inner, each in _nested(flat, saved):
        load_context(inner, each)
    wrapper = flat.wrapper
    attributes = flat.attributes | decode_context(saved["others"], flat.others)
    context = decode_context(saved["context"], flat.context)
    if encode_context(context) != flat.encoded_context:  # only the class knows which attributes the context sets
        rebuilt = type(wrapper).__tensor_unflatten__(dict(attributes), context, wrapper.shape, wrapper.stride())
        vars(wrapper).update(vars(rebuilt))
    for key, value in attributes.items():
        if getattr(wrapper, key) is not value:
            setattr(wrapper, key, value)


def rebuild_problems(name: str, saved: Description, param: FlatTensor | None) -> list[str]:
    """Return a message for each reason why saved optimizer state cannot be created. `param` is its parameter's."""
    kind = find_class(saved["class"], param)
    if kind is None:
        return [
            f"the optimizer state has a {'.'.join(saved['class'])}, which this process has not allowed (import it and "
            "pass it to torch.serialization.add_safe_globals() before resume())"
        ]
    like = param if param is not None and type(param.wrapper) is kind else None
    try:
        decode_context(saved["context"], like and like.context)
        decode_context(saved["others"], like and like.others)
    except ContextError as error:
        return [f"{name} cannot be created as a {kind.__name__}: {error}"]
    return [
        problem
        for key, inner in saved["inner"].items()
        if "class" in inner
        for problem in rebuild_problems(f"{name}.{key}", inner, like.nested.get(key) if like else None)
    ]


def rebuild(
    name: str, saved: Description, param: FlatTensor | None, read: Callable[[str, Mapping[str, Any]], torch.Tensor]
) -> torch.Tensor:
    """Create optimizer state from the inner tensors `read(name, description)`. See `rebuild_problems`."""
    kind = find_class(saved["class"], param)
    like = param if param is not None and type(param.wrapper) is kind else None
    attributes = decode_context(saved["others"], like and like.others)
    for key, inner in saved["inner"].items():
        if "class" in inner:
            attributes[key] = rebuild(f"{name}.{key}", inner, like.nested.get(key) if like else None, read)
        else:
            attributes[key] = read(f"{name}.{key}", inner)
    context = decode_context(saved["context"], like and like.context)
    found: torch.Tensor = kind.__tensor_unflatten__(
        attributes, context, torch.Size(saved["shape"]), tuple(saved["stride"])
    )
    return found
