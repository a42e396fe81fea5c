"""Test `bulk_listen` with interfaces and subnets, and what `baftd doctor` says about the chosen one."""

from __future__ import annotations

import asyncio
import socket
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from baftd.cli.doctor import replication
from baftd.daemon.replication import shard_server
from baftd.errors import Degraded, SettingsError
from baftd.settings import load_settings
from baftd.system.interfaces import Interface, link_speed
from baftd.wire.messages import NodeStatus


@pytest.fixture
def interfaces(monkeypatch: pytest.MonkeyPatch) -> None:
    found = [
        Interface("ib2", (), 400_000),
        Interface("ib0", (ip_address("10.1.0.3"), ip_address("fd00:1::3")), 200_000),
        Interface("ib1", (ip_address("fd00:2::3"),), 100_000),
        Interface("eth0", (ip_address("10.0.0.3"),), 1000),
        Interface("lo", (ip_address("127.0.0.1"),)),
    ]
    for module in (shard_server, replication):
        monkeypatch.setattr(module, "list_interfaces", lambda: found)


def parse(value: str) -> str:
    return load_settings({"bulk_listen": value}, {}, files=[]).bulk_listen


def resolve(value: str) -> str:
    return asyncio.run(shard_server.resolve_bulk_address(parse(value), "", keys=True))


@pytest.mark.parametrize(
    ("value", "address"),
    [
        (" ib0 ", "10.1.0.3:7412"),
        ("ib1:0", "[fd00:2::3]:0"),
        ("10.0.0.0/8", "10.1.0.3:7412"),
        ("10.0.0.9/255.255.255.0:9", "10.0.0.3:9"),
        ("FD00:1::/64", "[fd00:1::3]:7412"),
        ("[fd00:2::/64]:9", "[fd00:2::3]:9"),
        ("localhost:9", "localhost:9"),
        ("0.0.0.0:9", "127.0.0.1:9"),
    ],
)
def test_a_network_resolves_to_the_address_of_this_node(interfaces: None, value: str, address: str) -> None:
    assert resolve(value) == address
    assert parse(parse(value)) == parse(value)


def test_the_real_loopback_interface_is_found() -> None:
    assert resolve("lo") == resolve("127.0.0.0/8") == "127.0.0.1:7412"


@pytest.mark.parametrize(
    "value", ["7412", "10.0.0.3", "10.0.0.0/33", "10.0.0.0/8:70000", "[fd00::/64", "ib0,ib1", "off"]
)
def test_malformed_values_are_rejected(value: str) -> None:
    with pytest.raises(SettingsError, match="not a valid address, interface or subnet"):
        parse(value)


@pytest.mark.parametrize(
    ("value", "cause"), [("ib2", "ib2 is down"), ("ib9", "ib9 is neither"), ("10.2.0.0/16", "no address in 10.2")]
)
def test_errors_list_the_interfaces(interfaces: None, monkeypatch: pytest.MonkeyPatch, value: str, cause: str) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
    with pytest.raises(Degraded, match=rf"{cause}.*ib0 \(10.1.0.3\), ib1"):
        resolve(value)


def test_only_hardware_has_a_link_speed(tmp_path: Path) -> None:
    speeds = {"eth0/device": 1000, "bond0/lower_eth1/device": 50000, "br0/lower_veth0": 10000, "ens3/device": -1}
    for path, speed in speeds.items():
        (tmp_path / path).mkdir(parents=True)
        (tmp_path / path.split("/")[0] / "speed").write_text(f"{speed}\n")
    assert [link_speed(tmp_path / path.split("/")[0]) for path in speeds] == [1000, 50000, 0, 0]


@pytest.mark.parametrize(
    ("setting", "address", "state", "text"),
    [
        ("auto", "10.0.0.3:7412", "warn", "eth0 (10.0.0.3:7412), 1 Gb/s; ib0 has 200 Gb/s"),
        ("ib1:9", "[fd00:2::3]:9", "ok", "ib1 ([fd00:2::3]:9), 100 Gb/s; ib0 has 200 Gb/s"),
        ("auto", "10.1.0.3:7412", "ok", "ib0 (10.1.0.3:7412), 200 Gb/s"),
        ("auto", "127.0.0.1:9", "ok", "lo (127.0.0.1:9), link speed unknown"),
    ],
)
def test_doctor_names_a_faster_interface(interfaces: None, setting: str, address: str, state: str, text: str) -> None:
    status = SimpleNamespace(node="a", nodes=[NodeStatus(name="a", alive=True, silent=0, bulk=address)])
    advice = 'If all nodes are on that network, set bulk_listen = "ib0:7412" and restart the daemons.'
    expected = replication.Finding("replication network", state, text, advice if state == "warn" else "")
    assert replication.check_network(status, setting) == [expected]
