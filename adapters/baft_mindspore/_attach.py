"""Attaching a training run to the daemon of its node."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import mindspore as ms
from mindspore import amp, nn

from baft_client.adapter.extra import ExtraState
from baft_client.session import Session
from baft_mindspore._checkpointer import Checkpointer
from baft_mindspore._framework import SCHEDULERS
from baft_mindspore._group import identify
from baft_mindspore._layout import Parts, lives_here, parts_of
from baft_mindspore._optimizers import check_optimizer
from baft_mindspore._parallel import GRAPH_PARALLEL, parallel_of
from baft_mindspore._parameters import Named, Parameters, parameters_in
from baft_mindspore._registry import StateRegistry
from baft_mindspore._schedule import idle_of_profile, schedule_of
from baft_mindspore._transport import transport_for
from baft_mindspore._values import from_tree, to_tree
from baftd.checkpoint.serialization.state_tree import validate
from baftd.errors import UsageError
from baftd.formats.mindspore_saved import encode_cuts

if TYPE_CHECKING:
    from baftd.settings import Settings

__all__ = ["attach", "scalers_of"]


def attach(
    network: Any,
    optimizer: Any,
    *,
    job: str,
    extra: Mapping[str, Any] | None = None,
    stable: Sequence[str] = (),
    strategy: str | Path | Sequence[str | Path] | None = None,
    profile: str | Path | None = None,
    rank: int | None = None,
    world: int | None = None,
    strict: bool | None = None,
    audit: int | None = None,
    settings: Settings | None = None,
    launches: bool = True,
) -> Checkpointer:
    """Attach a training loop of your own to the daemon of this node. Call it on every rank, after communication is
    initialised and the optimizer made; in (semi-)auto parallel jobs after the network is compiled.

    network: a cell with all parameters of this rank. optimizer: an optimizer, a cell that wraps one, or a list.
    extra: loss scalers (`amp.DynamicLossScaler`), parameters that no cell holds (one, or a tuple, list or dict of them:
        gradients accumulated over several steps), objects with state_dict() and load_state_dict(), dicts of data,
        learning rate schedulers, other cells.
    stable: patterns of parameters that no optimizer updates and that never change (frozen weights).
    strategy: strategy file of this rank, the merged one, or one for each stage or rank. Needed only where the compiled
        network does not say how it is cut. profile: what MindSpore's profiler wrote in an earlier run
        (`step_trace_time.csv` or its directory), to know how long the rank waits in a step.
    rank, world: checked against MindSpore's communication and the launcher; read from them when left out.
    strict: raise at the next call what is otherwise only logged (None: as in the settings). audit: compare every byte
        of every N-th snapshot at its fence.
    launches: the next step begins when `step()` returns; False: `launch()` says when.

    Raises UsageError and its kin (UnsupportedTensor, StateTreeError, RankError, JobNameError, SettingsError,
    LayoutError), Degraded where the library of a device is missing.
    """
    if not isinstance(network, nn.Cell):
        raise UsageError(f"network is a {type(network).__name__}, not a mindspore.nn.Cell.")
    optimizers = list(optimizer) if isinstance(optimizer, (list, tuple)) else [optimizer]
    for one in optimizers:
        check_optimizer(one)
    given = dict(extra or {})
    others = {name: value for name, value in given.items() if parameters_in(value, name) or _is_walked(value)}
    by_value = {name: value for name, value in given.items() if name not in others}
    extras = ExtraState(by_value, to_tree=to_tree, from_tree=from_tree)
    graph = ms.get_context("mode") == ms.GRAPH_MODE
    transport = transport_for(
        str(ms.get_context("device_target")),
        graph=graph,
        device=int(ms.get_context("device_id")),
        optimizer=optimizers[0] if optimizers else None,
        environ=os.environ,
    )
    identity = identify(rank, world)
    session = Session.attach(
        job, **identity._asdict(), settings=settings, strict=strict, framework="mindspore", audit=audit
    )  # fmt: skip
    try:
        parallel = parallel_of(network)
        device = transport.copier is not None

        def layout(found: Sequence[Named]) -> Parts:
            return parts_of(
                {one.name: tuple(one.parameter.shape) for one in found},
                session.rank,
                session.world,
                parallel,
                updated={one.name for one in found if one.updated},
                layouts=network.parameter_layout_dict,
                strategy=_paths(strategy),
            )

        def register(found: Sequence[Named]) -> Parameters:
            local = [
                one
                for one in found
                if not (one.passing and parallel.mode in GRAPH_PARALLEL)
                and (not isinstance(one.parameter, ms.Parameter) or lives_here(one.parameter, parallel, graph=graph))
            ]
            return Parameters(local, stable=stable, held=layout(found).held, device=device)

        registry = StateRegistry(network, optimizers, others, by_value, register, device=device)
        validate(registry.state_dict())
        found = registry.found
        parts = layout(found)
        session.device = transport.copier
        session.stages, session.coordinates = parts.stages, dict(parts.coordinates)
        idle = 0.0 if profile is None else idle_of_profile(Path(profile), session.rank)
        session.schedule = schedule_of(parallel, session.rank, session.world, idle)
        return Checkpointer(
            session,
            registry,
            optimizers,
            extras,
            strategy=encode_cuts(parts.cuts, parallel.stages) if parts.cuts else b"",
            copier=transport.copier,
            alike={one.name for one in found if not one.updated} if parallel.mode == "data_parallel" else (),
            hooks=not graph,
            launches=launches,
        )
    except BaseException:
        session.close()
        raise


def _is_walked(value: object) -> bool:
    """Return True for a scheduler or a cell with parameters, unless it defines its own state_dict()."""
    if isinstance(value, nn.Cell):
        return type(value).state_dict is nn.Cell.state_dict and bool(value.state_dict())
    return isinstance(value, SCHEDULERS) and not hasattr(value, "state_dict")


def _paths(strategy: str | Path | Sequence[str | Path] | None) -> Path | list[Path] | None:
    if strategy is None or isinstance(strategy, (str, Path)):
        return None if strategy is None else Path(strategy)
    return [Path(one) for one in strategy]


def scalers_of(network: Any) -> dict[str, Any]:
    """Loss scalers that cells hold as plain attributes, by "<cell>.<attribute>"."""
    found = {}
    for place, cell in network.cells_and_names():
        for attribute, value in vars(cell).items():
            if isinstance(value, amp.LossScaler):
                found[f"{place}.{attribute}".lstrip(".")] = value
    return found
