"""Hosts with networks and clocks of their own: they reach one another, but for links that are cut."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator

import pytest

from scripts.harness.daemon import ROOT
from scripts.harness.namespaces import HostNamespaces, new_clocks
from scripts.harness.network import Network, needs_namespaces
from scripts.harness.zygote import Forked, Zygote

HOSTS = ("a", "b", "c")


@pytest.fixture(scope="module")
def forks() -> Iterator[Zygote]:
    """Forks `hosts_talk` and nothing else."""
    with Zygote("tests.harness.hosts_talk") as running:
        yield running


def talk(forks: Zygote, place: HostNamespaces, *arguments: str) -> Forked:
    return forks.start("tests.harness.hosts_talk", arguments, env={}, cwd=ROOT, stdout=subprocess.PIPE, place=place)


def printed_numbers(process: Forked) -> list[float]:
    """At its end."""
    assert process.stdout is not None
    with process.stdout as output:
        text = output.read()
    process.wait(10)
    return [float(word) for word in text.split()]


def test_links_are_cut_and_healed_and_slow(forks: Zygote) -> None:
    with Network(HOSTS) as network:
        places = {host: HostNamespaces(network.path(host)) for host in HOSTS}
        servers = [talk(forks, places[host], "serve", network.address(host)) for host in HOSTS]
        for server in servers:
            assert server.stdout is not None
            assert server.stdout.readline() == b"serves\n"

        def reached(host: str, other: str, seconds: str = "0.1", amount: int = 1) -> bool:
            asking = talk(forks, places[host], "ask", network.address(other), seconds, str(amount))
            printed_numbers(asking)
            return asking.returncode == 0

        def assert_linked(*links: str) -> None:
            for host, other in pairs:
                linked = host + other in links
                assert reached(host, other, "20" if linked else "0.1") == linked, (host, other)

        pairs = [(host, other) for host in HOSTS for other in HOSTS if host != other]
        assert all(reached(*pair, "5") for pair in pairs)
        network.cut("a", "b")
        assert_linked("ac", "ca", "bc", "cb")
        network.isolate("a")
        assert_linked("bc", "cb")
        network.heal()
        assert all(reached(*pair, "5") for pair in pairs)
        network.throttle("a", 1)
        assert reached("a", "b", "20")
        assert not reached("a", "c", "0.5", 10_000_000)  # 80 s at 1 Mbit/s
        network.throttle("a", None)
        assert reached("a", "b", "20", 10_000_000)
        for server in servers:
            server.kill()
            server.wait(10)
            assert server.stdout is not None
            server.stdout.close()


def test_clocks_are_ahead(forks: Zygote) -> None:
    needs_namespaces()
    clocks = new_clocks(7200)
    wall, monotonic = printed_numbers(talk(forks, HostNamespaces(clocks=clocks.path, wall=3600.0), "clocks"))
    clocks.close()
    assert wall - time.time() == pytest.approx(3600, abs=30)
    assert monotonic - time.monotonic() == pytest.approx(7200, abs=30)
