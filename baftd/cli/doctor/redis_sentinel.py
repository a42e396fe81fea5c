"""Checks of a Redis Sentinel service for `baftd doctor`: agreement on the primary, quorum and replicas."""

from __future__ import annotations

import asyncio

from redis.exceptions import RedisError

from baftd.cli.doctor.finding import Finding
from baftd.coordination.redis_errors import describe_error
from baftd.coordination.redis_sentinel import SentinelClient, SentinelReply
from baftd.settings.addresses import join_address

__all__ = ["check_sentinels"]

_MIN_SENTINELS = 3
"""The fewest Sentinels that keep a majority when one fails."""


async def check_sentinels(client: SentinelClient) -> list[Finding]:
    """Check the Sentinels, their quorum and their replicas. Return nothing if no Sentinel names a primary."""
    replies = await client.query()
    newest = max(replies, key=lambda reply: reply.config_epoch)
    if newest.primary is None:  # the `redis` finding has the reasons
        return []
    return [
        _check_agreement(list(replies), newest.primary),
        await _check_quorum(client, newest.sentinel),
        await _check_failover(client, newest.sentinel),
    ]


def _check_agreement(replies: list[SentinelReply], primary: tuple[str, int]) -> Finding:
    name = "redis sentinels"
    others = [reply for reply in replies if reply.primary != primary]
    text = f"{len(replies) - len(others)} of {len(replies)} name the primary {join_address(*primary)}"
    if others:
        details = "; ".join(
            f"{reply.sentinel}: {f'it names {join_address(*reply.primary)}' if reply.primary else reply.error}"
            for reply in others
        )
        advice = next((reply.hint for reply in others if reply.hint), "Check those Sentinels and their logs.")
        return Finding(name, "warn", f"{text} ({details})", advice)
    if len(replies) < _MIN_SENTINELS:
        return Finding(name, "warn", text, f"Run at least {_MIN_SENTINELS} Sentinels, and list them all in `redis`.")
    return Finding(name, "ok", text)


async def _check_quorum(client: SentinelClient, sentinel: str) -> Finding:
    name = "redis quorum"
    problem = await client.check_quorum(sentinel)
    if not problem:
        return Finding(name, "ok", "enough Sentinels are up to authorize a failover")
    if problem.startswith("NOQUORUM"):
        advice = "Start the missing Sentinels. After removing one for good, run `SENTINEL RESET` on the others."
        return Finding(name, "fail", f"no failover is possible: {problem}", advice)
    return Finding(name, "warn", f"unknown: {sentinel}: {problem}", "Allow this user `+sentinel|ckquorum`.")


async def _check_failover(client: SentinelClient, sentinel: str) -> Finding:
    name = "redis failover"
    try:
        replicas = await client.promotable_replicas(sentinel)
    except (RedisError, OSError, asyncio.TimeoutError) as error:
        text = f"unknown: {sentinel}: {describe_error(error)}"
        return Finding(name, "warn", text, "Allow this user `+sentinel|slaves`.")
    if not replicas:
        advice = "Start a replica of the primary, with a `replica-priority` other than 0."
        return Finding(name, "fail", "the Sentinels have no replica to promote", advice)
    return Finding(name, "ok", f"the Sentinels can promote {', '.join(replicas)}")
