"""Convert MindSpore values to and from the state tree that stores auxiliary state."""

from __future__ import annotations

from typing import Any

import mindspore as ms

from baft_client.adapter import rng
from baft_client.adapter._values import Accessors, Walker
from baftd.checkpoint.serialization.state_tree import TreeTensor
from baftd.errors import FormatError, ModelMismatch, StateTreeError

__all__ = ["MindSporeWalker", "from_tree", "is_generator", "to_tree"]


def to_tree(value: object, path: str = "") -> object:
    """Convert `value` to plain data that shares no memory with it. The tree later rejects unsupported values."""
    return MindSporeWalker().pack(value, path)


def from_tree(value: object) -> Any:
    """Invert `to_tree`, using new memory. Raise FormatError for a dtype that this version of MindSpore lacks."""
    return MindSporeWalker().unpack(value)


def is_generator(value: object) -> bool:
    """Return True for a generator object of MindSpore, NumPy or Python that has a state."""
    return isinstance(value, ms.Generator) or rng.is_generator(value)


class MindSporeWalker(Walker):
    """Adds MindSpore's types."""

    def accessors(self, value: Any) -> Accessors | None:
        """See `Walker`. A generator's state is stored under the key "generator"."""
        found = super().accessors(value)
        if found is None or not is_generator(value) or hasattr(value, "state_dict"):
            return found

        def write(state: Any) -> None:
            try:
                found.write(state["generator"])
            except (KeyError, TypeError, ValueError, RuntimeError) as error:
                kind = type(value).__name__
                raise ModelMismatch(f"a {kind} was saved as another kind of object: {error}.") from error

        return Accessors(lambda: {"generator": found.read()}, write)

    def pack_leaf(self, value: Any, path: str) -> Any:
        """See `Walker`."""
        if isinstance(value, ms.Tensor):  # includes Parameter
            is_view = not value.is_contiguous() or value.storage_offset()
            data = bytes((value.copy() if is_view else value).get_bytes())
            value = TreeTensor(str(value.dtype), tuple(value.shape), data)
        elif isinstance(value, ms.nn.Cell):  # its parameters must be restored in place
            raise StateTreeError(f"{path or 'the value'} is a Cell.", hint="Give it its own name in attach(extra=).")
        return super().pack_leaf(value, path)

    def restore_like(self, live: Any, loaded: Any) -> Any:
        """See `Walker`. A Parameter is filled in place, because a graph or the script may refer to it."""
        if isinstance(live, ms.Parameter) and isinstance(loaded, ms.Tensor) and live.shape == loaded.shape:
            live.set_data(loaded)
            return live
        return super().restore_like(live, loaded)

    def unpack_tensor(self, tensor: TreeTensor) -> Any:
        """See `Walker`."""
        dtype = ms.bool_ if tensor.dtype == "Bool" else getattr(ms, tensor.dtype.lower(), None)
        if dtype is None:
            raise FormatError(
                f"the auxiliary state has a tensor of dtype {tensor.dtype}, which this version of MindSpore does not "
                "support."
            )
        return ms.Tensor(ms.Tensor.convert_bytes_to_tensor(bytes(tensor.data), tensor.shape, dtype))
