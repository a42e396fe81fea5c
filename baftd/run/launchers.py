"""How a command learns its node rank under `baftd run --nnodes`.

Every command gets variables, which also reach a launcher inside a wrapper script. A launcher that reads none gets
arguments as well.

`LOCAL_RANK` is never set, because it would keep Lightning from starting its processes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path

from baftd.errors import UsageError
from baftd.limits import FileLimit
from baftd.system.deadline import call_with_deadline
from baftd.system.input_files import read_limited

_RANK_TABLE_LIMIT = FileLimit("a rank table", 64 << 20)
_SERVER_NAME_FIELDS = ("server_id", "pod_ip", "container_ip", "host_ip")


@dataclass(frozen=True)
class Assignment:
    """This node's part in one attempt. All fields but `node_rank` are the same on every node."""

    node_rank: int
    nnodes: int
    host: str
    port: int
    attempt_id: str
    hosts: Sequence[str] = ()
    nodes: Sequence[str] = ()
    """The members' addresses and names, by node rank."""


@dataclass(frozen=True)
class _Launcher:
    """The options of a launcher, spelled with underscores and separated by spaces."""

    name: str
    switches: str = ""
    """Those that take no value."""
    reserved: str = ""
    """Those that conflict with `--nnodes`, in addition to `arguments`."""
    arguments: Mapping[str, str] = field(default_factory=dict)
    """Those that baftd adds, with a format for each value."""


_TORCHRUN = _Launcher(
    "torchrun",
    switches="standalone module no_python run_path virtual_local_rank use_env",
    reserved="nnodes node_rank master_addr master_port rdzv_endpoint rdzv_backend standalone max_restarts",
)
_MSRUN = _Launcher(
    "msrun",
    reserved="rank_table_file",
    arguments={"worker_num": "{workers}", "node_rank": "{node_rank}", "master_addr": "{host}", "master_port": "{port}"},
)
_ACCELERATE = _Launcher(
    "accelerate launch",
    switches="quiet cpu multi_gpu tpu enable_cpu_affinity dynamo_use_fullgraph dynamo_use_dynamic use_deepspeed "
    "dynamo_use_regional_compilation use_fsdp use_parallelism_config use_megatron_lm same_network module no_python "
    "tpu_cluster no_tpu_cluster tpu_use_sudo downcast_bf16 fp8_use_autocast_during_eval debug",
    reserved="max_restarts mpirun_hostfile deepspeed_hostfile",
    arguments={
        "num_machines": "{nnodes}", "machine_rank": "{node_rank}", "main_process_ip": "{host}",
        "main_process_port": "{port}", "rdzv_backend": "static", "deepspeed_multinode_launcher": "standard",
    },
)  # fmt: skip
_PROGRAMS = {
    "torchrun": _TORCHRUN, "torch.distributed.run": _TORCHRUN, "torch.distributed.launch": _TORCHRUN,
    "msrun": _MSRUN, "mindspore.parallel.cluster.run": _MSRUN,
    "accelerate-launch": _ACCELERATE, "accelerate.commands.launch": _ACCELERATE,
}  # fmt: skip
_HARMLESS = {
    "max_restarts": "0", "standalone": "0", "rdzv_backend": "static", "rdzv_endpoint": "",
    "deepspeed_multinode_launcher": "standard",
}  # fmt: skip
_OVERWRITTEN = ("nnodes", "node_rank", "master_addr", "master_port")
"""The options whose `PET_` variables `configure` replaces. Kubeflow Trainer sets them in every pod."""
_HEARTBEAT_VARIABLES = ("MS_RETRY_INTERVAL_LOWER", "MS_RETRY_INTERVAL_UPPER")
MAX_WORKERS_FOR_FAST_HEARTBEATS = 64
"""At one heartbeat per second, so many load MindSpore's scheduler as 256 do by default."""
_OUTER_RANKS = re.compile(
    r"RANK|WORLD_SIZE|SLURM_(PROCID|NTASKS|NPROCS|STEP_NUM_TASKS)|(PMI|(OMPI|MV2)_COMM_WORLD)_(RANK|SIZE)"
)
"""The numbering of whatever started `baftd run`. It counts spares, and frameworks would detect and prefer it."""


def check_conflicts(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Raise `UsageError` if the command or its environment decides something that `--nnodes` decides."""
    if (program := command[0].rpartition("/")[2]) in ("deepspeed", "mpirun", "mpiexec", "srun"):
        raise UsageError(
            f"{program} chooses its own nodes, which conflicts with `baftd run --nnodes`.",
            hint="Start one `baftd run` on each node, with a command such as `torchrun --nproc-per-node 8 train.py`.",
        )
    launcher, start = _find_launcher(command)
    given: list[tuple[str, str, str | None]] = []
    if launcher is not None:
        for name in (*launcher.reserved.split(), *launcher.arguments):
            if option := _find_option(launcher, command[start:], name):
                given.append((name, f"the option {option[0]} of {launcher.name}", option[1]))
    if launcher is _MSRUN:
        _local_workers(command[start:])
    else:
        variables = {name: f"PET_{name.upper()}" for name in _TORCHRUN.reserved.split() if name not in _OVERWRITTEN}
        given += [(name, f"the variable {key}", environment.get(key)) for name, key in variables.items()]
    if conflicts := [source for name, source, value in given if value not in (None, _HARMLESS.get(name))]:
        raise UsageError(
            "`baftd run --nnodes` chooses the nodes, their ranks and their rendezvous, and restarts the job. That "
            f"conflicts with {' and '.join(conflicts)}.",
            hint=f"Remove {'them' if conflicts[1:] else 'it'}, or omit --nnodes from `baftd run`.",
        )


def configure(
    command: Sequence[str],
    environment: Mapping[str, str],
    assignment: Assignment,
    report: Callable[[str], None] = lambda _: None,
) -> tuple[list[str], dict[str, str]]:
    """Return the command and the environment for one attempt. Call `check_conflicts` first."""
    launcher, start = _find_launcher(command)
    rank, nnodes, host, port = str(assignment.node_rank), str(assignment.nnodes), assignment.host, str(assignment.port)
    variables = {name: value for name, value in environment.items() if not _OUTER_RANKS.fullmatch(name)}
    shared = {"NODE_RANK": rank, "NNODES": nnodes, "MASTER_ADDR": host, "MASTER_PORT": port}
    variables |= {prefix + name: value for prefix in ("", "BAFT_", "PET_") for name, value in shared.items()}
    if ":" in host:
        variables["PET_MASTER_ADDR"] = f"[{host}]"  # torchrun appends the port
    variables["BAFT_ATTEMPT_ID"] = assignment.attempt_id
    if variables.get("BAFTD_INCARNATION"):  # not by default, because it allows only one attach() per job
        variables["BAFTD_INCARNATION"] = assignment.attempt_id
    if launcher not in (_TORCHRUN, _MSRUN):  # the command may be the node's only trainer
        address = f"{variables['PET_MASTER_ADDR']}:{port}"
        variables |= {"RANK": rank, "WORLD_SIZE": nnodes, "JAX_COORDINATOR_ADDRESS": address}
    for name in ("RANK_TABLE_FILE", "MINDSPORE_HCCL_CONFIG_PATH"):
        if variables.get(name) and not _keeps_rank_table(name, variables[name], assignment, report):
            del variables[name]
    if launcher is _ACCELERATE and nnodes != "1" and not _find_option(_ACCELERATE, command[start:], "num_processes"):
        report(
            f"warning: devices may stay idle. Accelerate divides num_processes among the {nnodes} nodes, and by "
            "default counts only one node's devices. Pass --num_processes with the total of all nodes."
        )
    workers = assignment.nnodes * (_local_workers(command[start:]) if launcher is _MSRUN else 1)
    formats = launcher.arguments if launcher else {}
    added = [f"--{name}={value.format(workers=workers, **vars(assignment))}" for name, value in formats.items()]
    return [*command[:start], *added, *command[start:]], variables


def _keeps_rank_table(name: str, path: str, assignment: Assignment, report: Callable[[str], None]) -> bool:
    if not assignment.attempt_id:  # a spare is preparing, and no table fits both it and the member that it replaces
        return False
    try:
        servers = _read_servers(Path(path))
    except (OSError, ValueError) as error:
        report(f"warning: cannot check {name}={path}: {error}. Unset it if the ranks fail to connect.")
        return True
    if problem := _find_disagreement(servers, assignment.nnodes, assignment.nodes, assignment.hosts):
        report(f"this attempt runs without {name}={path}, because {problem}.")
    return not problem


def _read_servers(path: Path) -> list[set[str]]:
    """Return the addresses and names of each server, in the order of their ranks. Raises `OSError` or `ValueError`."""
    try:
        servers = json.loads(call_with_deadline(path, lambda: read_limited(path, _RANK_TABLE_LIMIT)))["server_list"]
        servers = sorted(servers, key=lambda server: min(int(device["rank_id"]) for device in server["device"]))
    except (KeyError, TypeError, OverflowError, RecursionError) as error:
        raise ValueError("it has no server_list with a rank_id for each device") from error
    if not servers:
        raise ValueError("its server_list is empty")
    return [{str(server[name]) for name in _SERVER_NAME_FIELDS if server.get(name)} for server in servers]


def _find_disagreement(servers: Sequence[set[str]], nnodes: int, nodes: Sequence[str], hosts: Sequence[str]) -> str:
    """Return how an Ascend rank table contradicts the members' names and addresses, or "".

    MindSpore and torch_npu would prefer the table to the assigned node ranks. The answer is the same on every node.
    """
    if len(servers) != nnodes:
        return f"its number of servers is {len(servers)}, not {nnodes}"
    if set().union(*servers).isdisjoint([*nodes, *hosts]):  # it uses another network, so its order is unknown
        return ""
    for rank, (server, node, host) in enumerate(zip_longest(servers, nodes, hosts)):
        if server.isdisjoint((node, host)):
            return f"it does not have {node} at node rank {rank}"
    return ""


def is_launcher(command: Sequence[str]) -> bool:
    """Return True if the command is one of the launchers that baftd knows."""
    return _find_launcher(command)[0] is not None


def is_msrun(command: Sequence[str]) -> bool:
    """Return True if the command's launcher is msrun."""
    return _find_launcher(command)[0] is _MSRUN


def shorter_waits(command: Sequence[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which a small job under msrun gets through `init()` sooner.

    Its workers learn that all have registered only at their next heartbeat, by default after 3 to 5 s.
    """
    launcher, start = _find_launcher(command)
    if launcher is not _MSRUN or any(name in environment for name in _HEARTBEAT_VARIABLES):
        return {}
    _, workers = _find_option(_MSRUN, command[start:], "worker_num") or ("", "8")  # msrun's default
    is_small = workers.isdecimal() and int(workers) <= MAX_WORKERS_FOR_FAST_HEARTBEATS
    return dict.fromkeys(_HEARTBEAT_VARIABLES, "1") if is_small else {}


def torchrun_option(command: Sequence[str], environment: Mapping[str, str], name: str) -> str | None:
    """Return the value that torchrun gets for an option, from the command or else from its variable."""
    launcher, start = _find_launcher(command)
    option = _find_option(_TORCHRUN, command[start:], name) if launcher is _TORCHRUN else None
    return option[1] if option else environment.get(f"PET_{name.upper()}")


def _find_launcher(command: Sequence[str]) -> tuple[_Launcher | None, int]:
    """Return the launcher and the index of its first argument. It may follow a prefix such as `env` or `numactl`."""
    in_python = False
    for index, word in enumerate(command):
        name = word.rpartition("/")[2].removeprefix("-m")
        if name in _PROGRAMS:
            return _PROGRAMS[name], index + 1
        if name == "accelerate" and "launch" in command[index + 1 : index + 2]:
            return _ACCELERATE, index + 2
        is_script = in_python and not word.startswith("-") and command[index - 1] not in ("-X", "-W")
        if is_script or name.endswith((".py", ".sh")):
            break
        in_python = in_python or bool(re.fullmatch(r"python[\d.]*", name))
    return None, 0


def _find_option(launcher: _Launcher, arguments: Sequence[str], name: str) -> tuple[str, str] | None:
    """Return the spelling and the value of an option's last use before the script. argparse accepts any prefix."""
    options = _parse_options(launcher, arguments)[0]
    matches = [(flag, value) for flag, value in options if name.startswith(flag[2:].replace("-", "_"))]
    return matches[-1] if matches else None


def _parse_options(launcher: _Launcher, arguments: Sequence[str]) -> tuple[list[tuple[str, str]], list[str]]:
    """Return the long options with their values, and the rest of the arguments, which begins with the script."""
    found, words = [], list(arguments)
    while words and words[0].startswith("-") and words[0] != "--":
        flag, equals, value = words.pop(0).partition("=")
        prefix, is_long = flag[2:].replace("-", "_"), flag.startswith("--")
        if is_long:
            takes_value = not any(switch.startswith(prefix) for switch in launcher.switches.split())
        else:
            takes_value = flag[-1] in "rt"
        if takes_value and not equals and words and not words[0].startswith("--"):
            value = words.pop(0)
        if is_long:
            found.append((flag, value))
    return found, words


def _local_workers(arguments: Sequence[str]) -> int:
    flag, value = _find_option(_MSRUN, arguments, "local_worker_num") or ("", "8")  # msrun's default
    if not value.isdecimal() or not int(value):
        raise UsageError(f"the option {flag} of msrun is {value!r}.", hint="Give the number of workers on each node.")
    return int(value)


def with_log_directory(command: Sequence[str], directory: Path) -> list[str]:
    """Return a command in which torchrun or msrun keeps its ranks' logs in `directory`, whatever its options."""
    launcher, start = _find_launcher(command)
    if launcher not in (_TORCHRUN, _MSRUN):
        return list(command)
    assert launcher is not None
    end = len(command) - len(_parse_options(launcher, command[start:])[1])
    return [*command[:end], f"--log_dir={directory}", *command[end:]]


def rank_command(command: Sequence[str], environment: Mapping[str, str]) -> list[str] | None:
    """Return how torchrun or msrun starts a rank, or None for another command and for a rank that may not be Python."""
    launcher, start = _find_launcher(command)
    if launcher not in (_TORCHRUN, _MSRUN):
        return None
    assert launcher is not None
    script = [word for word in _parse_options(launcher, command[start:])[1] if word != "--"]
    if launcher is _MSRUN:
        return script if script[:1] in (["python"], ["python3"], ["pytest"]) else ["python", *script]
    is_unusual = any(torchrun_option(command, environment, name) is not None for name in ("no_python", "run_path"))
    return None if is_unusual or "PYTHON_EXEC" in environment else ["python", *script]
