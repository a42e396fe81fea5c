"""Test daemons are forked only where a new interpreter would behave the same."""

import subprocess

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Forked


def test_daemon_is_forked_unless_its_interpreter_settings_differ(run_dirs, node_zygote):
    run_dirs.zygote = node_zygote
    with Daemon(run_dirs) as daemon:
        assert isinstance(daemon.process, Forked)
    with Daemon(run_dirs).start(env={"PYTHONOPTIMIZE": "1"}) as daemon:
        assert isinstance(daemon.process, subprocess.Popen)
