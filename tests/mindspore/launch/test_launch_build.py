"""Test how the launch callback is built, probed and cached, with scripts in place of the compiler and the probe."""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

import pytest

from baft_mindspore._launch import build
from baft_mindspore._launch.build import build_library
from baft_mindspore._launch.native import configure_runtime, load_library
from baftd.errors import Degraded

VERSION = "2.11.0"
WRITE_OUTPUT = 'echo run >> "$0.runs"; while [ "$1" != -o ]; do shift; done; echo library > "$2"'


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / ".commit_id").write_text("__commit_id__ = '[sha1]:0badc0de,[branch]:(HEAD)'")
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib/libmindspore_hardware_abstract.so").write_text("RegisterLaunchKernelCallback")
    set_probe(tmp_path, "")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    return tmp_path


def set_probe(directory: Path, script: str) -> None:
    (directory / "python").write_text(f'#!/bin/sh\nulimit -c 0; echo run >> "$0.runs"\n{script}\n')
    (directory / "python").chmod(0o700)


def probes(directory: Path) -> int:
    return (directory / "python.runs").read_text().count("run")


def environment(directory: Path, script: str = WRITE_OUTPUT) -> dict[str, str]:
    (directory / "cxx").write_text(script)
    return {"PATH": os.environ["PATH"], "XDG_CACHE_HOME": str(directory), "CXX": f"sh {directory / 'cxx'}"}


def test_concurrent_ranks_build_once_and_later_runs_need_no_compiler(package: Path) -> None:
    environ = environment(package, WRITE_OUTPUT)
    with ThreadPoolExecutor(4) as pool:
        (library,) = set(pool.map(lambda _: build_library(package, VERSION, environ), range(4)))
    assert (package / "cxx.runs").read_text() == "run\n"
    assert build_library(package, VERSION, environ | {"CXX": "missing-compiler"}) == library
    assert probes(package) == 1
    with pytest.raises(Degraded, match=r"cannot be loaded.*Delete"):
        load_library(library)


def test_a_failed_build_leaves_its_log_and_is_retried(package: Path) -> None:
    with pytest.raises(Degraded, match="exited with status 3"):
        build_library(package, VERSION, environment(package, f"{WRITE_OUTPUT}; echo broken >&2; exit 3"))
    files = {path.suffix: path for path in (package / "baftd").iterdir()}
    assert files.keys() == {".lock", ".log", ".json"}
    assert "broken" in files[".log"].read_text()
    assert build_library(package, VERSION, environment(package)).exists()


def test_an_unwritable_cache_is_reported(package: Path) -> None:
    (package / "baftd").touch()
    with pytest.raises(Degraded, match="XDG_CACHE_HOME"):
        build_library(package, VERSION, environment(package, WRITE_OUTPUT))


def test_a_release_without_the_hook_is_refused_before_compiling(package: Path) -> None:
    (package / "lib/libmindspore_hardware_abstract.so").write_text("LaunchCallback")
    with pytest.raises(Degraded, match=r"MindSpore 2.7.2 has no launch callbacks.*tested with MindSpore 2.8.0"):
        build_library(package, "2.7.2", environment(package))
    assert not (package / "cxx.runs").exists()


@pytest.mark.parametrize(
    ("script", "reason", "final"),
    [
        ("kill -SEGV $$", r"killed by signal 11 \(Segmentation fault\)", True),
        ("echo noise; echo it missed a write; echo noise >&2; exit 3", "probe: it missed a write", True),
        ("kill -KILL $$", "killed by signal 9", False),
        ("echo MemoryError >&2; exit 1", "status 1: MemoryError", False),
        ("exec sleep 60", "did not end within", False),
    ],
)
def test_a_failed_probe_is_a_refusal_that_lasts_only_if_the_build_is_at_fault(
    package: Path, monkeypatch: pytest.MonkeyPatch, script: str, reason: str, final: bool
) -> None:
    set_probe(package, script)
    with monkeypatch.context() as patch:
        if "sleep" in script:
            patch.setattr(build, "PROBE_TIMEOUT", 0.1)
        with pytest.raises(Degraded, match=reason):
            build_library(package, VERSION, environment(package))
    set_probe(package, "")
    if final:
        (record,) = (package / "baftd").glob("*.json")
        with pytest.raises(Degraded, match=f"{reason}.*delete {record}"):
            build_library(package, VERSION, environment(package))
        record.unlink()
    assert build_library(package, VERSION, environment(package)).exists()
    assert (package / "cxx.runs").read_text() == "run\n"


def test_ranks_that_waited_for_a_failed_probe_do_not_repeat_it(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    set_probe(package, "kill -KILL $$")
    environ, arrived, lock = environment(package), Barrier(4), build._lock
    monkeypatch.setattr(build, "_lock", lambda file: (arrived.wait(30), lock(file)))
    with ThreadPoolExecutor(4) as pool:
        ranks = [pool.submit(build_library, package, VERSION, environ) for _ in range(4)]
    assert all("signal 9" in str(rank.exception()) for rank in ranks)
    assert probes(package) == 1


def test_another_build_or_a_damaged_verdict_is_probed_again(package: Path) -> None:
    first = build_library(package, VERSION, environment(package))
    first.with_suffix(".json").write_text("{")
    assert build_library(package, VERSION, environment(package)) == first
    (package / "lib/libmindspore_core.so").write_text("patched")
    assert build_library(package, VERSION, environment(package)) != first
    assert probes(package) == 3


def test_the_probe_does_not_join_the_job(package: Path) -> None:
    set_probe(package, 'env > "$0.env"')
    job = {"MS_ROLE": "MS_WORKER", "RANK_TABLE_FILE": "ranks.json", "BAFTD_LAUNCH_CALLBACK": "true"}
    build_library(package, VERSION, environment(package) | job | {"LD_LIBRARY_PATH": "/cann"})
    seen = dict(line.split("=", 1) for line in (package / "python.env").read_text().splitlines())
    assert [seen.get(name) for name in (*job, "LD_LIBRARY_PATH")] == [None, None, "false", "/cann"]


@pytest.mark.parametrize("given", ["inline:True", "'inline:True; high_performance_mode:True'"])
def test_other_runtime_options_are_kept(given: str) -> None:
    environ = {"MS_DEV_RUNTIME_CONF": given}
    configure_runtime(environ)
    assert environ == {"MS_DEV_RUNTIME_CONF": "inline:True,high_performance_mode:False,graph_pipeline:False"}
