"""Build the C extensions for aarch64, and run their tests under qemu-user with 64 KiB pages.

The emulator keeps the host's memory ordering, so on x86-64 these tests cannot find a missing barrier. The kernel is the
host's too: it still has 4 KiB pages, and most calls of `madvise` do not reach it.
"""

from __future__ import annotations

import sys

import pytest

from scripts.harness.daemon import ROOT
from tests.support.platforms import TIMEOUT, Platform, build_for_aarch64

pytestmark = [pytest.mark.full, pytest.mark.timeout(2 * TIMEOUT)]

OPTIONS = ("--noconftest", "-p", "tests.support.emulated")
DESCRIBE = """
import mmap, os, platform, sys
from baft_client import _engine
from baft_client.engine.factory import load_engine
from baftd.memory.control import ControlPage
from baftd.storage.base import hasher

engine = load_engine(ControlPage.create(sys.argv[1], rank=0))
print(platform.machine(), mmap.PAGESIZE, os.sysconf("SC_PAGESIZE"), type(engine).__name__, _engine.isa)
assert engine.digests and hasher.NATIVE
engine.stop()
"""
IN_A_CHILD = "import subprocess, sys; subprocess.run([sys.executable, '-c', *sys.argv[1:]], check=True)"


@pytest.fixture(scope="module")
def arm(tmp_path_factory: pytest.TempPathFactory) -> Platform:
    return build_for_aarch64(tmp_path_factory.mktemp("aarch64"))


def test_child_processes_have_the_machine_the_page_size_and_the_native_engine(arm: Platform) -> None:
    found = arm.python("-c", IN_A_CHILD, DESCRIBE, arm.directory / "control")
    assert found.split() == ["aarch64", "65536", "65536", "NativeEngine", "memcpy"]


def test_digests_equal_the_hosts(arm: Platform) -> None:
    program = ("-m", "tests.support.programs.native_digests")
    expected = arm.run(sys.executable, *program, cwd=ROOT, PYTHONPATH=str(ROOT / "clients")).splitlines()
    assert {line.split()[0] for line in expected} == {"engine", "daemon", "scan"}
    assert arm.python(*program).splitlines() == expected


def test_the_digest_extension_and_mapped_slots(arm: Platform) -> None:
    files = ("memory/test_memory_file.py", "memory/test_slot_file.py", "daemon/slots/test_nonfinite.py")
    omitted = (
        "torch", "the_screen", "numpy",  # they need torch, or test the fallback
        "keeps_its_data[4]", "page_faults_on_a_full_tmpfs",  # QEMU ignores MADV_POPULATE_WRITE, and reports success
        "a_truncated_slot_is_an_error",  # with large pages, QEMU refuses to map an empty file
    )  # fmt: skip
    arm.pytest(*OPTIONS, *(f"tests/{name}" for name in files), "-k", f"not ({' or '.join(omitted)})")


def test_the_engine(arm: Platform) -> None:
    omitted = (
        "[python", "-python",  # the fallback engine
        "sanitizers", "without_xxhash",  # they call the host's compiler
        "forks_at_any_moment",  # QEMU 7.2 aborts in qemu_plugin_vcpu_init_hook when the forked child starts a thread
    )  # fmt: skip
    arm.pytest(*OPTIONS, "tests/client/engine", "-k", f"not ({' or '.join(omitted)})")
