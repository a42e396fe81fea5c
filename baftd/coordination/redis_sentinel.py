"""Find the primary of a Redis Sentinel service.

redis-py's `Sentinel.discover_master` believes the first Sentinel that answers, which may be one that missed a failover.
This module queries the same clients concurrently and takes the answer with the highest configuration epoch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import Sentinel
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, NoPermissionError, RedisError, ResponseError

from baftd.coordination.cancellation import cancel_and_wait
from baftd.coordination.redis_errors import ServerUnusable, describe_error
from baftd.settings.addresses import join_address
from baftd.settings.redis_url import SentinelUrl

__all__ = ["SentinelClient", "SentinelReply"]

_STRAGGLER_TIMEOUT = 0.1
"""Seconds to wait for the remaining Sentinels once a majority has named a primary."""


@dataclass(frozen=True)
class SentinelReply:
    """One Sentinel's view of the service, or the reason why it gave none."""

    sentinel: str
    primary: tuple[str, int] | None = None
    config_epoch: int = -1
    """Increases with every failover."""
    error: str = ""
    hint: str = ""
    """Set if the error is one of configuration, which retrying cannot fix."""


class SentinelClient:
    """Tracks the primary of one service. Use it from a single event loop."""

    def __init__(self, url: SentinelUrl, options: Mapping[str, Any]) -> None:
        """Create the client without connecting. `options` are redis-py's arguments for each Sentinel connection."""
        self.url = url
        self.primary: tuple[str, int] | None = None
        """The primary as of the last successful `refresh`."""
        self.run_id = ""
        """ID of the server process that was last found at an address that the Sentinels had just named."""
        self._config_epoch = -1
        options = {**options, "decode_responses": True, "retry": Retry(NoBackoff(), 0)}
        manager = Sentinel(url.sentinels, sentinel_kwargs=options)
        self._clients: dict[str, Any] = {
            join_address(*address): client for address, client in zip(url.sentinels, manager.sentinels, strict=True)
        }

    async def refresh(self) -> tuple[str, int]:
        """Update and return `primary`. Raise `ServerUnusable` if no Sentinel names one."""
        replies = await self.query(wait_for_all=False)
        newest = max(replies, key=lambda reply: (reply.config_epoch, reply.primary == self.primary))
        if newest.primary is None:
            errors = "; ".join(f"{reply.sentinel}: {reply.error}" for reply in replies)
            hint = next((reply.hint for reply in replies if reply.hint), "")
            raise ServerUnusable(
                f"no Sentinel names a primary ({errors})",
                hint=hint or "Check that the Sentinels are running and that this node can reach them.",
                misconfigured=bool(hint),
            )
        if self.primary is None or newest.config_epoch >= self._config_epoch:
            self.primary, self._config_epoch = newest.primary, newest.config_epoch
        return self.primary

    def report_failure(self) -> None:
        """Accept any configuration epoch again because the primary failed. Reinstalled Sentinels count from zero."""
        self._config_epoch = -1

    async def query(self, *, wait_for_all: bool = True) -> Sequence[SentinelReply]:
        """Return the Sentinels' replies in URL order. Without `wait_for_all`, a slow minority is left out."""
        tasks = [asyncio.ensure_future(self._query_one(name)) for name in self._clients]
        try:
            pending = set(tasks)
            while pending:
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                answers = sum(task.done() and task.result().primary is not None for task in tasks)
                if pending and not wait_for_all and 2 * answers > len(tasks):
                    await asyncio.wait(pending, timeout=_STRAGGLER_TIMEOUT)
                    break
            return [task.result() for task in tasks if task.done()]
        finally:
            await cancel_and_wait(*tasks)

    async def services(self, sentinel: str) -> list[str]:
        """Return the names of the services that a Sentinel monitors. Raises redis-py's errors."""
        return sorted(await self._clients[sentinel].sentinel_masters())

    async def check_quorum(self, sentinel: str) -> str:
        """Return why a Sentinel could not authorize a failover, or "" if it could."""
        try:
            # The async `sentinel_ckquorum` of redis-py 5.0 raises TypeError.
            await self._clients[sentinel].execute_command("SENTINEL", "CKQUORUM", self.url.service)
        except (RedisError, OSError, asyncio.TimeoutError) as error:
            return describe_error(error)
        return ""

    async def promotable_replicas(self, sentinel: str) -> list[str]:
        """Return the addresses of the replicas that a Sentinel could promote. Raises redis-py's errors."""
        return [
            join_address(replica["ip"], replica["port"])
            for replica in await self._clients[sentinel].sentinel_slaves(self.url.service)
            if not (replica["is_sdown"] or replica["is_disconnected"]) and int(replica["slave-priority"])
        ]

    async def close(self) -> None:
        """Close the connections."""
        for client in self._clients.values():
            await client.connection_pool.disconnect()

    async def _query_one(self, name: str) -> SentinelReply:
        client, service = self._clients[name], self.url.service
        try:
            services = await client.sentinel_masters()
            # During a failover, only this command already names the promoted replica.
            address = await client.execute_command("SENTINEL GET-MASTER-ADDR-BY-NAME", service)
        except (AuthenticationError, NoPermissionError, ResponseError) as error:
            if "unknown command" in str(error):
                hint = "List the Sentinels' addresses (usually port 26379) in `redis`, not those of the data servers."
                return SentinelReply(name, error="it is not a Sentinel", hint=hint)
            hint = (
                "Set `redis_sentinel_password_file` if, and only if, the Sentinels require a password, and add "
                "`?sentinel_username=USER` to `redis` for an ACL user. The credentials in the URL and in "
                "`redis_password_file` are for the data servers."
            )
            return SentinelReply(name, error=f"it rejected the user or password ({error})", hint=hint)
        except (RedisError, OSError, asyncio.TimeoutError) as error:
            return SentinelReply(name, error=describe_error(error).rstrip("."))
        if service not in services or address is None:
            hint = f"Use the name from `sentinel monitor` in `redis`. Monitored: {', '.join(services) or 'nothing'}."
            return SentinelReply(name, error=f"it does not monitor the service {service!r}", hint=hint)
        return SentinelReply(name, (address[0], int(address[1])), int(services[service]["config-epoch"]))
