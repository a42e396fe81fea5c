"""Construction of the coordinator and its checkpoint policy from the settings."""

from __future__ import annotations

from collections.abc import Callable

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.coordination.inprocess import InProcessCoordinator
from baftd.coordination.interface import Coordinator
from baftd.coordination.owner import Owner
from baftd.daemon.runtime.state_store import StateStore
from baftd.settings import Settings

__all__ = ["format_policy", "make_coordinator", "policy_from_settings"]


def make_coordinator(
    settings: Settings,
    *,
    durable: bool,
    state: StateStore,
    random_bits: Callable[[], int],
    clock: Callable[[], float],
) -> Coordinator:
    """Create the coordinator: Redis if the settings name a server, otherwise in-process.

    `durable` is whether a durable tier is configured. Raises `UsageError`.
    """
    policy = policy_from_settings(settings, durable=durable)
    if not settings.redis:
        return InProcessCoordinator(state.path, policy=policy, files=state, random_bits=random_bits, clock=clock)
    from baftd.coordination.redis_coordinator import RedisCoordinator  # the import costs 0.1 s and 10 MB
    from baftd.coordination.redis_link import Address

    return RedisCoordinator(
        Address.read(
            settings.redis, settings.redis_password_file, settings.redis_ca, settings.redis_sentinel_password_file
        ),
        policy=policy,
        lease=settings.node_lease,
        random_bits=random_bits,
        clock=clock,
        owner=Owner(state.path, state, "redis"),
    )


def policy_from_settings(settings: Settings, *, durable: bool) -> CommitPolicy:
    """Build the checkpoint policy from the settings. `durable` is whether a durable tier is configured."""
    every = settings.durable_every
    return CommitPolicy(
        interval=settings.first_interval,
        interval_fixed=settings.interval is not None and bool(settings.interval.steps),
        copies=bool(settings.redis),
        copies_seconds=settings.copies_every,
        durable=durable,
        durable_steps=every.steps or None,
        durable_seconds=every.seconds or None,
    )


def format_policy(settings: Settings) -> str:
    """Format the policy for display. Nodes also compare this string to detect differing settings."""
    every = settings.shown("durable_every") if settings.durable_place else "off"
    words = {"interval": settings.shown("interval"), "durable_every": every}
    words |= {name: settings.shown(name) for name in ("redundancy", "bulk_tls")}
    return ", ".join(f"{name} {value}" for name, value in words.items())
