"""What a node does before it offers itself for an attempt: check its health, and find its devices and an endpoint."""

from __future__ import annotations

import contextlib
import errno
import glob
import random
import select
import socket
import time
from collections.abc import Callable, Mapping

from baftd.errors import TryAgain
from baftd.run.attempt import Attempt
from baftd.run.monitor import POLL_INTERVAL, Outcome
from baftd.settings import format_duration
from baftd.system import syscalls

CHECK_TIMEOUT = 300.0
"""Seconds after which a health check has failed. Tools such as nvidia-smi hang on a broken device."""
PORTS = range(20000, 30000)
"""Below Linux's ephemeral ports, so that no outgoing connection takes the chosen one before the launcher does."""
DEVICE_VARIABLES = (
    "CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES", "ASCEND_RT_VISIBLE_DEVICES", "ASCEND_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "SLURM_JOB_GPUS", "SLURM_STEP_GPUS",
)  # fmt: skip


def find_devices(environment: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Return `RunReport.devices`: the lists in the variables that select devices, and a container's device files."""
    lists = {name: environment.get(name, "all").replace(" ", "") for name in DEVICE_VARIABLES}
    # A range such as "0-3" cannot be compared with a list, and "void" leaves the choice to the container's runtime.
    found = {
        name: tuple(one for one in text.split(",") if one not in ("", "-1"))
        for name, text in lists.items()
        if text not in ("all", "void") and not (text[:1].isdigit() and "-" in text) and text.isascii()
    }
    files = (*glob.glob("/dev/nvidia[0-9]*"), *glob.glob("/dev/davinci[0-9]*"))
    return found | ({"files": files} if files else {})


def check_health(command: str, environment: Mapping[str, str], is_canceled: Callable[[], bool]) -> str:
    """Run a shell command, and return why it has failed, or "" if it has passed."""
    with open(syscalls.memfd_create("health-check"), "rb", buffering=0) as output:
        check = Attempt(["/bin/sh", "-c", command], environment, directory=None, grace=1.0, output=output.fileno())
        with contextlib.closing(check):
            deadline = time.monotonic() + CHECK_TIMEOUT
            while check.pid not in check.exits:
                if is_canceled() or check.shim_died:
                    return "it was interrupted"
                if time.monotonic() >= deadline:
                    return f"it did not finish within {format_duration(CHECK_TIMEOUT)}"
                select.select([check], [], [], POLL_INTERVAL)
                check.poll()
        output.seek(max(0, output.tell() - 4096))
        last = output.read(4096).decode(errors="replace").strip().rpartition("\n")[2][:300]
    outcome = Outcome.of_exit("it", check.exits[check.pid])
    return outcome.description + (f" ({last})" if last else "") if outcome.status else ""


def choose_endpoint(daemon_host: str, previous_port: int) -> tuple[str, int]:
    """Return this process's address on the daemons' network, which differs in a pod, and a new free port."""
    family, kind, _, _, address = socket.getaddrinfo(daemon_host, PORTS[0], type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as route:
        route.connect(address)  # sends nothing
        host = route.getsockname()[0]
    for port in set(random.sample(PORTS, 100)) - {previous_port}:
        with socket.socket(family) as probe:
            try:
                probe.bind(("", port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                return host, port
    raise TryAgain(f"no TCP port from {PORTS[0]} to {PORTS[-1]} is free.", hint="`ss -tlnp` shows what uses them.")
