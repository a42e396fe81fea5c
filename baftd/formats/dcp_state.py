"""The structure of a torch.distributed.checkpoint (DCP) state dict, and its form in a baftd checkpoint.

A job that saves through `baft_torch.integrations.dcp` stores tensors under their DCP names. The rest is in the
auxiliary state: the nesting of the keys, and the other values as the opaque bytes that DCP's planner produced.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from baftd.errors import FormatError, UsageError
from baftd.text.display import join_limited

__all__ = ["KeyPath", "StoredStateDict", "find_model_key", "flat_key", "is_stored_state_dict", "store_aux_state"]

_AUX_KEY = "dcp"
_FORMAT = 1
_OPTIMIZER_KEYS = frozenset({"optim", "optimizer", "optimizers"})

KeyPath: TypeAlias = "tuple[str | int, ...]"
"""The keys and list indices that lead to a value in a nested state dict."""


def flat_key(path: KeyPath) -> str:
    """Return the name that DCP gives to the value at `path`."""
    return ".".join(map(str, path))


def differing_values(by_rank: Iterable[Mapping[str, bytes]]) -> list[str]:
    """Return the names under which ranks saved different bytes."""
    first: dict[str, bytes] = {}
    return sorted({name for each in by_rank for name, data in each.items() if first.setdefault(name, data) != data})


def find_model_key(tensor_paths: Iterable[KeyPath]) -> str | None:
    """Return the dotted path of the dict that holds the model's tensors, or None if there are no tensors.

    This is the dict called "model", or else the top level ("") if it has dotted names, as in torchtitan, or else the
    only dict of tensors outside the optimizer.

    Raises:
        UsageError: There are several candidates.
    """
    paths = [path for path in tensor_paths if _OPTIMIZER_KEYS.isdisjoint(path)]
    named = [path for path in paths if path[-2:-1] == ("model",)]
    top_level = [path for path in paths if len(path) == 1 and "." in str(path[0])]
    keys = sorted({flat_key(path[:-1]) for path in named or top_level or paths})
    if len(keys) > 1:
        raise UsageError(
            f"the state dict has several dicts of tensors: {join_limited([repr(key) for key in keys])}.",
            hint="Select the model with --model-key.",
        )
    return keys[0] if keys else None


@dataclass(frozen=True)
class StoredStateDict:
    """A state dict that a job saved through DCP.

    Attributes:
        tensors: The path of each tensor, by DCP name.
        values: The path and the bytes of each other value, by DCP name.
        differing: The names of the values that differ between ranks.
    """

    tensors: dict[str, KeyPath]
    values: dict[str, tuple[KeyPath, bytes]]
    differing: Sequence[str] = ()

    @classmethod
    def from_aux_states(cls, aux_states: Sequence[Mapping[str, Any]]) -> StoredStateDict:
        """Merge the auxiliary state of all ranks. The lowest rank's copy of a value wins.

        Raises:
            FormatError: The format is unknown.
        """
        parts = [aux[_AUX_KEY] for aux in aux_states]
        if formats := {part.get("format") for part in parts} - {_FORMAT}:
            raise FormatError(f"unsupported DCP state in the checkpoint: expected format {_FORMAT}, got {formats}.")
        data = {name: value for part in reversed(parts) for name, value in part["bytes"].items()}
        found = cls({}, {}, differing_values(part["bytes"] for part in parts))
        for metadata in filter(None, (part["metadata"] for part in parts)):
            paths = metadata["planner_data"] if isinstance(metadata["planner_data"], dict) else {}
            for name, tensor in metadata["items"].items():
                path = tuple(paths.get(name, (name,)))
                if tensor is not None:
                    found.tensors[name] = path
                elif name in data:
                    found.values[name] = (path, data[name])
                else:
                    raise FormatError(f"no rank of the checkpoint saved the value {name!r}.")
        return found


def is_stored_state_dict(aux_state: object) -> bool:
    """Return True if a rank saved `aux_state` through DCP."""
    return isinstance(aux_state, dict) and isinstance(aux_state.get(_AUX_KEY), dict)


def store_aux_state(
    paths: Iterable[KeyPath], tensors: Mapping[str, tuple[str, Sequence[int]]], values: Mapping[str, bytes]
) -> dict[str, Any]:
    """Return the auxiliary state of a single rank that saved these tensors, given as (dtype, shape), and values."""
    items = {**dict.fromkeys(values), **{name: [dtype, list(shape), False] for name, (dtype, shape) in tensors.items()}}
    metadata = {"items": items, "planner_data": {flat_key(path): path for path in paths}, "version": None}
    return {_AUX_KEY: {"format": _FORMAT, "bytes": dict(values), "metadata": metadata}}
