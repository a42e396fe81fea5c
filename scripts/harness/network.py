"""Hosts on one machine (root only): each has a network of its own, a switch joins them, any link can be cut or slow."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterable
from types import TracebackType

import pytest

from scripts.harness.namespaces import Namespace, new_network

SUBNET = "10.77.0"
"""Exists in the networks made here alone."""

_FAULTS = """
table inet faults {
  set cut { type ipv4_addr; }
  chain input { type filter hook input priority 0; ip saddr @cut drop; }
  chain output { type filter hook output priority 0; ip daddr @cut drop; }
}
"""


def needs_namespaces() -> None:
    """Skip the test where namespaces cannot be made, with the reason."""
    if os.geteuid() != 0:
        pytest.skip("needs root: hosts with networks or clocks of their own")
    if missing := [name for name in ("ip", "nft", "nsenter") if shutil.which(name) is None]:
        pytest.skip(f"{', '.join(missing)} not found: install iproute2, nftables and util-linux")


class Network:
    """Hosts by name. Nothing of it is seen outside, and outside cannot be reached from it."""

    def __init__(self, hosts: Iterable[str] = ()) -> None:
        """Skips the test where namespaces cannot be made."""
        needs_namespaces()
        self._hosts: dict[str, tuple[int, Namespace]] = {}
        self._cuts: set[tuple[str, str]] = set()
        self._switch = new_network()
        _ip(self._switch, "link set lo up", "link add switch type bridge forward_delay 0", "link set switch up")
        for host in hosts:
            self.add(host)

    def add(self, host: str) -> None:
        """One more host, at the next address."""
        assert host not in self._hosts, f"there is a host {host} already"
        number = len(self._hosts) + 1
        own = new_network()
        self._hosts[host] = number, own
        _ip(
            self._switch,
            f"link add port{number} type veth peer name eth0 netns {own.path}",
            f"link set port{number} master switch up",
        )
        _ip(own, "link set lo up", f"address add {self.address(host)}/24 dev eth0", "link set eth0 up")
        _run(own, ["nft", "-f", "-"], _FAULTS)

    def address(self, host: str) -> str:
        """IPv4."""
        return f"{SUBNET}.{self._hosts[host][0]}"

    def path(self, host: str) -> str:
        """Of its network, for `Place`."""
        return self._hosts[host][1].path

    def cut(self, host: str, other: str, *, one_way: bool = False) -> None:
        """Packets between the two are lost without a word, in both directions or only those from `host` to `other`."""
        for sender, receiver in [(host, other)] if one_way else [(host, other), (other, host)]:
            if (sender, receiver) not in self._cuts:
                self._cuts.add((sender, receiver))
                self._nft(receiver, f"add element inet faults cut {{ {self.address(sender)} }}")

    def isolate(self, host: str) -> None:
        """Cut it from all others."""
        for other in self._hosts:
            if other != host:
                self.cut(host, other)

    def heal(self) -> None:
        """Undo every cut."""
        for receiver in {receiver for _, receiver in self._cuts}:
            self._nft(receiver, "flush set inet faults cut")
        self._cuts.clear()

    def throttle(self, host: str, megabits: float | None) -> None:
        """So many megabits a second at most, in each direction; None: as fast as it goes."""
        number, own = self._hosts[host]
        for where, device in ((own, "eth0"), (self._switch, f"port{number}")):
            _run(where, ["tc", "qdisc", "del", "dev", device, "root"], check=False)  # an error where there is none
            if megabits is not None:
                limit = f"rate {megabits}mbit burst 64kb latency 100ms".split()
                _run(where, ["tc", "qdisc", "add", "dev", device, "root", "tbf", *limit])

    def close(self) -> None:
        """Let go of it. It is gone when the last process in it has ended."""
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
