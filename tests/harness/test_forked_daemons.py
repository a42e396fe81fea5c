"""Test daemons are forked only where a new interpreter would behave the same."""

import subprocess

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Forked, NestedZygote


def test_daemon_is_forked_unless_its_interpreter_settings_differ(run_dirs, node_zygote):
    run_dirs.zygote = node_zygote
    with Daemon(run_dirs) as daemon:
        assert isinstance(daemon.process, Forked)
    with Daemon(run_dirs).start(env={"PYTHONOPTIMIZE": "1"}) as daemon:
        assert isinstance(daemon.process, subprocess.Popen)


def test_nested_zygotes_share_only_their_parents_imports(node_zygote, tmp_path):
    for status in (3, 4):
        directory = tmp_path / str(status)
        directory.mkdir()
        source = f"import sys\nassert 'baftd.daemon.service' in sys.modules\ndef main(): return {status}"
        (directory / "program.py").write_text(source)
        with NestedZygote(node_zygote, "program", path=[directory]) as nested:
            assert nested.start("program", env={}, cwd=tmp_path).wait(60) == status
