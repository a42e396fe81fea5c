"""Boot the machines that scripts/prepare_machines.sh builds, and run processes in them.

A machine has no network card and shares no directory with the host. While it computes, its clock counts instructions,
so a busy host does not use up baftd's timeouts.
"""

from __future__ import annotations

import compileall
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import ROOT, wait_until

TIMEOUT = 1200
"""Seconds on the host for any one wait."""
DISK_BYTES = 512 << 20
BOARDS = {
    "x86_64": ("pc", "Westmere", "ttyS0"),  # QEMU emulates AVX slowly
    "aarch64": ("virt", "neoverse-n1", "ttyAMA0"),  # ARMv8.2, like the Kunpeng 920 of Ascend servers
}
KERNEL_ARGUMENTS = "quiet panic=-1 cryptomgr.notests init_on_alloc=0 mitigations=off norandmaps noreplace-smp"
"""A panic ends the emulator. The other arguments save time."""


def wait_for(ready: Callable[[], object], what: str, pause: float = 0.2) -> None:
    """Wait for a condition in a machine, where each poll is expensive."""
    wait_until(ready, what, timeout=TIMEOUT, pause=pause)


@dataclass(frozen=True)
class Context:
    """Where and how a process runs in the machine. `memory_nodes` acts like `numactl --membind`."""

    cgroups: Sequence[str] = ()
    namespaces: Sequence[str] = ()
    memory_nodes: str = ""
    uid: int = 0
    directory: str = "/"
    settings: Mapping[str, str] = field(default_factory=dict)

    def with_settings(self, **settings: str) -> Context:
        return replace(self, settings={**self.settings, **settings})


@dataclass
class Process:
    """A process in the machine. `code` and `output` are as of the last poll."""

    machine: Machine = field(repr=False)
    command: Sequence[str]
    pid: int
    code: int | None = None
    output: str = field(default="", repr=False)

    def is_running(self) -> bool:
        if self.code is None:
            self.code, self.output = self.machine.request("poll", self.pid)
        return self.code is None

    def wait(self) -> int | None:
        wait_for(lambda: not self.is_running(), f"the end of {self}")
        return self.code

    def wait_for_output(self, text: str, count: int = 1) -> None:
        wait_for(lambda: not self.is_running() or self.output.count(text) >= count, f"{text!r} from {self}")
        assert self.output.count(text) >= count, f"{self} has ended:\n{self.output}"

    def kill(self) -> int | None:
        if self.is_running():
            self.machine.shell(f"kill -KILL {self.pid}")
        return self.wait()


class Machine:
    """An emulated machine with one CPU. Only its `disks`, from /dev/vdc on, keep their contents between boots."""

    def __init__(
        self,
        directory: Path,
        *,
        cpu: str = "x86_64",
        node_mib: Sequence[int] = (1536,),
        disks: int = 0,
        checkout: Path = ROOT,
    ) -> None:
        """Create the disks in `directory`. Skip the test if the machine is not installed.

        `node_mib` gives the memory of each NUMA node. The extensions in `checkout` must have been built for `cpu`.
        """
        self._images = Path(sys.prefix, "tools", f"machine-{cpu}").resolve()
        if not (self._images / ".installed").exists():
            pytest.skip(f"no {cpu} machine: scripts/test.sh --prepare --full builds it or names what it needs")
        self._directory = directory
        self._cpu = cpu
        self._node_mib = node_mib
        self._power = ExitStack()
        self._processes: list[Process] = []
        self.disks = [directory / f"disk-{index}.img" for index in range(disks)]
        for disk in self.disks:
            disk.touch()
            os.truncate(disk, DISK_BYTES)
        self._pack(checkout)

    def _pack(self, checkout: Path) -> None:
        tree = self._directory / "tree"
        for part in ("baftd", "clients/baft_client", "tests/machine/guest"):
            shutil.copytree(checkout / part, tree / part)
        assert compileall.compile_dir(tree, quiet=1)
        mkfs = shutil.which("mkfs.ext4") or "/sbin/mkfs.ext4"
        subprocess.run([mkfs, "-qd", tree, self._directory / "checkout.img", "256M"], check=True, timeout=TIMEOUT)
        shutil.rmtree(tree)

    def _command(self, port: int) -> list[str]:
        board, model, console = BOARDS[self._cpu]
        command = ["setpriv", "--pdeathsig=KILL", f"qemu-system-{self._cpu}", "-machine", board, "-cpu", model]
        command += ["-nodefaults", "-nic", "none", "-display", "none", "-no-reboot", "-icount", "shift=0"]
        command += ["-kernel", f"{self._images}/kernel", "-initrd", f"{self._images}/initrd"]
        command += ["-append", f"console={console} {KERNEL_ARGUMENTS}", "-serial", "file:console.log"]
        command += ["-device", "virtio-serial-pci", "-chardev", f"socket,id=agent,fd={port}"]
        command += ["-device", "virtserialport,chardev=agent", "-m", f"{sum(self._node_mib)}M"]
        for node, mib in enumerate(self._node_mib):
            command += ["-object", f"memory-backend-ram,id=ram{node},size={mib}M", "-numa", f"node,memdev=ram{node}"]
        for image in (self._images / "root.img", "checkout.img"):
            command += ["-drive", f"file={image},format=raw,if=virtio,snapshot=on"]
        for disk in self.disks:
            command += ["-drive", f"file={disk},format=raw,if=virtio,cache=unsafe"]
        return command

    def boot(self) -> None:
        """Switch the machine on, and wait for its agent."""
        host_end, guest_end = socket.socketpair()
        host_end.settimeout(TIMEOUT)
        with ExitStack() as power:
            with host_end, guest_end:
                self._port = power.enter_context(host_end.makefile("rwb"))
                port = guest_end.fileno()
                emulator = subprocess.Popen(self._command(port), cwd=self._directory, pass_fds=[port])
            power.callback(emulator.wait, TIMEOUT)
            power.callback(emulator.kill)
            self._receive()
            self._power = power.pop_all()

    def cut_power(self) -> None:
        """Lose everything that the kernel has not sent to a disk. The disks have no volatile cache."""
        self._power.close()
        self._forget_processes()

    def request(self, method: str, *arguments: object) -> Any:
        """Call a method of the agent."""
        self._port.write(json.dumps([method, *arguments]).encode() + b"\n")
        self._port.flush()
        return self._receive()

    def _receive(self) -> Any:
        try:
            line = self._port.readline()
        except (TimeoutError, ConnectionError) as error:
            raise AssertionError(f"the machine does not answer:\n{self._console()}") from error
        assert line, f"the machine has stopped:\n{self._console()}"
        reply = json.loads(line)
        assert "error" not in reply, reply["error"]
        return reply["result"]

    def _console(self) -> str:
        return (self._directory / "console.log").read_text(errors="replace")

    def read(self, path: str) -> str:
        return self.request("read", path)

    def shell(self, script: str) -> str:
        """Run a script as root, and return its output. Each of its commands must succeed."""
        code, output = self.request("shell", script)
        assert code == 0, f"{script}\nexited with {code}:\n{output}"
        return output.strip()

    def start(self, context: Context, *command: str) -> Process:
        process = Process(self, command, self.request("start", command, asdict(context)))
        self._processes.append(process)
        return process

    def run(self, context: Context, *command: str) -> str:
        """Run a command that must succeed, and return its output."""
        process = self.start(context, *command)
        assert process.wait() == 0, process.output
        return process.output

    def kill_processes(self) -> None:
        """Kill all that `start` has started."""
        for process in self._processes:
            process.kill()
        self._forget_processes()

    def _forget_processes(self) -> None:
        for process in self._processes:
            print(f"--- {process}\n{process.output}")  # pytest shows this if the test fails
        self._processes.clear()

    def __enter__(self) -> Machine:
        self.boot()
        return self

    def __exit__(self, *error: object) -> None:
        self.cut_power()
        for image in self._directory.glob("*.img"):
            image.unlink()
