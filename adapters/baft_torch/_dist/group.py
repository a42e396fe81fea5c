"""Determine the rank, world size, attempt ID and parallelism degrees of the job, and open its session."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from baft_client.process._nodes import check_spans_nodes, without_node_ranks
from baft_client.process.group import GroupIdentity, agree_on_identity
from baft_client.session import Session
from baft_torch._device.devices import current_device
from baftd.checkpoint.sharding.mesh import ParallelDescription
from baftd.errors import RankError, UsageError

__all__ = ["broadcast_bytes", "collective_device", "collective_timeout", "identify", "new_session", "resolve_parallel"]


def collective_device(group: Any, preferred: torch.device | None = None) -> torch.device:
    """Return a device whose tensors the process group can communicate: the CPU if possible, or else `preferred`.

    The backend's name does not tell. It is "undefined" after a bare `init_process_group()`, or a list like "cuda:nccl".
    """
    group = torch.distributed.group.WORLD if group is None else group
    types = [device.type for device in group._device_types]
    if not types or "cpu" in types:
        return torch.device("cpu")
    candidates = (getattr(group, "bound_device_id", None), preferred)
    return next((each for each in candidates if each is not None and each.type in types), current_device(types[0]))


def collective_timeout() -> float | None:
    """Return the seconds for which other ranks wait for this one in the default group, or None if there are none."""
    dist = torch.distributed
    if not (dist.is_available() and dist.is_initialized()) or dist.get_world_size() == 1:
        return None
    group: Any = dist.group.WORLD
    try:
        timeout = min(group._get_backend(device).options._timeout for device in group._device_types)
    except (AttributeError, RuntimeError, TypeError, ValueError):  # a backend that does not show its options
        timeout = dist.constants.default_pg_timeout
    return float(timeout.total_seconds())


def identify(
    group: Any = None, rank: int | None = None, world: int | None = None, device: torch.device | None = None
) -> GroupIdentity:
    """Read the rank and world size, and broadcast a random 128-bit attempt ID from the group's rank 0.

    Every rank of the group must call this. Without an initialized group, it returns the arguments unchanged.
    `device` is this rank's accelerator, if it is known.

    Raises:
        RankError: The arguments or the launcher's environment variables conflict with the group.
    """
    dist = torch.distributed
    if not dist.is_available() or not dist.is_initialized():
        if group is not None:
            raise UsageError("attach(group=) got a process group, but torch.distributed is not initialized.")
        return GroupIdentity(rank, world, None)
    group_rank, size = dist.get_rank(group), dist.get_world_size(group)
    if group_rank < 0:
        raise RankError("this process is not a member of the process group passed to attach().")
    if group is None:
        check_spans_nodes(os.environ, group_rank)
        for variable, expected in (("RANK", group_rank), ("WORLD_SIZE", size)):
            value = without_node_ranks(os.environ).get(variable)
            if value is not None and value.strip() != str(expected):
                raise RankError(
                    f"rank mismatch: the launcher set {variable}={value}, but the process group reports {expected}.",
                    hint="Pass the group whose ranks are the job's ranks as attach(group=).",
                )
    return agree_on_identity(group_rank, size, partial(broadcast_bytes, dist, group, device), rank=rank, world=world)


@contextmanager
def new_session(
    job: str,
    group: Any = None,
    rank: int | None = None,
    world: int | None = None,
    *,
    device: torch.device | None = None,
    **options: Any,
) -> Iterator[Session]:
    """Open this rank's session for the block that builds its checkpointer. It is closed only if the block raises.

    Every rank of the group must call this. `options` are passed to `Session.attach`.
    """
    session = Session.attach(job, **identify(group, rank, world, device)._asdict(), framework="torch", **options)
    session._shutdown.shared_counters = partial(_shared_counters, session.world)
    try:
        yield session
    except BaseException:
        session.close()
        raise


def _shared_counters(world: int) -> Any:
    """Return the default group's store, unless all ranks are known to be on this host."""
    dist = torch.distributed
    if world == 1 or not dist.is_available() or not dist.is_initialized():
        return None
    is_one_host = os.environ.get("LOCAL_WORLD_SIZE") == str(dist.get_world_size())
    return None if is_one_host else dist.distributed_c10d._get_default_store()


def broadcast_bytes(dist: Any, group: Any, device: torch.device | None, own: bytes) -> bytes:
    """Return the bytes of the group's rank 0. All ranks must pass the same number of bytes."""
    buffer = torch.tensor(list(own), dtype=torch.uint8, device=collective_device(group, device))
    dist.broadcast(buffer, src=0 if group is None else dist.get_global_rank(group, 0), group=group)
    return bytes(buffer.cpu().tolist())


def resolve_parallel(parallel: str | ParallelDescription | None, session: Session) -> ParallelDescription | None:
    """Parse `attach(parallel=)` or the setting. Raise UsageError if it is invalid or does not match the world size."""
    given = session.settings.parallel if parallel is None else parallel
    if isinstance(given, ParallelDescription):
        return given
    if not isinstance(given, str):
        raise UsageError(
            f"invalid attach(parallel=): expected a string or a ParallelDescription, got {type(given).__name__}.",
            hint='Pass a string such as "tp=2,pp=2,dp=2", or omit it.',
        )
    try:
        return ParallelDescription.parse(given, session.world) if given else None
    except UsageError as error:
        if parallel is not None:
            raise
        raise UsageError(
            error.message, hint=f"{error.hint} Check the `parallel` setting (BAFTD_PARALLEL or baftd.toml).".lstrip()
        ) from None
