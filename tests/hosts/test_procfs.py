"""Read the files in /proc of real processes."""

import os
import subprocess
import sys
import threading

import pytest

from baftd.system import procfs

RENAME_AND_WAIT = "import sys; open('/proc/self/comm', 'w').write(sys.argv[1]); print(flush=True); sys.stdin.read()"


@pytest.mark.parametrize("name", ["baft-shim", "a) R: (é"])
def test_a_process_is_read_as_it_was_started(name):
    command = [sys.executable, "-c", RENAME_AND_WAIT, name, "", "two words"]
    environment = os.environ | {"EMPTY": "", "ODD": "a=b\nc: \udcff"}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        assert procfs.command_line(child.pid) == command
        assert procfs.initial_environment(child.pid) == environment
        assert procfs.is_shim(child.pid) == (name == "baft-shim")
        assert int(procfs.stat_fields(child.pid)[1]) == os.getpid()
        status = procfs.status_fields(child.pid)
        assert status["Name"] == name
        assert 1 << 20 < procfs.status_size(status, "VmRSS") < 1 << 30
        assert procfs.status_size(status, "Unknown") == 0
    assert procfs.stat_fields(child.pid) is None
    with pytest.raises(FileNotFoundError):
        procfs.status_fields(child.pid)


def test_a_thread_has_its_own_stat():
    assert procfs.stat_fields(f"self/task/{threading.get_native_id()}")[0] == b"R"


def test_a_descriptor_has_its_position_and_flags(tmp_path):
    with open(tmp_path / "file", "wb", buffering=0) as file:
        file.write(b"12345")
        info = procfs.descriptor_info("self", file.fileno())
    assert info["pos"] == "5"
    assert int(info["flags"], 8) & os.O_CLOEXEC
