"""The rules that price a replication round and space rounds out. The daemon and capacity planning share them."""

from __future__ import annotations

from baftd.scheduling.cost.slowdown import host_factors

__all__ = ["MAX_REPLICATION_PERIOD", "replication_slowdown", "replication_spacing"]

DEVICE_SLOWDOWN = 0.005
"""A round uses none of an accelerator's cores or memory bandwidth. This is an assumption, not a measurement."""
MAX_REPLICATION_PERIOD = 300.0
"""Most seconds between replications that the budget can ask for."""


def replication_slowdown(cpu_share: float, scarcity: float, *, on_device: bool) -> float:
    """Return the fraction of training time that is lost while a round runs, before step times correct it.

    Waiting for the network costs nothing, and the rest is priced like any other copy during computation.

    Args:
        cpu_share: The fraction of the host's cores that a round uses.
        scarcity: How scarce the host's cores are, from 0 to 1.
        on_device: Whether the ranks compute on accelerators.
    """
    return DEVICE_SLOWDOWN if on_device else host_factors(scarcity).outside * min(1.0, cpu_share)


def replication_spacing(round_cost: float, planned: float, used: float) -> float:
    """Return the seconds between the starts of rounds that each cost `round_cost` seconds of training.

    Replication gets the part of the `planned` overhead that is not `used` otherwise, and at least a quarter.
    """
    share = max(planned - used, planned / 4)
    return min(round_cost / share, MAX_REPLICATION_PERIOD) if share > 0 else 0.0
