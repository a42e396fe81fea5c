"""A simulated network (root only): a namespace per host, joined by a bridge, with links that can be cut or
throttled.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import unittest
from collections.abc import Iterable
from types import TracebackType

from scripts.harness.namespaces import Namespace, new_network

SUBNET = "10.77.0"
"""Used only inside the simulated network."""

_FAULTS = """
table inet faults {
  set cut { type ipv4_addr; }
  set ports { type inet_service; }
  chain input { type filter hook input priority 0; ip saddr @cut drop; iifname eth0 tcp dport @ports drop; }
  chain output { type filter hook output priority 0; ip daddr @cut drop; }
}
"""


def needs_namespaces() -> None:
    """Skip the test, with the reason, if namespaces cannot be created."""
    if os.geteuid() != 0:
        raise unittest.SkipTest("needs root to create network or time namespaces")
    if missing := [name for name in ("ip", "nft", "nsenter") if shutil.which(name) is None]:
        raise unittest.SkipTest(f"{', '.join(missing)} not found: install iproute2, nftables and util-linux")


class Network:
    """Named hosts on a network that is isolated from the outside in both directions."""

    def __init__(self, hosts: Iterable[str] = ()) -> None:
        """Create the hosts, or skip the test if namespaces cannot be created."""
        needs_namespaces()
        self._hosts: dict[str, tuple[int, Namespace]] = {}
        self._cuts: set[tuple[str, str]] = set()
        self._switch = new_network()
        _ip(self._switch, "link set lo up", "link add switch type bridge forward_delay 0", "link set switch up")
        for host in hosts:
            self.add(host)

    def add(self, host: str) -> None:
        """Add a host at the next address."""
        assert host not in self._hosts, f"host {host} already exists"
        number = len(self._hosts) + 1
        namespace = new_network()
        self._hosts[host] = number, namespace
        _ip(
            self._switch,
            f"link add port{number} type veth peer name eth0 netns {namespace.path}",
            f"link set port{number} master switch up",
        )
        _ip(namespace, "link set lo up", f"address add {self.address(host)}/24 dev eth0", "link set eth0 up")
        _run(namespace, ["nft", "-f", "-"], _FAULTS)

    def address(self, host: str) -> str:
        """Return the host's IPv4 address."""
        return f"{SUBNET}.{self._hosts[host][0]}"

    def path(self, host: str) -> str:
        """Return the path of the host's network namespace, for `HostNamespaces`."""
        return self._hosts[host][1].path

    def cut(self, host: str, other: str, *, one_way: bool = False) -> None:
        """Silently drop packets between two hosts, or with `one_way` only those from `host` to `other`."""
        for sender, receiver in [(host, other)] if one_way else [(host, other), (other, host)]:
            if (sender, receiver) not in self._cuts:
                self._cuts.add((sender, receiver))
                self._nft(receiver, f"add element inet faults cut {{ {self.address(sender)} }}")

    def isolate(self, host: str) -> None:
        """Cut a host's links to all other hosts."""
        for other in self._hosts:
            if other != host:
                self.cut(host, other)

    def block_ports(self, host: str, *ports: int) -> None:
        """Silently drop what other hosts send to these TCP ports of a host. `heal` does not undo this."""
        self._nft(host, f"add element inet faults ports {{ {', '.join(map(str, ports))} }}")

    def heal(self) -> None:
        """Restore all cut links."""
        for receiver in {receiver for _, receiver in self._cuts}:
            self._nft(receiver, "flush set inet faults cut")
        self._cuts.clear()

    def throttle(self, host: str, megabits: float | None) -> None:
        """Limit a host to `megabits` per second in each direction. None removes the limit."""
        number, own = self._hosts[host]
        for where, device in ((own, "eth0"), (self._switch, f"port{number}")):
            _run(where, ["tc", "qdisc", "del", "dev", device, "root"], check=False)  # fails if there was no limit
            if megabits is not None:
                limit = f"rate {megabits}mbit burst 64kb latency 100ms".split()
                _run(where, ["tc", "qdisc", "add", "dev", device, "root", "tbf", *limit])

    def close(self) -> None:
        """Release the namespaces. Each disappears when its last process exits."""
        for _, own in self._hosts.values():
            own.close()
        self._hosts.clear()
        self._switch.close()

    def _nft(self, host: str, command: str) -> None:
        _run(self._hosts[host][1], ["nft", "-f", "-"], command + "\n")

    def __enter__(self) -> Network:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _ip(where: Namespace, *commands: str) -> None:
    _run(where, ["ip", "-batch", "-"], "\n".join(commands) + "\n")


def _run(where: Namespace, command: list[str], text: str = "", *, check: bool = True) -> None:
    entered = ["nsenter", f"--net={where.path}", *command]
    done = subprocess.run(entered, input=text, capture_output=True, text=True, timeout=30, check=False)
    assert not check or done.returncode == 0, f"{' '.join(command)}: {done.stderr}\n{text}"
