"""Shared fixtures: the leak gate that every test passes through, directories and real daemons."""

from __future__ import annotations

import gc
import os
import random
import signal
import sys
import tempfile
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import hypothesis
import numpy as np
import pytest
from hypothesis.internal.conjecture import providers

from baft_client.adapter._unsaved.graph import Edge, ObjectGraph
from baft_client.introspect import class_attribute
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.redis_server import RedisServer
from scripts.harness.zygote import NestedZygote, Zygote
from tests.support import groups
from tests.support.cli import Cli
from tests.support.durations import Durations
from tests.support.early_failures import EarlyFailures
from tests.support.leaks import Holdings, leaked
from tests.support.object_server import SERVERS, ObjectServer
from tests.support.pauses import pausing_daemons
from tests.support.rank_launch import Launcher

SHM_NAMES = pytest.StashKey[set[Path]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slow", action="store_true", help="run only the slow group (marker: slow)")
    parser.addoption("--full", action="store_true", help="run both groups, the larger matrices and random examples")
    parser.addoption("--shard", metavar="I/N", default="1/1", help="run only shard I of N of the test files")
    parser.addoption("--pause-daemons", metavar="SEED", help="pause each test's daemons at moments drawn from SEED")
    parser.addoption("--object-server", choices=SERVERS, default="moto", help="server for the object store tests")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: runs with --slow or --full, or when a path selects it")
    config.addinivalue_line("markers", "smoke: stays in the default group although it starts processes")
    config.addinivalue_line("markers", "full: a benchmark or a further case of a mechanism; runs only with --full")
    config.addinivalue_line("markers", "sample(n or *ids): without --full, run only n evenly spaced cases, or these")
    config.addinivalue_line("markers", "leaks(reason): the test may leave things behind, for the reason given")
    groups.shard([], config.getoption("--shard"))  # report a bad value once, not from every worker
    config.option.loadscopereorder = False  # xdist would order the files by their number of tests
    config.pluginmanager.register(Durations())
    config.pluginmanager.register(EarlyFailures(config))
    # Test modules are imported later, so their @settings inherit from this profile. The default run tries the same
    # examples every time. Neither run fails because the machine is slow.
    hypothesis.settings.register_profile(
        "baftd",
        derandomize=not config.getoption("--full"),
        database=None,
        deadline=None,
        print_blob=True,
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("baftd")
    if not config.getoption("--full"):
        # Hypothesis also draws literals from the project modules that happen to be imported, so an unrelated edit or
        # another test selection would change the examples. It has no public switch; test_seeding.py checks this one.
        providers.is_local_module_file = lambda path: False


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Seed the global random generators from the test's ID, before its fixtures run."""
    seed = zlib.crc32(item.nodeid.encode())
    random.seed(seed)
    np.random.seed(seed)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    seed = item.config.getoption("--pause-daemons")
    with nullcontext() if seed is None else pausing_daemons(f"{seed} {item.nodeid}"):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt the imported modules from garbage collection, which is slow and could trip short timeouts."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module that has no test in the selected groups."""
    if collection_path.match("test_*.py"):
        return groups.possible_groups(collection_path).isdisjoint(groups.selected_groups(config)) or None
    return None


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Report contradictory marks as a collection error of their module."""
    collected = yield
    if isinstance(collected, list):
        for item in collected:
            groups.check_case_marks(item)
    return collected


def pytest_itemcollected(item: pytest.Function) -> None:
    groups.mark_by_need(item)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    kept = groups.select(items, groups.selected_groups(config), groups.named_tests(config))
    kept = groups.shard(kept, config.getoption("--shard"))
    config.hook.pytest_deselected(items=list(set(items) - set(kept)))
    items[:] = groups.longest_files_first(kept) if hasattr(config, "workerinput") else kept


def pytest_sessionstart(session: pytest.Session) -> None:
    """Restore Ctrl-C handling, which tests rely on and which a shell disables in background jobs."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    session.stash[SHM_NAMES] = set(Path("/dev/shm").glob("baftd*"))


def pytest_sessionfinish(session: pytest.Session) -> None:
    """In CI, fail on any name left in /dev/shm once all workers have ended. A worker can check only its own names."""
    if os.environ.get("CI") and not hasattr(session.config, "workerinput"):
        left = set(Path("/dev/shm").glob("baftd*")) - session.stash[SHM_NAMES]
        if left:
            print(f"\nthe tests left behind: {', '.join(sorted(map(str, left)))}")
            session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.fixture(autouse=True)
def leak_gate(request: pytest.FixtureRequest) -> Iterator[None]:
    """Every test ends with the descriptors, threads, children and /dev/shm names of ours that it began with."""
    before = Holdings.now()
    yield
    if request.node.get_closest_marker("leaks") is not None:
        return
    left = leaked(before)
    if left:
        pytest.fail(f"{request.node.name} left behind:\n  " + "\n  ".join(left), pytrace=False)


@pytest.fixture(scope="session", autouse=True)
def hide_pytest_from_state_search() -> Iterator[None]:
    """Keep the search for unsaved state out of pytest's objects. Through `caplog`, it would walk the whole session."""
    children = ObjectGraph.children

    def outside_pytest(graph: ObjectGraph, value: object, *, own: bool = False) -> Iterable[Edge]:
        module = str(class_attribute(type(value), "__module__"))
        return () if module.startswith(("_pytest.", "pluggy.", "execnet.")) else children(graph, value, own=own)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ObjectGraph, "children", outside_pytest)
        yield


@pytest.fixture
def shm_path() -> Iterator[Path]:
    """A directory on tmpfs, removed afterwards; keep what you put there to a few MB."""
    with tempfile.TemporaryDirectory(prefix=f"baftd-test-{os.getpid()}-", dir="/dev/shm") as directory:
        yield Path(directory)


@pytest.fixture
def run_dirs() -> Iterator[RunDirs]:
    """Directories for a daemon and its clients, removed afterwards; a process left running in them fails the test."""
    dirs = RunDirs()
    yield dirs
    left = dirs.close()
    if left:
        pytest.fail("still running after the test:\n  " + "\n  ".join(left), pytrace=False)


@pytest.fixture
def established_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat the jobs of this process as past their first steps, so that a finding is logged and stops nothing."""
    monkeypatch.setattr("baft_client.policy.ResumePolicy.begin", lambda *_: None)


@pytest.fixture
def daemon(run_dirs: RunDirs) -> Iterator[Daemon]:
    """A running daemon with a durable tier that writes only when asked (every 1,000,000 steps)."""
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), durable_every="1000000 steps") as running:
        yield running


@pytest.fixture
def cli(run_dirs: RunDirs, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Cli:
    """The `baftd` command, run in this process with the settings of `run_dirs`."""
    return Cli(run_dirs, capsys, monkeypatch)


@pytest.fixture(scope="session")
def redis_process() -> Iterator[RedisServer]:
    """The server that tests share; use it through `redis_server`."""
    with RedisServer(tcp=True) as server:
        yield server


@pytest.fixture
def redis_server(redis_process: RedisServer) -> Iterator[RedisServer]:
    """The shared server, empty. A test that ends it, freezes it or changes its configuration makes one of its own:
    `with RedisServer() as server`, some 20 ms."""
    redis_process.empty()
    yield redis_process
    assert redis_process.running, "the test ended the server that all share"


@pytest.fixture(scope="session")
def object_process(request: pytest.FixtureRequest) -> Iterator[ObjectServer]:
    """The object store that tests share; use it through `object_server`."""
    with SERVERS[request.config.getoption("--object-server")]() as server:
        yield server


@pytest.fixture
def object_server(
    object_process: ObjectServer, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> ObjectServer:
    """The shared server, with its keys in this process's environment. A test takes a prefix of its own."""
    for name, value in object_process.keys.items():
        monkeypatch.setenv(name, value)
    if object_process.keeps_connections:
        request.node.add_marker(pytest.mark.leaks("obstore pools idle connections"))
    return object_process


@pytest.fixture(scope="session", autouse=True)
def node_zygote(pytestconfig: pytest.Config) -> Iterator[Zygote]:
    """Forks daemons, NumPy trainers and commands, which saves most of a second each.

    Under --full, they start as new interpreters unless a test passes this fixture to them.
    """
    with Zygote() as running, pytest.MonkeyPatch.context() as patch:
        if not pytestconfig.getoption("--full"):
            patch.setattr(RunDirs, "zygote", running)
        yield running


@pytest.fixture(scope="session")
def make_torch_zygote(pytestconfig: pytest.Config) -> Iterator[Callable[..., Zygote]]:
    """Replaces `Zygote` for a PyTorch program, and imports PyTorch once per worker. Under --full, it is `Zygote`."""
    if pytestconfig.getoption("--full"):
        yield Zygote
        return
    with Zygote("torch", "torch.distributed.fsdp") as parent:
        yield partial(NestedZygote, parent)


@pytest.fixture(scope="session")
def torch_launcher() -> Iterator[Launcher]:
    """Forks the ranks of PyTorch jobs."""
    with Launcher() as running:
        yield running


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show the logs of the test's daemons when it fails."""
    report = yield
    if report.failed:
        for value in getattr(item, "funcargs", {}).values():
            owner = getattr(value, "cluster", value)
            if isinstance(owner, RunDirs | Cluster):
                report.sections.extend((f"log {title}", text) for title, text in owner.logs())
    return report
