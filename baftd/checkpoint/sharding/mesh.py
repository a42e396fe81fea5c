"""Device meshes, and the rank layout of tensor, pipeline, data, context and expert parallelism.

`ParallelDescription` uses the terms and rank order of Megatron (megatron.core.parallel_state.RankGenerator). An order
lists the axes from fastest-varying to slowest. Dense layers use tp, cp, dp and pp. Expert layers use etp, ep, edp
(their own data parallelism) and pp, over the same ranks and in the same order.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from math import prod

import numpy as np
import numpy.typing as npt

from baftd.checkpoint.model.ids import MAX_WORLD
from baftd.errors import UsageError

__all__ = ["DEFAULT_ORDER", "Mesh", "ParallelDescription"]

DEFAULT_ORDER = "tp-cp-ep-dp-pp"
_ORDER_AXES = ("tp", "cp", "ep", "dp", "pp")
_INTEGER_FIELDS = ("tp", "pp", "dp", "cp", "ep", "etp", "vpp", "zero")


@dataclass(frozen=True)
class Mesh:
    """A grid of ranks with named axes, such as `Mesh((("pp", 2), ("dp", 4)))`.

    Args:
        axes: (name, size) for each axis, slowest-varying first.
        ranks: The ranks in row-major order, if they are not 0, 1, 2, ... (PyTorch's DeviceMesh allows any order).

    Raises:
        UsageError: The names, sizes or ranks are invalid.
    """

    axes: tuple[tuple[str, int], ...]
    ranks: tuple[int, ...] | None = None

    def __post_init__(self) -> None:
        names = [name for name, _ in self.axes]
        for name, size in self.axes:
            if not name or names.count(name) > 1:
                raise UsageError(f"invalid mesh axes {names}: the name {name!r} is empty or not unique.")
            if size < 1:
                raise UsageError(f"invalid size for mesh axis {name!r}: expected at least 1, got {size}.")
        if self.size > MAX_WORLD:
            raise UsageError(f"a mesh of {self.size} ranks exceeds the limit of {MAX_WORLD}.")
        if self.ranks is not None:
            if len(self.ranks) != self.size:
                raise UsageError(f"a mesh of {self._describe()} needs {self.size} ranks, got {len(self.ranks)}.")
            if len(set(self.ranks)) != self.size or min(self.ranks) < 0:
                raise UsageError(f"the ranks of a mesh of {self._describe()} must be distinct and non-negative.")

    def _describe(self) -> str:
        return " x ".join(f"{name} {size}" for name, size in self.axes) or "no axes"

    @property
    def size(self) -> int:
        """The number of ranks."""
        return prod(size for _, size in self.axes)

    @property
    def shape(self) -> tuple[int, ...]:
        """The size of each axis, slowest-varying first."""
        return tuple(size for _, size in self.axes)

    def axis(self, name: str) -> int:
        """Return the index of the axis `name`.

        Raises:
            UsageError: The mesh has no such axis.
        """
        for index, (known, _) in enumerate(self.axes):
            if known == name:
                return index
        raise UsageError(f"the mesh {self._describe()} has no axis {name!r}.")

    @cached_property
    def grid(self) -> npt.NDArray[np.int64]:
        """The ranks as an array of `shape`."""
        flat = np.arange(self.size) if self.ranks is None else np.array(self.ranks, dtype=np.int64)
        return flat.astype(np.int64).reshape(self.shape)

    @cached_property
    def _flat_indices(self) -> Mapping[int, int]:
        return {rank: index for index, rank in enumerate(self.grid.ravel().tolist())}

    def coordinates(self, rank: int) -> dict[str, int]:
        """Return the coordinate of `rank` on each axis, in axis order.

        Raises:
            UsageError: The rank is not in the mesh.
        """
        index = self._flat_indices.get(rank)
        if index is None:
            raise UsageError(f"rank {rank} is not in the mesh {self._describe()}.")
        coordinates: dict[str, int] = {}
        for name, size in reversed(self.axes):
            index, coordinates[name] = divmod(index, size)
        return dict(reversed(coordinates.items()))

    def groups(self, *names: str) -> tuple[tuple[int, ...], ...]:
        """Return the groups of ranks that differ only along the axes `names`.

        Returns:
            One group for each position on the other axes. Groups and their ranks are in mesh order.

        Raises:
            UsageError: The mesh has no such axis.
        """
        selected = [self.axis(name) for name in dict.fromkeys(names)]
        others = [index for index in range(len(self.axes)) if index not in selected]
        length = prod(self.shape[index] for index in selected)
        rows = self.grid.transpose([*others, *sorted(selected)]).reshape(-1, length)
        return tuple(tuple(row) for row in rows.tolist())


@dataclass(frozen=True)
class ParallelDescription:
    """The degrees of parallelism of a job, in Megatron's terms. `tp * cp * dp * pp` is the world size.

    Args:
        tp: The tensor-parallel degree.
        pp: The pipeline-parallel degree.
        dp: The data-parallel degree.
        cp: The context-parallel degree.
        ep: The expert-parallel degree. Experts are distributed over it, within the `tp * cp * dp` ranks of a stage.
        etp: The tensor-parallel degree of expert layers. None means `tp`.
        vpp: The model chunks per pipeline rank, for interleaved schedules.
        zero: The ZeRO stage: 0 shards nothing, 1 the optimizer state, 2 also gradients, 3 also parameters.
        order: The axes joined by "-", fastest-varying first. Axes of size 1 may be omitted.

    Raises:
        UsageError: The values are invalid or inconsistent.
    """

    tp: int = 1
    pp: int = 1
    dp: int = 1
    cp: int = 1
    ep: int = 1
    etp: int | None = None
    vpp: int = 1
    zero: int = 0
    order: str = DEFAULT_ORDER

    def __post_init__(self) -> None:
        for name in ("tp", "pp", "dp", "cp", "ep", "vpp"):
            if getattr(self, name) < 1:
                raise UsageError(f"parallel description: {name} must be at least 1, got {getattr(self, name)}.")
        if self.etp is not None and self.etp < 1:
            raise UsageError(f"parallel description: etp must be at least 1, got {self.etp}.")
        if not 0 <= self.zero <= 3:
            raise UsageError(f"parallel description: zero must be 0, 1, 2 or 3, got {self.zero}.")
        if self.world > MAX_WORLD:
            raise UsageError(
                f"parallel description: {self._describe()} gives {self.world} ranks, more than {MAX_WORLD}."
            )
        axes = self.order.split("-")
        if sorted(set(axes)) != sorted(axes) or not set(axes) <= set(_ORDER_AXES):
            raise UsageError(
                f"parallel description: order {self.order!r} must consist of "
                f"{', '.join(_ORDER_AXES)}, each at most once.",
                hint=f"Megatron's default is {DEFAULT_ORDER!r}.",
            )
        for name in _ORDER_AXES:
            if getattr(self, name) > 1 and name not in axes:
                raise UsageError(
                    f"parallel description: {name} = {getattr(self, name)}, but order {self.order!r} lacks it."
                )
        if self.vpp > 1 and self.pp == 1:
            raise UsageError(f"parallel description: vpp = {self.vpp} needs pp of 2 or more.")
        inner = self.tp * self.cp * self.dp
        if inner % (self.expert_tp * self.ep):
            raise UsageError(
                f"parallel description: ep {self.ep} x etp {self.expert_tp} does not divide the {inner} ranks of a "
                f"pipeline stage ({self._describe()}).",
                hint="ep must divide dp * cp (times tp, where etp is smaller).",
            )
        if self.has_experts and self.dense.groups("pp") != self.expert.groups("pp"):
            raise UsageError(
                f"parallel description: order {self.order!r} would put expert and dense layers in different "
                f"pipelines ({self._describe()}, ep {self.ep}, etp {self.expert_tp}).",
                hint="Use an order that ends with pp.",
            )

    def _describe(self) -> str:
        return " x ".join(f"{name} {getattr(self, name)}" for name in ("tp", "cp", "dp", "pp"))

    @classmethod
    def parse(cls, text: str, world: int | None = None) -> ParallelDescription:
        """Parse a description such as `"tp=8,pp=16,dp=16,order=tp-cp-ep-dp-pp"`.

        Args:
            text: NAME=VALUE pairs separated by commas. Omitted degrees are 1.
            world: The expected world size. If given, an omitted `dp` is derived from it.

        Raises:
            UsageError: A name is unknown, a value is not a number, or the degrees do not multiply to `world`.
        """
        given: dict[str, str] = {}
        for part in text.replace(";", ",").split(","):
            if not part.strip():
                continue
            name, sign, value = (piece.strip() for piece in part.partition("="))
            if not sign or name not in (*_INTEGER_FIELDS, "order") or name in given:
                raise UsageError(
                    f"parallel description {text!r}: cannot parse {part.strip()!r}.",
                    hint=f"Write NAME=NUMBER once for each of {', '.join(_INTEGER_FIELDS)}, and order={DEFAULT_ORDER}.",
                )
            given[name] = value
        order = given.pop("order", DEFAULT_ORDER)
        numbers: dict[str, int] = {}
        for name, value in given.items():
            if not (value.isascii() and value.isdigit() and len(value) < 10):
                raise UsageError(f"parallel description {text!r}: {name} = {value!r} is not a number.")
            numbers[name] = int(value)
        if world is not None and "dp" not in numbers:
            others = max(1, prod(numbers.get(name, 1) for name in ("tp", "pp", "cp")))
            if world % others:
                ranks = f"{world} rank{'s' * (world != 1)}"
                raise UsageError(f"parallel description {text!r}: tp x pp x cp = {others} does not divide {ranks}.")
            numbers["dp"] = world // others
        description = cls(order=order, **numbers)
        if world is not None and description.world != world:
            there = "is 1 rank" if world == 1 else f"are {world} ranks"
            raise UsageError(
                f"parallel description {text!r}: {description._describe()} = {description.world}, but there {there}."
            )
        return description

    @property
    def world(self) -> int:
        """The number of ranks."""
        return self.tp * self.cp * self.dp * self.pp

    @property
    def expert_tp(self) -> int:
        """The tensor-parallel degree of expert layers."""
        return self.tp if self.etp is None else self.etp

    @property
    def has_experts(self) -> bool:
        """True if expert layers are distributed differently from dense layers."""
        return self.ep > 1 or self.expert_tp != self.tp

    @property
    def edp(self) -> int:
        """The data-parallel degree of expert layers."""
        return self.tp * self.cp * self.dp // (self.expert_tp * self.ep)

    @property
    def virtual_stages(self) -> int:
        """The number of model chunks in the whole pipeline."""
        return self.pp * self.vpp

    @cached_property
    def dense(self) -> Mesh:
        """The mesh of dense layers. It always has the axes tp, cp, dp and pp, slowest-varying first."""
        return self._mesh({"tp": self.tp, "cp": self.cp, "dp": self.dp, "pp": self.pp}, {})

    @cached_property
    def expert(self) -> Mesh:
        """The mesh of expert layers. It always has the axes etp, ep, edp and pp, slowest-varying first."""
        sizes = {"tp": self.expert_tp, "ep": self.ep, "dp": self.edp, "pp": self.pp}
        return self._mesh(sizes, {"tp": "etp", "dp": "edp"})

    def _mesh(self, sizes: Mapping[str, int], renamed: Mapping[str, str]) -> Mesh:
        axes = [axis for axis in self.order.split("-") if axis in sizes]
        # Omitted axes have size 1, or are the slowest of those that remain.
        axes += [axis for axis in sizes if axis not in axes]
        return Mesh(tuple((renamed.get(axis, axis), sizes[axis]) for axis in reversed(axes)))

    def coordinates(self, rank: int) -> dict[str, int]:
        """Return the rank's tp, cp, dp and pp coordinates and, with expert parallelism, also ep, etp and edp."""
        coordinates = self.dense.coordinates(rank)
        if self.has_experts:
            coordinates |= self.expert.coordinates(rank)
        return coordinates

    def stages(self, rank: int) -> tuple[int, ...]:
        """Return the rank's virtual stages. Chunk c of pipeline rank p is stage c * pp + p."""
        pipeline_rank = self.dense.coordinates(rank)["pp"]
        return tuple(chunk * self.pp + pipeline_rank for chunk in range(self.vpp))

    def ranks_of_stage(self, stage: int) -> tuple[int, ...]:
        """Return the ranks that hold a virtual stage, in ascending order.

        Raises:
            UsageError: The stage does not exist.
        """
        if not 0 <= stage < self.virtual_stages:
            raise UsageError(f"stage {stage} is not one of the {self.virtual_stages} stages.")
        along = self.dense.axis("pp")
        return tuple(np.sort(self.dense.grid.take(stage % self.pp, axis=along).ravel()).tolist())

    def data_parallel_groups(self) -> tuple[tuple[int, ...], ...]:
        """Return the groups of ranks that hold the same dense parameters, which differ only in dp and cp."""
        return self.dense.groups("dp", "cp")

    def expert_data_parallel_groups(self) -> tuple[tuple[int, ...], ...]:
        """Return the groups of ranks that hold the same expert parameters, which differ only in edp."""
        return self.expert.groups("edp")
