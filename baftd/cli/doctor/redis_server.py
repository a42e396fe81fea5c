"""Checks of the Redis server for `baftd doctor`: take readings, then derive findings from them.

Existing data is not modified. Permissions are tested on a temporary key, which is removed afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import re
import secrets
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from redis.exceptions import OutOfMemoryError, ReadOnlyError, RedisError

from baftd.cli.doctor.cluster_limits import check_node_limits, check_redis_limits, read_node_limits
from baftd.cli.doctor.finding import Finding
from baftd.coordination.redis_errors import ServerUnusable, describe_error
from baftd.coordination.redis_link import Address, RedisLink, info_fields
from baftd.coordination.redis_sentinel import SentinelClient, SentinelReply
from baftd.errors import BaftError, Unreachable, UsageError
from baftd.settings import Settings
from baftd.settings.addresses import is_loopback, join_address
from baftd.settings.redis_url import parse_sentinel_url, redis_endpoints
from baftd.text.display import format_bytes

__all__ = ["COMMANDS", "Readings", "check_redis", "evaluate_readings", "take_readings"]

MIN_VERSION = (6, 2)
"""The oldest Redis version that supports the Lua scripts. Valkey reports itself as Redis 7.2."""
SLOW_ROUND_TRIP = 0.005
"""Round-trip seconds above which ranks are affected. Reporting a snapshot takes one round trip."""
_PINGS = 9
_RECENT = 600
"""Seconds since its last heartbeat within which a node counts toward the size of the cluster."""
_WRITE_ERRORS = ("MISCONF", "NOREPLICAS")
"""Error codes of a server that rejects writes. redis-py has no exception classes for them."""

_SCRIPT = "return 1"
COMMANDS: Sequence[tuple[str, ...]] = (
    ("UNLINK", "KEY"),  # first, so that no key is created that cannot be removed
    ("TIME",),
    ("INFO", "server"),
    ("EVAL", _SCRIPT, "1", "KEY"),
    ("EVALSHA", hashlib.sha1(_SCRIPT.encode(), usedforsecurity=False).hexdigest(), "1", "KEY"),
    ("SET", "KEY", "1", "EX", "60"),
    ("GET", "KEY"),
    ("EXISTS", "KEY"),
    ("RENAME", "KEY", "KEY"),
    ("UNLINK", "KEY"),
    ("HSET", "KEY", "a", "1"),
    ("HGET", "KEY", "a"),
    ("HMGET", "KEY", "a"),
    ("HGETALL", "KEY"),
    ("HVALS", "KEY"),
    ("HLEN", "KEY"),
    ("HEXISTS", "KEY", "a"),
    ("HDEL", "KEY", "a"),
    ("ZADD", "KEY", "1", "a"),
    ("ZSCORE", "KEY", "a"),
    ("ZRANGE", "KEY", "0", "-1"),
    ("ZRANGEBYSCORE", "KEY", "0", "1"),
    ("ZREM", "KEY", "a"),
    ("SADD", "KEY", "a"),
    ("SMEMBERS", "KEY"),
    ("SREM", "KEY", "a"),
    ("XADD", "KEY", "*", "n", "1"),
    ("XREAD", "COUNT", "1", "STREAMS", "KEY", "0-0"),
    ("UNLINK", "KEY"),
    ("SMEMBERS", "baft:jobs"),
    ("HLEN", "baft:nodes"),
    ("ZSCORE", "baft:nodes:seen", ""),
)
"""Every command that the daemons or their scripts use, in test order. KEY stands for the temporary key."""

_MIN_SENTINELS = 3
"""The fewest Sentinels that keep a majority when one fails."""


@dataclass(frozen=True)
class Readings:
    """The server's reported state, and the commands that it rejected for this user."""

    info: Mapping[str, str]
    """Fields of INFO: server, persistence, memory, replication, clients."""
    pings: Sequence[float]
    """Round-trip times in seconds."""
    config: Mapping[str, str] = field(default_factory=dict)
    """Results of CONFIG GET. Parameters that this user may not read are missing."""
    refused: Mapping[str, str] = field(default_factory=dict)
    """The server's error for each command that this user may not run, at all or on baftd's keys."""
    nodes: int = 0
    """The number of nodes that have recently sent a heartbeat."""


def check_redis(settings: Settings) -> list[Finding]:
    """Run all Redis checks. The `redis` setting must be set."""
    try:
        address = Address.read(
            settings.redis, settings.redis_password_file, settings.redis_ca, settings.redis_sentinel_password_file
        )
    except UsageError as error:
        return [Finding("redis", "fail", error.message, error.hint or "Use a file that this user can read.")]
    return asyncio.run(_check(address, settings.durable_dir))


async def _check(address: Address, durable_dir: Path | None) -> list[Finding]:
    try:
        sentinel = address.sentinel_client()
    except UsageError as error:
        return [Finding("redis", "fail", error.message, "Correct the `redis` setting.")]
    link = RedisLink(address, clock=time.monotonic, sentinel=sentinel)
    try:
        try:
            readings = await take_readings(link)
            findings = evaluate_readings(address, readings, durable_dir)
            findings += check_node_limits(readings.nodes, read_node_limits())
        except BaftError as error:
            findings = [Finding("redis", "fail", error.message, _connection_advice(link, error))]
        return findings + (await _check_sentinels(sentinel) if sentinel is not None else [])
    finally:
        await link.close()
        if sentinel is not None:
            await sentinel.close()


def _connection_advice(link: RedisLink, error: BaftError) -> str:
    """Choose the advice for a failed request from the error's class and the exception behind it."""
    if link.refused:
        return "Check the user name in `redis` and the password in `redis_password_file`."
    cause = error.__cause__ or error.__context__
    # OpenSSL's text, which redis-py wraps
    is_tls_error = re.search("certificate|ssl", str(cause), re.IGNORECASE) is not None
    # The link raises a plain ConnectionError for a replica.
    is_unusable = type(cause) is ConnectionError or (isinstance(cause, ServerUnusable) and not is_tls_error)
    rejects_writes = isinstance(cause, OutOfMemoryError | ReadOnlyError) or str(cause).startswith(_WRITE_ERRORS)
    if not isinstance(error, Unreachable) or is_unusable or rejects_writes:
        return error.hint
    if is_tls_error:
        return (
            "Set `redis_ca` to the CA certificate that signed the server's certificate. The host name in `redis` must "
            "match the server's certificate."
        )
    return (
        "Check that the server is running and that no firewall blocks this node. Running jobs continue without it, but "
        "no job can start."
    )


async def take_readings(link: RedisLink) -> Readings:
    """Query the server's state and test each command. Raise `Unreachable` or `BaftError` if the server is unusable."""
    info: dict[str, str] = {}
    for section in ("server", "persistence", "memory", "replication", "clients"):
        info |= info_fields(await link.request("INFO", section))
    pings = []
    for _ in range(_PINGS):
        begin = time.perf_counter()
        await _try_command(link, "PING")  # a rejected PING measures the round trip too
        pings.append(time.perf_counter() - begin)
    config: dict[str, str] = {}
    for name in ("appendfsync", "save", "dir", "tcp-backlog", "client-output-buffer-limit"):
        with contextlib.suppress(BaftError):
            reply = await link.request("CONFIG", "GET", name)
            config |= {name: os.fsdecode(reply[1])} if reply else {}
    temporary_key = f"baft:{{doctor-{secrets.token_hex(8)}}}:state"
    refused: dict[str, str] = {}
    for command in _required_commands(link.address):
        try:
            rejection = await _try_command(link, *(temporary_key if word == "KEY" else word for word in command))
        except Unreachable as error:  # out of memory or unable to write; other findings give details
            refused[command[0]] = str(error)
            break
        if rejection:
            refused.setdefault(command[0], rejection)
            if command[0] == "UNLINK":
                break
    return Readings(info, pings, config, refused, 0 if refused else await _count_nodes(link))


async def _count_nodes(link: RedisLink) -> int:
    now = int((await link.request("TIME"))[0])
    return len(await link.request("ZRANGEBYSCORE", "baft:nodes:seen", now - _RECENT, "+inf"))


def _required_commands(address: Address) -> Sequence[tuple[str, ...]]:
    return (*COMMANDS, ("WAIT", "0", "1")) if parse_sentinel_url(address.url) else COMMANDS


async def _try_command(link: RedisLink, *command: str) -> str:
    """Run a command. Return the server's error text, or "" on success."""
    try:
        await link.request(*command)
    except Unreachable:
        raise
    except BaftError as error:
        return str(error.__cause__ or error.__context__ or error)  # the server's own error text
    return ""


def evaluate_readings(address: Address, readings: Readings, durable_dir: Path | None = None) -> list[Finding]:
    """Turn the readings into one finding per topic."""
    return [
        _check_server(address, readings),
        _check_persistence(readings, durable_dir),
        _check_memory(readings.info),
        _check_permissions(address, readings.refused),
        _check_encryption(address),
        _check_replicas(readings.info),
        *check_redis_limits(readings.nodes, readings.info, readings.config),
    ]


def _check_server(address: Address, readings: Readings) -> Finding:
    name = "Valkey" if readings.info.get("server_name") == "valkey" else "Redis"
    version = readings.info.get("valkey_version") or readings.info.get("redis_version", "?")
    seconds = statistics.median(readings.pings)
    text = f"{name} {version} at {address}, responds in {1000 * seconds:.1f} ms"
    numbers = tuple(int(part) for part in re.findall(r"\d+", readings.info.get("redis_version", ""))[:2])
    if numbers < MIN_VERSION:
        return Finding(
            "redis", "fail", text, f"Redis {MIN_VERSION[0]}.{MIN_VERSION[1]} or newer, or Valkey, is required."
        )
    if not readings.info.get("run_id"):
        text += ", but reports no run_id, so the daemons may not notice that it has lost recent writes"
        return Finding("redis", "warn", text, "Use a server whose `INFO server` has this field.")
    if seconds > SLOW_ROUND_TRIP:
        return Finding("redis", "warn", f"{text}: slow", "Run it on the nodes' network, on a lightly loaded host.")
    return Finding("redis", "ok", text)


def _check_persistence(readings: Readings, durable_dir: Path | None) -> Finding:
    name = "redis persistence"
    # The server's mounts are unknown here, so only the layout of `baftd init` is recognized.
    is_shared = durable_dir is not None and readings.config.get("dir") == str(durable_dir.parent / "redis-data")
    if readings.info.get("aof_enabled") != "1":
        scope = "since its last snapshot " if readings.config.get("save") else ""
        text = f"off: coordinator state {scope}is lost when Redis restarts, until the daemons report it again"
        if is_shared:
            return Finding(name, "ok", text)
        advice = "Set `appendonly yes` in redis.conf, with a `dir` that is not on the checkpoints' file system."
        return Finding(name, "warn", text, advice)
    if readings.info.get("aof_last_write_status", "ok") != "ok":
        return Finding(name, "fail", "its append-only file cannot be written", "Check its disk space and its log.")
    if is_shared:
        text = "its data is next to the checkpoints, and no job can restart while that file system is full"
        return Finding(name, "warn", text, "In redis.conf, set `appendonly no`, or set `dir` to another disk.")
    fsync_policy = readings.config.get("appendfsync")
    loss_by_policy = {
        "always": "nothing is lost",
        "everysec": "a host failure loses at most 1 to 2 s of writes",
        "no": "a host failure may lose about 30 s of writes",
    }
    if fsync_policy is None:
        return Finding(name, "ok", "append-only file; the fsync policy is unknown because CONFIG GET is denied")
    advice = "Set `appendfsync everysec`." if fsync_policy == "no" else ""
    return Finding(
        name, "warn" if advice else "ok", f"append-only file, {loss_by_policy.get(fsync_policy, fsync_policy)}", advice
    )


def _check_memory(info: Mapping[str, str]) -> Finding:
    name = "redis memory"
    used, limit = int(info.get("used_memory", 0)), int(info.get("maxmemory", 0))
    policy = info.get("maxmemory_policy", "noeviction")
    if not limit:
        return Finding(name, "ok", f"{format_bytes(used)} used, no limit")
    text = f"{format_bytes(used)} used of {format_bytes(limit)}, {policy}"
    if policy != "noeviction":
        text += ": when memory is full, Redis evicts keys that jobs need"
        return Finding(name, "fail", text, "Set `maxmemory-policy noeviction` in redis.conf.")
    if used >= limit:
        return Finding(name, "fail", f"{text}: full, so it rejects the daemons' reports", "Raise `maxmemory`.")
    if used > 0.9 * limit:
        return Finding(name, "warn", f"{text}: nearly full; it rejects reports when full", "Raise `maxmemory`.")
    return Finding(name, "ok", text)


def _check_permissions(address: Address, refused: Mapping[str, str]) -> Finding:
    sentinel = parse_sentinel_url(address.url)
    user = (sentinel.credentials.partition(":")[0] if sentinel else urlsplit(address.url).username) or "default"
    if not refused:
        return Finding("redis rights", "ok", f"user {user} has all required permissions")
    names, why = ", ".join(refused), next(iter(refused.values()))
    if "permission" not in why.lower():
        return Finding(
            "redis rights", "fail", f"{names} failed ({why})", "See the other findings, and the server's log."
        )
    allow = " ".join(f"+{name.lower()}" for name in sorted({command[0] for command in _required_commands(address)}))
    advice = f"Run `ACL SETUSER {user} ~baft:* +info +ping {allow}`."
    return Finding("redis rights", "fail", f"user {user} may not use {names} ({why})", advice)


def _check_encryption(address: Address) -> Finding:
    if str(address).startswith("rediss"):
        return Finding("redis encryption", "ok", "TLS")
    if all(host == "localhost" or is_loopback(host) for host, _ in redis_endpoints(address.url)):
        return Finding("redis encryption", "ok", "none, and none is needed on this host")
    scheme = "rediss+sentinel" if parse_sentinel_url(address.url) else "rediss"
    advice = f"Configure TLS on the server and use {scheme}://, unless the network is private."
    return Finding(
        "redis encryption", "warn", "none: the password and coordinator state are sent in plain text", advice
    )


def _check_replicas(info: Mapping[str, str]) -> Finding:
    name = "redis replicas"
    replicas = [value for key, value in info.items() if re.fullmatch(r"slave\d+", key)]
    behind = [value for value in replicas if "state=online" not in value]
    if behind:
        return Finding(
            name, "warn", f"{len(behind)} of {len(replicas)} are not online ({behind[0]})", "See their logs."
        )
    if replicas:
        return Finding(name, "ok", f"{len(replicas)} online")
    return Finding(name, "ok", "none: while Redis is down, training continues but no job can start or restore")


async def _check_sentinels(client: SentinelClient) -> list[Finding]:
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
