"""Give an edited schedule the learning rates that it would have had at its saved position.

Many schedulers compute each rate from the previous one, so replacing their arguments is not enough: a cosine that has
reached zero would stay there. A schedule that cannot be evaluated at a position is only scaled by its base rate. Any
factor that the script or a further scheduler has applied on top of a schedule is kept.
"""

from __future__ import annotations

import warnings
from bisect import bisect_right
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from math import isclose, prod
from typing import Any

from torch.optim import lr_scheduler

from baft_torch._restore.settings import assign

__all__ = ["recomputing_rates"]


@contextmanager
def recomputing_rates(
    groups: Sequence[dict[str, Any]],
    bases: Mapping[int, tuple[float, float]],
    schedulers: Sequence[Any],
    replaced: Container[int],
) -> Iterator[None]:
    """Update the rates of `groups` after the block has edited them or their schedulers.

    Args:
        groups: The affected parameter groups.
        bases: The old and the new base rate of those whose base changes, by `id()`.
        schedulers: All schedulers of those groups, including nested ones.
        replaced: The `id()` of those that have loaded the state of another class.
    """
    children = {id(child) for each in schedulers for child in getattr(each, "_schedulers", ())}
    roots = [each for each in schedulers if id(each) not in children]
    current = [float(group["lr"]) for group in groups]
    before = [[_saved_rates(leaf, is_replaced=id(leaf) in replaced) for leaf in _active(root)] for root in roots]
    yield
    after = [[_evaluate(leaf) for leaf in _active(root)] for root in roots]
    known = [pair for pair in zip(before, after, strict=True) if all(pair[0]) and all(pair[1])]
    for group, rate in zip(groups, current, strict=True):
        unchanged = float(group.get("initial_lr", rate))
        old_base, new_base = bases.get(id(group), (unchanged, unchanged))
        old = _combine(old_base, [rates[id(group)] for each, _ in known for rates in each if id(group) in rates])
        new = _combine(new_base, [rates[id(group)] for _, each in known for rates in each if id(group) in rates])
        assign(group, "lr", new if not old or isclose(rate, old, rel_tol=1e-6) else rate * (new / old))
    for scheduler in schedulers:
        if hasattr(scheduler, "_last_lr"):
            scheduler._last_lr = [float(group["lr"]) for group in scheduler.optimizer.param_groups]


def _combine(base: float, rates: Sequence[float]) -> float:
    """Return the rate under several schedules that each multiply the base."""
    if len(rates) == 1:
        return rates[0]
    return base * prod(rate / base for rate in rates) if base else 0.0


def _active(scheduler: Any) -> list[Any]:
    """Return the innermost schedulers that set the present rate, after moving them to where the milestones put them."""
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        index = bisect_right(scheduler._milestones, scheduler.last_epoch)
        child = scheduler._schedulers[index]
        child.last_epoch = scheduler.last_epoch - (scheduler._milestones[index - 1] if index else 0)
        return _active(child)
    if isinstance(scheduler, lr_scheduler.ChainedScheduler):
        return [leaf for child in scheduler._schedulers for leaf in _active(child)]
    return [scheduler]


def _has_closed_form(scheduler: Any) -> bool:
    return hasattr(scheduler, "_get_closed_form_lr") and type(scheduler).get_lr.__module__ == lr_scheduler.__name__


def _saved_rates(scheduler: Any, *, is_replaced: bool) -> dict[int, float]:
    """Return what the saved schedule alone has made of the rates. Its functions may have been edited since."""
    has_closed_form = _has_closed_form(scheduler) and not is_replaced
    return _by_group(scheduler, scheduler._get_closed_form_lr() if has_closed_form else vars(scheduler).get("_last_lr"))


def _evaluate(scheduler: Any) -> dict[int, float]:
    """Return the rates at the scheduler's position, or nothing if they depend on the earlier ones."""
    if _has_closed_form(scheduler):
        return _by_group(scheduler, scheduler._get_closed_form_lr())
    if isinstance(scheduler, lr_scheduler.CosineAnnealingWarmRestarts):
        _find_cycle(scheduler)
    get_lr = getattr(type(scheduler), "get_lr", None)
    is_deepspeeds = hasattr(scheduler, "last_batch_iteration")
    is_torchs = isinstance(scheduler, lr_scheduler.LRScheduler) and get_lr is not lr_scheduler.LRScheduler.get_lr
    if not (is_torchs or is_deepspeeds):
        return {}
    results = []
    for previous in (1.0, 2.0):
        for group in scheduler.optimizer.param_groups:
            assign(group, "lr", previous)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "To get the last learning rate")
            results.append(_by_group(scheduler, copy(scheduler).get_lr()))
    return results[0] if results[0] == results[1] else {}


def _find_cycle(scheduler: Any) -> None:
    position, length = scheduler.last_epoch, scheduler.T_0
    while position >= length:
        position -= length
        length *= scheduler.T_mult
    scheduler.T_cur = position + scheduler.T_cur % 1  # step() also takes fractions of an epoch
    scheduler.T_i = length


def _by_group(scheduler: Any, rates: Sequence[Any] | None) -> dict[int, float]:
    groups = scheduler.optimizer.param_groups
    return {id(group): float(rate) for group, rate in zip(groups, rates or (), strict=False)}
