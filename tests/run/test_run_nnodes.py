"""`baftd run --nnodes` with real processes, and the checks that precede an attempt."""

import contextlib
import os
import re
import socket

import pytest

from baftd.run import preflight
from scripts.harness.cluster import Cluster
from tests.support.supervised import SupervisedRun


@pytest.fixture
def reaper(monkeypatch):
    """Collect the shims, as `DaemonWatch` does."""
    spawn, pids = os.posix_spawn, []
    monkeypatch.setattr(os, "posix_spawn", lambda *args, **options: pids.append(spawn(*args, **options)) or pids[-1])
    yield
    for pid in pids:
        os.waitpid(pid, 0)


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("echo fine", ""),
        ("seq 5000; echo 'GPU 3 is gone' >&2; exit 3", "it exited with status 3 (GPU 3 is gone)"),
        ("kill -9 $$", "it was killed by SIGKILL"),
    ],
)
def test_health_check(command, problem, reaper):
    assert preflight.check_health(command, os.environ, lambda: False) == problem


def test_a_health_check_that_hangs_fails(monkeypatch, reaper):
    monkeypatch.setattr(preflight, "CHECK_TIMEOUT", 0.1)
    assert "did not finish" in preflight.check_health("sleep 600", os.environ, lambda: False)


def test_the_endpoint_is_free_and_new(monkeypatch):
    _, previous = preflight.choose_endpoint("127.0.0.1", 0)
    _, free = preflight.choose_endpoint("127.0.0.1", previous)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        monkeypatch.setattr(preflight.random, "sample", lambda *_: [taken.getsockname()[1], previous, free])
        assert preflight.choose_endpoint("127.0.0.1", previous) == ("127.0.0.1", free)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--nnodes=2"], "--nnodes requires --job"),
        (["--nnodes=3:2", "--job=j"], "expected N or MIN:MAX"),
        (["--nnodes=2", "--job=j"], "--nnodes needs Redis"),
        (["--health-check=true"], "require --nnodes"),
    ],
)
def test_bad_options(launch, options, message):
    run = launch(["true"], *options)
    assert run.wait() == 2
    assert message in run.output


@pytest.mark.full
@pytest.mark.timeout(200)
def test_nodes_that_cannot_join_say_why(node_zygote):
    with Cluster(3, zygote=node_zygote) as cluster, contextlib.ExitStack() as stack:
        a, b, c = cluster.nodes.values()

        def start(node, *options):
            run = SupervisedRun(node.dirs, ["sh", "-c", "echo rank $BAFT_NODE_RANK"], "--job=j", *options)
            return stack.enter_context(contextlib.closing(run))

        first = start(a, "--nnodes=2")
        sick = start(b, "--nnodes=2", "--health-check=echo no devices; false", "--join-timeout=8s")
        assert (sick.wait(), "(no devices)" in sick.output) == (75, True)
        other, twin = start(c, "--nnodes=3"), start(a, "--nnodes=2")
        assert (other.wait(), "runs with --nnodes 2 on node-a" in other.output) == (2, True)
        assert (twin.wait(), "another `baftd run" in twin.output) == (75, True)
        runs = [first, start(c, "--nnodes=2")]
        assert [(run.wait(), re.findall(r"^rank \d", run.output, re.M)) for run in runs] == [
            (0, ["rank 0"]),
            (0, ["rank 1"]),
        ]
