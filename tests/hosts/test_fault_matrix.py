"""Break each directory and Redis in every way, and check the four rules of docs/guarantees.md.

The cells and their outcomes are in tests/support/host_faults/table.py. To run one:

    scripts/test.sh --full tests/hosts/test_fault_matrix.py -k durable-hung-single-restore
"""

import itertools
import os
import subprocess
import sys
import threading

import pytest

from scripts.harness.daemon import ROOT, wait_until
from scripts.harness.namespaces import needs_containers
from scripts.harness.network import needs_namespaces
from scripts.harness.redis_server import needs_server
from tests.support.host_faults.table import CELLS, DEPENDENCIES, FAULTS, MATRIX, SAMPLE

TIMEOUT = 1500


@pytest.fixture(scope="module")
def result_of(request, tmp_path_factory):
    """Start all selected cells, which mostly wait and so run concurrently. Yield a function that waits for one."""
    needs_containers()
    needs_namespaces()
    needs_server()
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        pytest.skip("needs /dev/fuse for file systems that hang or fail")
    names = [item.callspec.params["name"] for item in request.session.items if "result_of" in item.fixturenames]
    results = tmp_path_factory.mktemp("cells")
    command = [sys.executable, "-m", "tests.support.host_faults", "--results", results, *names]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL) as runner:
        reaper = threading.Thread(target=runner.wait)  # the leak check would blame a zombie on the last cell
        reaper.start()

        def wait(name):
            wait_until(lambda: not reaper.is_alive() or (results / name).exists(), name, timeout=TIMEOUT)
            return (results / name).read_text()

        yield wait
        runner.kill()
        reaper.join()


@pytest.mark.sample("durable-unmounted-node-training", "durable-failing-single-restore")
@pytest.mark.timeout(TIMEOUT + 60)
@pytest.mark.parametrize(
    "name",
    [pytest.param(cell.name, marks=pytest.mark.slow if cell.name in SAMPLE else pytest.mark.full) for cell in CELLS],
)
def test_cell(name, result_of):
    if violations := result_of(name):
        pytest.fail(violations, pytrace=False)


def test_every_dependency_and_fault_has_cells_or_a_reason():
    assert list(MATRIX) == list(itertools.product(DEPENDENCIES, FAULTS))
    tested = {(cell.dependency, cell.fault) for cell in CELLS}
    assert tested == {key for key, outcome in MATRIX.items() if not isinstance(outcome, str)}
    assert set(SAMPLE) <= {cell.name for cell in CELLS}
