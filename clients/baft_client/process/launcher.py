"""Detection of this process's rank, world size, attempt ID and launch from the launcher's environment.

The variables of different launchers are cross-checked, and missing values are never guessed: a process that wrongly
assumed rank 0 would overwrite another rank's checkpoint.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Mapping
from pathlib import PurePath

from msgspec import Struct

from baft_client.process._nodes import check_spans_nodes, without_node_ranks
from baftd.checkpoint.model import launch
from baftd.checkpoint.model.ids import MAX_WORLD, check_incarnation
from baftd.errors import RankError
from baftd.supervision.environment import LAUNCHER_VARIABLE, RESTART_VARIABLE

__all__ = [
    "INCARNATION_VARIABLE",
    "LAUNCHERS",
    "RankInfo",
    "find_attempt_id",
    "find_launch",
    "find_rank",
    "new_attempt_id",
]

INCARNATION_VARIABLE = "BAFTD_INCARNATION"
LAUNCH_ID_VARIABLE = "BAFT_LAUNCH_ID"
"""Identifies a launch whose scheduler gives no sign of a restart. In Kubernetes, it is the UID of the Job."""

_SLURM_INTERACTIVE_STEP = "4294967290"
"""SLURM_STEP_ID of the shell that salloc opens."""


class Launcher(Struct, frozen=True):
    """The environment variables of one launcher. In `rank` and `world`, the first variable that is set is used."""

    name: str
    rank: tuple[str, ...]
    world: tuple[str, ...]
    outer: bool = False
    """Whether it often starts one process per node that runs another launcher, so that its rank may not apply."""
    inner: str = ""
    """A variable whose presence proves that this launcher started this process directly."""


LAUNCHERS: tuple[Launcher, ...] = (
    Launcher("torchrun", ("RANK",), ("WORLD_SIZE",), inner="TORCHELASTIC_RUN_ID"),
    Launcher("Open MPI", ("OMPI_COMM_WORLD_RANK",), ("OMPI_COMM_WORLD_SIZE",), inner="OMPI_COMM_WORLD_RANK"),
    Launcher("MVAPICH", ("MV2_COMM_WORLD_RANK",), ("MV2_COMM_WORLD_SIZE",), inner="MV2_COMM_WORLD_RANK"),
    Launcher("MPICH or Intel MPI", ("PMI_RANK",), ("PMI_SIZE",), inner="PMI_RANK"),
    Launcher("Horovod", ("HOROVOD_RANK",), ("HOROVOD_SIZE",), inner="HOROVOD_RANK"),
    Launcher("MindSpore", ("RANK_ID", "MS_NODE_ID"), ("RANK_SIZE", "MS_WORKER_NUM"), inner="MS_NODE_ID"),
    Launcher("Slurm", ("SLURM_PROCID",), ("SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", "SLURM_NPROCS"), outer=True),
)
"""Checked in this order. All launchers that are present must agree, except an outer one that ran an inner one."""


class RankInfo(Struct, frozen=True):
    """The rank and world size of this process."""

    rank: int
    world: int
    source: str
    """Origin of the values for the log, such as "torchrun (RANK, WORLD_SIZE)" or "attach(rank=, world=)"."""
    launched: bool
    """False if no launcher was detected and rank 0 of 1 was assumed."""


def find_rank(
    environ: Mapping[str, str], *, rank: int | None = None, world: int | None = None, incarnation: str | None = None
) -> RankInfo:
    """Return the rank and world size from the arguments, or else from the launcher, or else rank 0 of 1.

    Args:
        environ: The process environment.
        rank: Explicit rank. Requires `world`.
        world: Explicit world size. Requires `rank`.
        incarnation: The attempt ID that the caller shares between its ranks, if any.

    Raises:
        RankError: Only one of the two values is set, a value is invalid, or launchers disagree.
    """
    if rank is not None or world is not None:
        if rank is None or world is None:
            missing, given = ("rank", f"world={world}") if rank is None else ("world", f"rank={rank}")
            raise RankError(f"attach() was given {given} but no {missing}.", hint=f"Give {missing}= as well.")
        return _checked(rank, world, "attach(rank=, world=)", launched=True)
    if any(launcher.inner in environ for launcher in LAUNCHERS):
        environ = without_node_ranks(environ)
    found = [answer for launcher in LAUNCHERS if not launcher.outer and (answer := _read_launcher(launcher, environ))]
    inner = [launcher for launcher, _ in found if launcher.inner and launcher.inner in environ]
    if not inner:
        expects_peers = not found and bool(incarnation or environ.get(INCARNATION_VARIABLE))
        task = _slurm_task_variables(environ, expects_peers=expects_peers)
        found += [answer for launcher in LAUNCHERS if launcher.outer and (answer := _read_launcher(launcher, task))]
    elif inner[0].name == "torchrun":  # mpirun and msrun start torchrun, never the other way round
        found = [(launcher, info) for launcher, info in found if launcher is inner[0]]
    if not found:
        return RankInfo(rank=0, world=1, source="the default, as no launcher variable is set", launched=False)
    first = found[0][1]
    for _, other in found[1:]:
        if (other.rank, other.world) != (first.rank, first.world):
            raise RankError(
                f"conflicting launcher variables: {first.source} says rank {first.rank} of {first.world}, "
                f"{other.source} says rank {other.rank} of {other.world}.",
                hint="Unset the stale launcher variables, or pass attach(rank=, world=).",
            )
    check_spans_nodes(environ, first.rank)
    return first


def _slurm_task_variables(environ: Mapping[str, str], *, expects_peers: bool) -> Mapping[str, str]:
    """Return Slurm's variables if srun started this process as a task, and none otherwise.

    A batch script and an salloc shell also have SLURM_PROCID=0, but their SLURM_NTASKS is the size of the allocation.
    """
    slurm = {name: value.strip() for name, value in environ.items() if name.startswith("SLURM_") and value.strip()}
    step, allocation = slurm.get("SLURM_STEP_NUM_TASKS", ""), slurm.get("SLURM_NTASKS", "")
    inherited = step.isdecimal() and allocation.isdecimal() and int(step) > int(allocation)  # sbatch from a task
    if inherited or slurm.get("SLURM_STEP_ID") == _SLURM_INTERACTIVE_STEP:
        slurm.pop("SLURM_STEP_NUM_TASKS", None)
    # Slurm always sets SLURM_TASK_PID. Without it, a wrapper such as `docker run -e` forwarded only some variables,
    # and the absence of the step's says nothing.
    forwarded = expects_peers and "SLURM_TASK_PID" not in slurm
    is_task = "SLURM_STEP_NUM_TASKS" in slurm or slurm.get("SLURM_PROCID") != "0" or forwarded
    return slurm if is_task else {}


def _read_launcher(launcher: Launcher, environ: Mapping[str, str]) -> tuple[Launcher, RankInfo] | None:
    rank_name = next((name for name in launcher.rank if environ.get(name, "").strip()), None)
    world_name = next((name for name in launcher.world if environ.get(name, "").strip()), None)
    if launcher.name == "MindSpore":
        if environ.get("MS_ROLE", "MS_WORKER") != "MS_WORKER":
            raise RankError(
                f"this process is not a worker: MS_ROLE is {environ['MS_ROLE']}.",
                hint="Attach in the worker processes.",
            )
        if rank_name == "MS_NODE_ID" and not environ["MS_NODE_ID"].strip().isdecimal():
            rank_name = None  # an arbitrary node name: only MindSpore's process group knows the rank
    if rank_name is None and world_name is None:
        return None
    if rank_name is None or world_name is None:
        have = rank_name or world_name
        lack = " or ".join(launcher.world if world_name is None else launcher.rank)
        if launcher.outer and rank_name is None:
            return None  # SLURM_NTASKS alone describes an allocation, not this process
        raise RankError(
            f"the environment is incomplete: {launcher.name} sets {have}={environ[have or '']} but {lack} is missing.",
            hint="Set it, or pass attach(rank=, world=); a missing rank does not default to 0.",
        )
    numbers = []
    for name in (rank_name, world_name):
        text = environ[name].strip()
        if not text.isascii() or not text.isdecimal():
            raise RankError(
                f"{name}={environ[name]!r} is not a non-negative integer (set by {launcher.name}).",
                hint="Correct it, or pass attach(rank=, world=).",
            )
        numbers.append(int(text))
    source = f"{launcher.name} ({rank_name}, {world_name})"
    return launcher, _checked(numbers[0], numbers[1], source, launched=True)


def _checked(rank: int, world: int, source: str, *, launched: bool) -> RankInfo:
    if not 1 <= world <= MAX_WORLD:
        raise RankError(f"invalid world size {world} ({source}).", hint=f"Use 1 to {MAX_WORLD}.")
    if not 0 <= rank < world:
        raise RankError(
            f"rank {rank} is outside the range 0 to {world - 1} ({source}).",
            hint="Ranks count from 0 across all nodes.",
        )
    return RankInfo(rank=rank, world=world, source=source, launched=launched)


def new_attempt_id(random_bytes: Callable[[int], bytes] = secrets.token_bytes) -> str:
    """Return a new attempt ID: 128 random bits in hexadecimal."""
    return random_bytes(16).hex()


def find_attempt_id(
    environ: Mapping[str, str],
    world: int,
    *,
    given: str | None = None,
    random_bytes: Callable[[int], bytes] = secrets.token_bytes,
) -> str:
    """Return the attempt ID from the environment, or else `given`, or else a new one for a single-rank job.

    Raises:
        RankError: There are several ranks and no shared ID. No launcher variable reliably identifies an attempt.
        UsageError: The ID is not 32 lowercase hexadecimal digits.
    """
    if environ.get(INCARNATION_VARIABLE):
        return check_incarnation(environ[INCARNATION_VARIABLE].strip())
    if given is not None:
        return check_incarnation(given)
    if world == 1:
        return new_attempt_id(random_bytes)
    raise RankError(
        f"the {world} ranks need a shared attempt ID that identifies this run of the job, but none was provided.",
        hint=f"Set {INCARNATION_VARIABLE} to the output of `openssl rand -hex 16` on all ranks, with a new value for "
        "each run, or attach after the framework's process group is initialized.",
    )


def find_launch(environ: Mapping[str, str], stage: int) -> launch.Launch:
    """Return the launchers that may restart this process. See `baftd.checkpoint.model.launch`."""
    counts = {
        name: int(text) if (text := environ.get(name, "")).isdecimal() else 0
        for name in ("TORCHELASTIC_RESTART_COUNT", RESTART_VARIABLE, "SLURM_RESTART_COUNT")
    }
    launchers = []
    # torchrun does not count the restarts that other nodes cause, and its run ID is often a constant. But each agent
    # has a directory with a random name: <directory>/attempt_<count>/<local rank>/error.json.
    error_file = PurePath(environ.get("TORCHELASTIC_ERROR_FILE", ""))
    if error_file.match("*/attempt_*/*/error.json"):
        launchers.append(launch.Launcher(_short_id("agent", str(error_file.parents[2]))))
    elif run_id := environ.get("TORCHELASTIC_RUN_ID"):
        launchers.append(launch.Launcher(_short_id("torchrun", run_id), counts["TORCHELASTIC_RESTART_COUNT"]))
    if supervisor := environ.get(LAUNCHER_VARIABLE):
        launch_id, _, revision = supervisor.partition(":")
        launchers.append(launch.Launcher(_short_id("baftd", launch_id), counts[RESTART_VARIABLE], _short_id(revision)))
    if slurm_job := environ.get("SLURM_JOB_ID"):
        launchers.append(launch.Launcher(_short_id("slurm", slurm_job), counts["SLURM_RESTART_COUNT"]))
    if given := environ.get(LAUNCH_ID_VARIABLE):
        launchers.append(launch.Launcher(_short_id("given", given)))
    return launch.Launch(tuple(launchers), stage, may_repeat=any(counts.values()) or bool(given))


def _short_id(*parts: str) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]
