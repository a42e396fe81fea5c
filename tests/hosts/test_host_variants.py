"""Kill and resume a job on simulated hosts: conda's Python, a kernel without pidfd, and 64 KiB pages.

These are simulations. A `sitecustomize` module changes what the real daemon and trainer see of the host.
"""

from __future__ import annotations

import errno
import os
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from baftd.peers import tls
from baftd.peers.certificate import make_certificate
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.file_ops import OsFiles
from baftd.system import syscalls
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.images import default_entries, make_slot, save

# The attributes that conda-forge's Python 3.10 and 3.11 lack in these modules.
CONDA = """
import fcntl, mmap, os, re, select, signal
missing = "pidfd_|P_PIDFD|memfd_|MFD_|RWF_|copy_file_range|F_.*SEAL|MADV_FREE|EPOLLEXCLUSIVE"
for module in (fcntl, mmap, os, select, signal):
    for name in dir(module):
        if re.match(missing, name):
            delattr(module, name)
"""
NO_PIDFD = """
import errno, os
def pidfd_open(pid):
    raise OSError(errno.ENOSYS, "Function not implemented")
os.pidfd_open = pidfd_open
"""
LARGE_PAGES = """
import errno, mmap
mmap.PAGESIZE = mmap.ALLOCATIONGRANULARITY = 65536
class LargePageMap(mmap.mmap):
    def __new__(cls, *args, offset=0, **kwargs):
        if offset % 65536:
            raise OSError(errno.EINVAL, "Invalid argument")
        return super().__new__(cls, *args, offset=offset, **kwargs)
mmap.mmap = LargePageMap
"""
TRAINER = """
import os, signal
import numpy as np
from baft_client import attach_arrays

initial = np.arange(4_500_001, dtype=np.int32)  # more than one write block, and no whole number of pages
weights = initial.copy()
with attach_arrays("job", {"weights": weights}) as ckpt:
    start = ckpt.resume()
    assert np.array_equal(weights, initial + start)
    for _ in range(3):
        with ckpt.update():
            weights += 1
        ckpt.step()
    ckpt.save(timeout=30)
    print(f"start={start}", flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
@pytest.mark.parametrize("host", [CONDA, NO_PIDFD, LARGE_PAGES], ids=["conda", "no-pidfd", "64k-pages"])
@pytest.mark.sample(1)
def test_resume_on_simulated_host(
    host: str, run_dirs: RunDirs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(host)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, *arguments]
        return subprocess.run(command, env=daemon.environ(), capture_output=True, text=True, timeout=60)

    def train(expected_start: int) -> None:
        result = run("-c", TRAINER)
        assert result.returncode == -signal.SIGKILL, result.stderr
        assert f"start={expected_start}\n" in result.stdout

    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), interval="auto") as daemon:
        doctor = run("-m", "baftd.cli.main", "doctor")
        assert doctor.returncode == 0, doctor.stdout + doctor.stderr
        train(0)
        train(3)
        daemon.kill()
        shutil.rmtree(run_dirs.shm)  # as after a reboot: only the durable checkpoint remains
        run_dirs.shm.mkdir(mode=0o700)
        daemon.start()
        train(6)


def test_pidfd_fallback_reports_errno(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    with open(syscalls.pidfd_open(os.getpid()), "rb", buffering=0) as pidfd:
        assert f"Pid:\t{os.getpid()}\n" in Path(f"/proc/self/fdinfo/{pidfd.fileno()}").read_text()
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_open(2**30)


def test_bulk_tls_without_os_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.delattr(os, "MFD_CLOEXEC", raising=False)
    certificate = make_certificate()
    assert tls.context(certificate, [certificate.public], server=True).cert_store_stats()["x509"] == 1


class RefusesDirectIO(OsFiles):
    """Refuse direct I/O in two threads at once, as a file system that needs more than 4 KiB alignment can."""

    def __init__(self) -> None:
        super().__init__()
        self.direct = False
        self.barrier = threading.Barrier(2, timeout=30)

    def set_direct(self, fd: int, on: bool) -> None:
        self.direct = on

    def refuse(self) -> None:
        if self.direct:
            self.barrier.wait()
            raise OSError(errno.EINVAL, "Invalid argument")

    def pwrite(self, fd: int, data: memoryview, offset: int) -> int:
        self.refuse()
        return super().pwrite(fd, data, offset)

    def pread_into(self, fd: int, buffer: memoryview, offset: int) -> int:
        self.refuse()
        return super().pread_into(fd, buffer, offset)


def test_both_threads_fall_back_to_buffered_io(run_dirs: RunDirs) -> None:
    slot = make_slot(run_dirs.shm, entries=default_entries(large=20 << 20))
    tier = DirectoryTier(run_dirs.durable, node="n0", file_ops=RefusesDirectIO(), readback=True)
    save(tier, [slot])
    (shard,) = run_dirs.durable.glob("gpt/*/rank-*.safetensors")
    assert shard.read_bytes() == slot.image
