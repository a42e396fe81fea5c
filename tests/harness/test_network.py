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


def said(process: Forked) -> list[float]:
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
            took.extend(said(asking))
            return asking.returncode == 0

        took: list[float] = []
        pairs = [(host, other) for host in HOSTS for other in HOSTS if host != other]
        assert all(reached(*pair, "5") for pair in pairs)
        network.cut("a", "b")
        assert [pair for pair in pairs if not reached(*pair)] == [("a", "b"), ("b", "a")]
        network.isolate("a")
        assert [pair for pair in pairs if reached(*pair)] == [("b", "c"), ("c", "b")]
        network.heal()
        assert all(reached(*pair, "5") for pair in pairs)
        network.throttle("a", 20)
        assert reached("a", "b", "5", 1_000_000)
        assert took[-1] > 0.3  # 1 MB at 20 Mbit/s: 0.4 s, less the burst
        network.throttle("a", None)
        assert reached("a", "b", "10", 25_000_000)
        assert took[-1] < 5  # 10 s if it were still throttled
        for server in servers:
            server.kill()
            server.wait(10)
            assert server.stdout is not None
            server.stdout.close()


def test_clocks_are_ahead(forks: Zygote) -> None:
    needs_namespaces()
    clocks = new_clocks(7200)
    wall, monotonic = said(talk(forks, HostNamespaces(clocks=clocks.path, wall=3600.0), "clocks"))
    clocks.close()
    assert wall - time.time() == pytest.approx(3600, abs=30)
    assert monotonic - time.monotonic() == pytest.approx(7200, abs=30)
