"""Serve the requests of `Machine` inside the emulated machine, as JSON lines on a serial port.

Under emulation, importing baftd costs more than most scenarios. So it is imported once, and processes are forked.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Any

PROGRAMS = {"baftd": "baftd.cli.main", "trainer": "tests.machine.guest.trainer"}
PRELOADED = (
    *PROGRAMS.values(),
    "baftd.daemon.service",
    *(f"baftd.cli.commands.{name}" for name in ("list_", "start", "status", "verify")),
)
PR_SET_DUMPABLE = 4


def enter(
    cgroups: list[str], namespaces: list[str], memory_nodes: str, uid: int, directory: str, settings: dict[str, str]
) -> None:
    """Move this process into a `Context`."""
    for cgroup in cgroups:
        Path(cgroup, "cgroup.procs").write_text(str(os.getpid()))
    for descriptor in [os.open(path, os.O_RDONLY) for path in namespaces]:
        if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
            raise OSError(ctypes.get_errno(), "setns failed")
        os.close(descriptor)
    if memory_nodes:
        numa = ctypes.CDLL("libnuma.so.1")
        numa.numa_parse_nodestring.restype = ctypes.c_void_p
        numa.numa_set_membind(ctypes.c_void_p(numa.numa_parse_nodestring(memory_nodes.encode())))
    os.setgid(uid)
    os.setuid(uid)
    ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 1)  # as after an exec, the user owns the process's files in /proc
    os.chdir(directory)
    os.environ.update({f"BAFTD_{name.upper()}": value for name, value in settings.items()})


def run_program(command: list[str]) -> int:
    """Run one of `PROGRAMS` in this process, or replace the process with any other command."""
    if command[0] not in PROGRAMS:
        os.execvp(command[0], command)
    sys.argv = command
    return sys.modules[PROGRAMS[command[0]]].main()


class Agent:
    """Each method is a request."""

    def __init__(self) -> None:
        self._inputs: dict[int, int] = {}
        self._outputs: dict[int, Path] = {}
        self._exit_codes: dict[int, int] = {}

    def read(self, path: str) -> str:
        return Path(path).read_text()

    def shell(self, script: str) -> tuple[int, str]:
        with tempfile.TemporaryFile("w+", dir="/run") as output:  # a server would keep a pipe open
            code = subprocess.call(["sh", "-ec", script], stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            output.seek(0)
            return code, output.read()

    def start(self, command: list[str], context: dict[str, Any]) -> int:
        reader, writer = os.pipe()
        output, path = tempfile.mkstemp(dir="/run")
        pid = os.fork()
        if pid == 0:
            code = 1
            try:
                for target, source in enumerate((reader, output, output)):
                    os.dup2(source, target)
                os.closerange(3, 1024)
                os.setsid()
                enter(**context)
                code = run_program(command)
            except BaseException:  # noqa: BLE001 - the child must not return to the agent's loop
                traceback.print_exc()
            finally:
                sys.stdout.flush()
                os._exit(code)
        os.close(reader)
        os.close(output)
        self._inputs[pid] = writer
        self._outputs[pid] = Path(path)
        return pid

    def send(self, pid: int, line: str) -> None:
        os.write(self._inputs[pid], f"{line}\n".encode())

    def poll(self, pid: int) -> tuple[int | None, str]:
        if pid not in self._exit_codes:
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                self._exit_codes[pid] = os.waitstatus_to_exitcode(status)
        return self._exit_codes.get(pid), self._outputs[pid].read_text(errors="replace")


def main() -> None:
    gc.disable()
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    agent = Agent()
    port = os.open(sys.argv[1], os.O_RDWR)
    with open(port, closefd=False) as requests, open(port, "w") as replies:
        print(json.dumps({"result": "ready"}), file=replies, flush=True)
        for line in requests:
            method, *arguments = json.loads(line)
            try:
                reply = {"result": getattr(agent, method)(*arguments)}
            except OSError as error:
                reply = {"error": f"{method}{arguments}: {error}"}
            print(json.dumps(reply), file=replies, flush=True)


if __name__ == "__main__":
    main()
