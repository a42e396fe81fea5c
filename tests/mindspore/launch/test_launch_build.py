"""Test how the launch callback is built and cached, with a script in place of the compiler."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from baft_mindspore._launch.build import VERIFIED_BUILDS, build_library
from baft_mindspore._launch.native import configure_runtime, load_library
from baftd.errors import Degraded

VERSION, COMMIT = next(iter(VERIFIED_BUILDS.items()))
WRITE_OUTPUT = 'echo run >> "$0.runs"; while [ "$1" != -o ]; do shift; done; echo library > "$2"'


@pytest.fixture
def package(tmp_path: Path) -> Path:
    (tmp_path / ".commit_id").write_text(f"__commit_id__ = '[sha1]:{COMMIT},[branch]:(HEAD)'")
    return tmp_path


def environment(directory: Path, script: str) -> dict[str, str]:
    (directory / "cxx").write_text(script)
    return {"PATH": os.environ["PATH"], "XDG_CACHE_HOME": str(directory), "CXX": f"sh {directory / 'cxx'}"}


def test_concurrent_ranks_compile_once_and_later_runs_need_no_compiler(package: Path) -> None:
    environ = environment(package, WRITE_OUTPUT)
    with ThreadPoolExecutor(4) as pool:
        (library,) = set(pool.map(lambda _: build_library(package, VERSION, environ), range(4)))
    assert (package / "cxx.runs").read_text() == "run\n"
    assert build_library(package, VERSION, environ | {"CXX": "missing-compiler"}) == library
    with pytest.raises(Degraded, match=r"cannot be loaded.*Delete"):
        load_library(library)


def test_a_failed_build_leaves_only_its_log(package: Path) -> None:
    with pytest.raises(Degraded, match="exited with status 3"):
        build_library(package, VERSION, environment(package, f"{WRITE_OUTPUT}; echo broken >&2; exit 3"))
    files = {path.suffix: path for path in (package / "baftd").iterdir()}
    assert files.keys() == {".lock", ".log"}
    assert "broken" in files[".log"].read_text()


def test_an_unwritable_cache_is_reported(package: Path) -> None:
    (package / "baftd").touch()
    with pytest.raises(Degraded, match="XDG_CACHE_HOME"):
        build_library(package, VERSION, environment(package, WRITE_OUTPUT))


@pytest.mark.parametrize(("version", "commit"), [("2.9.0", COMMIT), (VERSION, "0badc0de")])
def test_other_builds_of_mindspore_are_refused(package: Path, version: str, commit: str) -> None:
    (package / ".commit_id").write_text(f"[sha1]:{commit}")
    with pytest.raises(Degraded, match=rf"{version} \(commit {commit}\) is installed"):
        build_library(package, version, environment(package, WRITE_OUTPUT))


@pytest.mark.parametrize("given", ["inline:True", "'inline:True; high_performance_mode:True'"])
def test_other_runtime_options_are_kept(given: str) -> None:
    environ = {"MS_DEV_RUNTIME_CONF": given}
    configure_runtime(environ)
    assert environ == {"MS_DEV_RUNTIME_CONF": "inline:True,high_performance_mode:False,graph_pipeline:False"}
