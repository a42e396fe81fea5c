"""NumPy would lengthen every start of the daemon, so it is imported where it is used."""

import subprocess
import sys

from scripts.harness.daemon import ROOT


def test_the_service_is_imported_without_numpy():
    program = "import sys, baftd.daemon.service; print('numpy' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True, timeout=100) == "False\n"
