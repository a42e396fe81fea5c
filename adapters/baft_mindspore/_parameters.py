"""All parameters of a training run, as sources that the session copies by pointer.

MindSpore keeps everything in named parameters: weights, moments, step counters, loss scale. They are found on the
network, on the optimizers, and on loss scalers, which are no cells.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

from mindspore import Parameter, amp

from baft_client.adapter.loading import Put
from baft_client.source import Source
from baft_mindspore._framework import OPTIMIZERS
from baft_mindspore._optimizers import unwrap
from baftd.checkpoint.serialization.shard import Kind, TensorEntry, check_entries
from baftd.checkpoint.sharding.ranges import Box
from baftd.errors import UnsupportedTensor, UsageError
from baftd.formats.mindspore_types import tag_of

__all__ = ["LEFT_OUT", "Named", "Parameters", "find_parameters", "parameters_in"]

LEFT_OUT = (
    "accu_grads.*", "fi_parameter*", "zeros_k_pe*", "zeros_k_nope*", "zeros_value_states*", "*_cache",
    "*_device_local_norm*", "*_device_local_loss*", "*max_logits_val*",
)  # fmt: skip
"""Patterns of names of parameters that hold nothing at a boundary where MindSpore cuts the network: accumulated
gradients, caches of inference, norms and losses of one step. MindFormers leaves out the same ones. What an optimizer
updates is never left out. In other jobs nothing is: gradients that a user's cell accumulates over several steps are
state."""
SMALL = 256
"""Bytes up to which a parameter is copied at the boundary: counters, learning rates and powers of Adam's betas are
written by the optimizer without waiting for gradients, so that a gate may come too late for them."""
LARGE = 16 << 20
"""Bytes of a volatile parameter that are worth a warning."""


@dataclass(frozen=True)
class Named:
    """A parameter, and the name under which it is saved."""

    name: str
    parameter: Any
    updated: bool
    """An optimizer updates it, or it is the optimizer's own: constant between two updates."""
    weight: bool = True
    """The network is not the same without it: neither state of an optimizer nor of the user's own objects."""
    optional: bool = False
    """`get_parameters()` does not list it, so imported checkpoints and those of earlier versions lack it."""

    @property
    def passing(self) -> bool:
        """By its name it holds nothing at a boundary."""
        return not self.updated and _matches(self.name, LEFT_OUT)


def find_parameters(
    network: Any,
    optimizers: Sequence[Any],
    others: Mapping[str, Mapping[str, Any]] | None = None,
    names: Mapping[int, str] | None = None,
) -> list[Named]:
    """Every parameter once, in a fixed order.

    network: a cell, or None. others: parameters that no cell holds, by owner and name: they are saved as
    "<owner>.<name>". Parameters of several optimizers that share a name get the optimizer's number before it.
    names: names to keep, by id of the parameter.
    """
    found: dict[int, Named] = {}
    taken: set[str] = set()

    def add(name: str, parameter: Any, updated: bool, owner: str) -> None:
        if id(parameter) in found:
            return
        name = (names or {}).get(id(parameter), name)
        while name in taken:
            name = f"{owner}.{name}"
        taken.add(name)
        weight = id(parameter) in trained if updated else owner == "network"
        found[id(parameter)] = Named(name, parameter, updated, weight)

    updated = {id(parameter) for optimizer in optimizers for parameter in _parameters_of(optimizer)}
    trained = {id(parameter) for outer in optimizers for inner in unwrap(outer) for parameter in inner.parameters}
    for parameter in [] if network is None else network.get_parameters():
        add(parameter.name, parameter, id(parameter) in updated, "network")
    for number, optimizer in enumerate(optimizers):
        for parameter in _parameters_of(optimizer):
            add(parameter.name, parameter, True, f"optimizer{number}")
    for owner, parameters in (others or {}).items():
        for name, parameter in parameters.items():
            add(f"{owner}.{name}", parameter, False, f"extra.{owner}")
    return list(found.values())


def _parameters_of(optimizer: Any) -> list[Any]:
    """What an optimizer updates, and its own state. Those with `param_groups` keep their learning rates only there."""
    if not isinstance(optimizer, OPTIMIZERS):  # a wrapper may write its own parameters at any time
        return [parameter for inner in unwrap(optimizer) for parameter in _parameters_of(inner)]
    rates = [group["lr"] for group in getattr(optimizer, "param_groups", ()) if hasattr(group.get("lr"), "_data_ptr")]
    return [*optimizer.parameters, *optimizer.get_parameters(), *rates]


def parameters_in(value: object, name: str) -> dict[str, Any]:
    """Parameters by name, where `value` is a loss scaler (`amp.DynamicLossScaler`), a parameter, or a tuple, list or
    dict of them; else empty. They are saved and restored in place, for whoever else holds them.

    Raises UsageError for a dict that holds other things, too: `name` says which.
    """
    if isinstance(value, Parameter):
        return {value.name: value}
    if isinstance(value, amp.LossScaler):
        return {key: one for key, one in sorted(vars(value).items()) if isinstance(one, Parameter)}
    if isinstance(value, (tuple, list)) and all(isinstance(one, Parameter) for one in value):
        return {one.name: one for one in value}
    if type(value) is dict and any(isinstance(one, Parameter) for one in value.values()):
        if not all(isinstance(one, Parameter) for one in value.values()):
            raise UsageError(
                f"extra[{name!r}] holds parameters and other data.", hint="Give parameters in a dict of their own."
            )
        return {str(key): one for key, one in value.items()}
    return {}


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


class Parameters:
    """Track one rank's parameters. Pointers are reread at each step boundary because `set_data` reallocates."""

    def __init__(
        self,
        found: Sequence[Named],
        *,
        stable: Sequence[str] = (),
        held: Mapping[str, tuple[tuple[int, ...], Box]] | None = None,
        device: bool = False,
    ) -> None:
        """`stable`: patterns of parameters that no optimizer updates and that do not change between updates either.
        `held`: shape of the whole, and this rank's ranges, by name; any other parameter belongs to this rank alone.
        `device`: they do not lie in host memory.

        Raises UnsupportedTensor for a parameter without data, UsageError for a pattern that matches nothing.
        """
        for pattern in stable:
            if not any(fnmatchcase(one.name, pattern) for one in found):
                raise UsageError(f"stable names {pattern!r}, which is no parameter.")
        self.named = list(found)
        self._device = device
        self._parameters = [one.parameter for one in found]
        held = held or {}
        self.sources: list[Source] = []
        for one in found:
            constant = one.updated or _matches(one.name, stable)
            self.sources.append(_source(one, held.get(one.name), constant=constant, device=device))
        self.stored: dict[str, Source] = dict(
            zip(check_entries([source.entry for source in self.sources]), self.sources, strict=True)
        )
        """By the name under which each is stored."""
        self._stable = [index for index, source in enumerate(self.sources) if source.entry.kind == "stable"]
        self.addresses: list[int] = []
        """Of all parameters, at the last `refresh`."""
        self.stale = False
        """A parameter changed its shape or type, or lost its memory: the sources must be created again."""

    @property
    def large_volatile(self) -> list[tuple[str, int]]:
        """Names and bytes of large parameters that are copied while training waits."""
        entries = (source.entry for source in self.sources)
        return [(entry.name, entry.nbytes) for entry in entries if entry.kind == "volatile" and entry.nbytes >= LARGE]

    def found_in(self, saved: Collection[str]) -> dict[str, Source]:
        """Sources by stored name, for a checkpoint of another program: without state of optimizers that it lacks."""
        weights = {one.name for one in self.named if one.weight}
        return {name: source for name, source in self.stored.items() if name in saved or source.entry.name in weights}

    def marks(self) -> list[int]:
        """Addresses of all parameters."""
        return [parameter._data_ptr() for parameter in self._parameters]

    def refresh(self) -> list[Source]:
        """All sources, where they lie now."""
        addresses = self.marks()
        if addresses != self.addresses:
            before = self.addresses or [0] * len(addresses)
            for source, parameter, old, new in zip(self.sources, self._parameters, before, addresses, strict=True):
                if old != new or source.keep is None:
                    if not _describes(source.entry, parameter):
                        self.stale = True
                        return self.sources
                    source.address, source.identity = new, (new,)
                    # The view owns the memory, even when the parameter is given another; of a device it is a copy.
                    source.keep = parameter if self._device else parameter.asnumpy()
            self.addresses = addresses
        return self.sources

    def known(self) -> list[tuple[int, ...]]:
        """Identities of all stable sources at the last `refresh`."""
        return [self.sources[index].identity for index in self._stable]

    def identities(self) -> list[tuple[int, ...]]:
        """Of all stable sources, read again."""
        return [(self._parameters[index]._data_ptr(),) for index in self._stable]

    def remember(self, put: Put) -> Callable[[], list[str]]:
        """See `Checkpointer.remember`. `put` brings bytes to a parameter."""
        kept = [
            (source, parameter, parameter.get_bytes())
            for source, parameter in zip(self.sources, self._parameters, strict=True)
            if source.entry.kind == "volatile"
        ]

        def give_back() -> list[str]:
            self.refresh()
            names = []
            for source, parameter, saved in kept:
                if parameter.get_bytes() != saved:
                    put(source.address, len(saved), partial(_copy, saved))
                    names.append(source.entry.name)
            return names

        return give_back


def _describes(entry: TensorEntry, parameter: Any) -> bool:
    same = (entry.shape, entry.dtype) == (tuple(parameter.shape), tag_of(str(parameter.dtype)))
    return same and bool(parameter._data_ptr() or not entry.nbytes)


def _source(one: Named, part: tuple[tuple[int, ...], Box] | None, *, constant: bool, device: bool) -> Source:
    parameter = one.parameter
    shape, nbytes = tuple(int(size) for size in parameter.shape), int(parameter.nbytes)
    if nbytes and not parameter._data_ptr():
        raise UnsupportedTensor(
            f"parameter {one.name!r} has no memory yet.", hint="Call model.build(...) or init_data() before."
        )
    whole, ranges = part if part is not None else (None, None)
    kind: Kind = "stable" if constant and nbytes > SMALL else "volatile"
    entry = TensorEntry(
        one.name, tag_of(str(parameter.dtype)), shape, nbytes, kind, global_shape=whole, ranges=ranges
    )  # fmt: skip
    return Source(entry, 0, None, int(parameter.itemsize), device=device and nbytes > 0)


def _copy(data: bytes, address: int) -> None:
    ctypes.memmove(address, data, len(data))
