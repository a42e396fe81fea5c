"""Save wrapper subclasses, such as torchao's quantized tensors, through `__tensor_flatten__`.

Each inner tensor is an ordinary entry named `<tensor>.<attribute>`. The auxiliary state has a *description* of each
wrapper, in the format of `baftd.formats.tensor_subclasses`. Of a DTensor, the local tensor is flattened.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, cast

import torch

from baft_torch._device.tensors import is_dtensor, is_wrapper_subclass, unwrap_dtensor
from baft_torch._layout.layout import JobLayout, ShardSpec, dtensor_shard_spec
from baft_torch._state.subclass_context import ContextError, decode_context, encode_context
from baft_torch._util.dtypes import tag_of
from baftd.errors import UnsupportedTensor

__all__ = ["FlatTensor", "check_rebuildable", "find_class", "flatten_if_wrapper", "inner_spec"]


class FlatTensor:
    """One wrapper and what it contained when it was flattened."""

    def __init__(self, name: str, tensor: torch.Tensor) -> None:
        """Flatten a wrapper, or a DTensor around one. Raise UnsupportedTensor if its context has a tensor."""
        self.name = name
        self.tensor = tensor
        self.wrapper = cast(Any, unwrap_dtensor(tensor))
        self._class = type(self.wrapper)
        names, self.context = self.wrapper.__tensor_flatten__()
        self.attributes: dict[str, Any] = {key: getattr(self.wrapper, key) for key in names}
        """The inner tensors. The protocol also allows other objects here."""
        self.others = {key: value for key, value in self.attributes.items() if not isinstance(value, torch.Tensor)}
        self.nested = {
            key: FlatTensor(f"{name}.{key}", value)
            for key, value in self.attributes.items()
            if key not in self.others and is_wrapper_subclass(value)
        }
        self.encoded_context = self._encode(self.context)

    def _encode(self, value: object) -> Any:
        try:
            return encode_context(value)
        except ContextError as error:
            raise UnsupportedTensor(
                f"tensor {self.name!r} ({self._class.__name__}) cannot be saved: {error}.",
                hint="List every tensor among the inner tensors.",
            ) from error

    def leaves(self) -> Iterator[tuple[str, FlatTensor, str]]:
        """Yield (name, innermost wrapper, attribute) for the inner tensors that are not wrappers themselves."""
        for key in self.attributes:
            if key in self.nested:
                yield from self.nested[key].leaves()
            elif key not in self.others:
                yield f"{self.name}.{key}", self, key

    def changed(self) -> bool:
        """Return True if an inner tensor was added, removed or replaced, or if the context differs."""
        wrapper = self.wrapper
        if type(wrapper) is not self._class or unwrap_dtensor(self.tensor) is not wrapper:
            return True
        names, context = self.wrapper.__tensor_flatten__()
        if len(names) != len(self.attributes):
            return True
        for key in names:  # plain loops: this runs at every snapshot
            if getattr(wrapper, key) is not self.attributes.get(key):
                return True
        for inner in self.nested.values():
            if inner.changed():
                return True
        return bool(self._encode(context) != self.encoded_context)

    def describe(self) -> dict[str, Any]:
        """Return the description."""
        inner = {
            key: self.nested[key].describe() if key in self.nested else self._describe_leaf(value)
            for key, value in self.attributes.items()
            if key not in self.others
        }
        return {
            "class": [self._class.__module__, self._class.__qualname__],
            "dtype": tag_of(self.wrapper.dtype),
            "shape": list(self.wrapper.shape),
            "stride": list(self.wrapper.stride()),
            "context": self.encoded_context,
            "others": self._encode(self.others),
            "inner": inner,
        }

    def _describe_leaf(self, leaf: torch.Tensor) -> dict[str, Any]:
        return {"dtype": tag_of(leaf.dtype), "shape": list(leaf.shape), "host": leaf.is_cpu and not self.wrapper.is_cpu}


def flatten_if_wrapper(param: torch.Tensor) -> FlatTensor | None:
    """Return a parameter's flattened form, or None if it is not a wrapper."""
    return FlatTensor("parameter", param) if is_wrapper_subclass(param) else None


def inner_spec(name: str, leaf: torch.Tensor, flat: FlatTensor, outer: ShardSpec, *, is_state: bool) -> ShardSpec:
    """Return this rank's shard of an inner tensor. `outer` is that of the wrapper.

    The protocol does not say how inner tensors are sharded. One with the shape and dtype of a weight is sharded like
    the weight. Others, such as packed codes and block scales, are rank-local if the wrapper is sharded.
    """
    if is_dtensor(leaf):
        spec = dtensor_shard_spec(name, leaf)
        return spec if outer.registered else spec.as_rank_local()
    if not is_state and (leaf.shape, leaf.dtype) == (flat.wrapper.shape, flat.wrapper.dtype):
        return outer
    spec = JobLayout.derived_state_spec(leaf.shape, outer)
    if spec.problem or outer.problem:
        return replace(spec, problem=f"it is part of a sharded {type(flat.wrapper).__name__}")
    return spec


def find_class(name: list[str], param: FlatTensor | None) -> Any:
    """Return the subclass for saved optimizer state, or None if a checkpoint may not create it.

    Like `torch.load(weights_only=True)`, this accepts the classes passed to `torch.serialization.add_safe_globals`. It
    also accepts the class of the state's parameter. Nothing is imported.
    """
    allowed = [each[0] if isinstance(each, tuple) else each for each in torch.serialization.get_safe_globals()]
    found = [
        each
        for each in ([] if param is None else [type(param.wrapper)]) + allowed
        if isinstance(each, type)
        and each.__qualname__ == name[1]
        and each.__module__.partition(".")[0] == name[0].partition(".")[0]  # libraries move classes between modules
        and issubclass(each, torch.Tensor)
        and hasattr(each, "__tensor_unflatten__")
    ]
    return min(found, key=lambda each: each.__module__ != name[0], default=None)


def check_rebuildable(flat: FlatTensor, param: FlatTensor | None) -> None:
    """Raise UnsupportedTensor if a restart could not create this optimizer state. `param` is its parameter's."""
    kind = type(flat.wrapper)
    what = f"optimizer state {flat.name!r} ({kind.__name__}) could not be restored"
    if find_class([kind.__module__, kind.__qualname__], param) is not kind:
        raise UnsupportedTensor(
            f"{what}: a checkpoint may create only the tensor subclasses that the script allows.",
            hint=f"Call torch.serialization.add_safe_globals([{kind.__name__}]) before resume().",
        )
    if any(map(is_dtensor, flat.attributes.values())):
        raise UnsupportedTensor(f"{what}: it contains a DTensor.", hint="Put the subclass inside the DTensor instead.")
    like = param if param is not None and type(param.wrapper) is kind else None
    try:
        decode_context(flat.encoded_context, like and like.context)
        decode_context(encode_context(flat.others), like and like.others)
    except ContextError as error:
        raise UnsupportedTensor(
            f"{what}: its context is not plain data, and its parameter does not have the same.",
            hint="Return only numbers, strings, dtypes and containers of them from __tensor_flatten__().",
        ) from error
    for key, inner in flat.nested.items():
        check_rebuildable(inner, like.nested.get(key) if like else None)
