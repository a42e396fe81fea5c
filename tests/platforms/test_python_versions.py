"""Install a wheel on the oldest and the newest Pythons, and run the tests of whatever depends on the interpreter."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.platforms import TIMEOUT, Platform

pytestmark = [pytest.mark.full, pytest.mark.timeout(2 * TIMEOUT)]

OLDEST, NEWEST_WITH_TORCH, NEWEST = "3.10", "3.14", "3.15"
PACKAGES = {
    OLDEST: ("baftd", "baft_client", "baft_torch", "baft_mindspore"),
    NEWEST_WITH_TORCH: ("baftd", "baft_client", "baft_torch"),
    NEWEST: ("baftd", "baft_client"),
}
IMPORT_ALL = """
import importlib, pathlib, pkgutil, sys

def load(name):
    module = importlib.import_module(name)
    assert module.__file__.startswith(sys.prefix), module
    print(name)
    for child in pkgutil.iter_modules(getattr(module, "__path__", [])):
        if child.name not in ("integrations", "sitecustomize"):  # they need more frameworks, or act when imported
            load(f"{name}.{child.name}")

for package in sys.argv[1:]:
    load(package)
for path in pathlib.Path(sys.modules["baftd"].__file__).parents[1].glob("baft_*/**/*.py"):
    compile(path.read_bytes(), path, "exec")
"""

GOLDEN = "compat/test_stored_jobs.py::test_job_resumes_and_trains_as_it_did_in_the_release"
RESUME = "test_resume_equality.py::test_losses_after_a_kill_are_those_of_the_uninterrupted_run"
SUITES = {
    "node": [
        "cli/commands/test_start_stop.py::test_start_status_stop",
        "cli/commands/test_subcommands.py",
        "cli/common/test_help.py",
        "cli/test_input_limits.py",
        "client/adapter",
        "client/process",
        "client/process/test_fork.py::test_forks_at_any_moment_deadlock_nobody",
        "client/process/test_signals.py::test_the_last_finished_step_is_saved[SIGTERM-forward-before-0-8-8]",
        "client/process/test_signals.py::test_the_last_finished_step_is_saved[SIGUSR1-update-after-0-8-8]",
        "client/snapshot/test_aux_encoding.py",
        "client/test_arrays.py",
        f"{GOLDEN}[crashed-0.1.0]",
        "daemon/http/test_server.py",
        "daemon/test_job_lifecycle.py::test_memory_lost_the_durable_step_is_fetched",
        "settings/test_settings.py",
        "wire/test_codec.py",
    ],
    "launch": [
        "run/test_auto_attach.py",
        "run/test_evidence.py",
        "run/test_run_failures.py::test_a_crash_skips_only_the_interpreters_teardown",
        "run/test_run_warm.py",
        "run/test_tracebacks.py",
        "run/test_tracebacks.py::test_the_log_of_a_worker_that_never_attached_is_kept",
        "run/test_warm_pool.py",
        "run/test_warm_scripts.py",
        "run/test_warm_spares.py",
    ],
    "cluster": [
        f"{GOLDEN}[redis-restarted-0.3.0]",
        "coordination/test_redis_faults.py",
        "e2e/test_cluster.py::test_a_node_is_replaced",
        "e2e/test_parity.py::test_a_lost_node_is_rebuilt_from_parity",
        "faults/test_interim_coordinator.py::test_save_and_finish",
        "peers/test_tls.py",
        "wire/test_links.py",
    ],
    "torch": [
        "integrations/test_transformers_additions.py",
        "torch/state/test_unsaved_state.py",
        "torch/test_hot_path.py",
        "torch/test_loop_body.py",
        f"torch/{RESUME}[plain-1]",
    ],
    "mindspore": [
        "mindspore/state/test_unsaved.py::test_unsaved_state[custom_loops]",
        f"mindspore/{RESUME}[graph-adamw-1]",
        "mindspore/test_subprocess_checks.py::test_check[the_state_of_callbacks]",
    ],
}
"""A path selects the tests that CI runs. A further case needs its exact ID."""
VERSIONS = {"torch": (OLDEST, NEWEST_WITH_TORCH), "mindspore": (OLDEST,)}
"""The versions for the suites that cannot run on both the oldest and the newest."""
NEEDS_TORCH = "tests/run/test_warm_scripts.py::test_numpy_and_torch_draw_anew_and_keep_their_threads"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Return the wheel that a version of Python builds."""
    return functools.cache(lambda version: Platform(f"python-{version}", tmp_path_factory.mktemp("build")).build())


@pytest.fixture(scope="module")
def installed(wheel: Callable[[str], Path], tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Platform]:
    """Return a version of Python with its wheel installed."""

    @functools.cache
    def install(version: str) -> Platform:
        platform = Platform(f"python-{version}", tmp_path_factory.mktemp("python"))
        built = wheel(version)
        platform.use_extensions(built)
        pip = (platform.prefix / "bin/pip", "install", "--no-index", "--no-compile", built)
        platform.run(*pip, "--force-reinstall", "--no-deps")
        platform.run(*pip)  # fails unless the pinned versions satisfy the wheel
        return platform

    return install


@pytest.mark.parametrize("version", PACKAGES)
def test_the_installed_command_runs_and_the_modules_import(installed: Callable[[str], Platform], version: str) -> None:
    platform = installed(version)
    assert f"Python {version}." in platform.run(platform.prefix / "bin/baftd", "version")
    modules = platform.run(platform.prefix / "bin/python", "-c", IMPORT_ALL, *PACKAGES[version]).split()
    assert {"baftd._digest", "baft_client._engine", "baftd.daemon.service"} <= set(modules)


@pytest.mark.parametrize(
    ("version", "suite"), [(version, suite) for suite in SUITES for version in VERSIONS.get(suite, (OLDEST, NEWEST))]
)
def test_suite(installed: Callable[[str], Platform], version: str, suite: str) -> None:
    options = () if "baft_torch" in PACKAGES[version] else ("--deselect", NEEDS_TORCH)
    installed(version).pytest(*(f"tests/{name}" for name in SUITES[suite]), *options)


def test_a_newer_pythons_wheel_runs_on_the_oldest(wheel: Callable[[str], Path], tmp_path: Path) -> None:
    platform = Platform(f"python-{OLDEST}", tmp_path)
    # On 3.15, setuptools names the extensions *.abi3-PLATFORM.so, which no older version looks for.
    platform.use_extensions(wheel("3.14"))
    platform.python("-m", "tests.support.programs.native_digests")
    platform.pytest("tests/client/engine/test_native.py", "tests/client/windows/test_recorder.py", "-m", "not slow")
