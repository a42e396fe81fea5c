"""The output of a command under `baftd run` is as it would be without the relay."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from baftd.run.relay_process import RING_BYTES, Ring
from baftd.system.processes import find_process
from scripts.harness.daemon import wait_until
from tests.support.supervised import TIMEOUT
from tests.support.terminal import on_terminal

RELAYED = """
import os, subprocess, sys
from baftd.run.relay import OutputRelay
relay = OutputRelay()
relay.start(print, can_evict=sys.argv[1] == "True")
status = subprocess.call([sys.executable, "-c", sys.argv[2]])
relay.close()
sys.exit(status)
"""
LINES = 20_000
NUMBERS = f"""
import os, signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("waiting", flush=True)
while not os.path.exists("go"):
    time.sleep(0.02)
for number in range({LINES}):
    os.write(1 + number % 2, b"line %020d\\n" % number)
print("done", flush=True)
"""


def relayed(script: str, *, can_evict: bool = True) -> list[str]:
    return [sys.executable, "-c", RELAYED, str(can_evict), script]


def test_the_ring_keeps_the_newest_output(tmp_path: Path) -> None:
    with (tmp_path / "ring").open("w+b") as file:
        file.truncate(RING_BYTES)
        ring = Ring(file.fileno())
    pieces = [(float(number), b"%d " % number * 1000) for number in range(500)]
    for at, data in pieces:
        ring.append(at, data + b"\0")
    kept = ring.read()
    ring.close()
    assert kept == pieces[-len(kept) :]
    assert sum(len(data) for _, data in kept) > 0.9 * RING_BYTES


@pytest.mark.parametrize(
    ("target", "number"),
    [
        ("run", signal.SIGSTOP),
        pytest.param("run", signal.SIGKILL, marks=pytest.mark.full),
        pytest.param("relay", signal.SIGKILL, marks=pytest.mark.full),
        pytest.param("relay", signal.SIGTERM, marks=pytest.mark.full),
    ],
)
def test_the_output_stays_complete_and_in_order(launch, run_dirs, target: str, number: int) -> None:
    run = launch([sys.executable, "-c", NUMBERS])
    run.wait_for_text("waiting")
    [relay] = [one for one in run.processes() if b"relay_process" in Path(f"/proc/{one.pid}/cmdline").read_bytes()]
    os.kill(relay.pid if target == "relay" else run.process.pid, number)
    (run_dirs.base / "go").touch()
    run.wait_for_text("done")
    run.process.send_signal(signal.SIGCONT)
    run.wait()
    wait_until(lambda: find_process(relay.pid) is None, "the exit of the relay, which outlives a killed run")
    assert [int(line[5:]) for line in run.output.splitlines() if line.startswith("line ")] == list(range(LINES))


@pytest.mark.full
def test_separate_streams_stay_separate() -> None:
    script = "import os; os.write(1, b'out\\0'); os.write(2, b'err\\0\\xff\\r')"
    result = subprocess.run(relayed(script), capture_output=True, timeout=TIMEOUT, check=True)
    assert (result.stdout, result.stderr) == (b"out\0", b"err\0\xff\r")


@pytest.mark.full
def test_a_writer_notices_that_the_reader_has_gone() -> None:
    script = "import os\ntry:\n    while True: os.write(2, b'more')\nexcept BrokenPipeError:\n    os._exit(7)"
    with subprocess.Popen(relayed(script), stderr=subprocess.PIPE) as process:
        process.stderr.read(4)
        process.stderr.close()
        wait_until(lambda: process.poll() is not None, "the exit")
    assert process.returncode == 7


@pytest.mark.full
def test_a_terminal_keeps_its_size_its_debugger_and_its_interrupt(tmp_path: Path) -> None:
    script = """
import os, signal, time
signal.signal(signal.SIGINT, lambda *_: (os.write(2, b"interrupted"), os._exit(0)))
os.write(2, b"%d columns\\n10%%\\r20%%" % os.get_terminal_size(2).columns)
answer = 6 * 7
breakpoint()
os.system("stty cols 61")
while os.get_terminal_size(1).columns != 61:
    time.sleep(0.02)
print("resized")
time.sleep(100)
"""
    with on_terminal(relayed(script), os.environ, tmp_path, columns=93) as terminal:
        terminal.read_until("(Pdb)")
        terminal.type("p answer\n")
        terminal.read_until("42")
        terminal.type("import pdb; pdb.Pdb.sigint_handler = signal.getsignal(signal.SIGINT)\ncontinue\n")
        terminal.read_until("resized")
        terminal.type("\x03")
        terminal.read_until("interrupted")
    assert terminal.output.startswith("93 columns\r\n10%\r20%")


@pytest.mark.full
@pytest.mark.parametrize("can_evict", [False, True])
def test_an_interactive_terminal_is_replaced_only_if_a_node_can_be_evicted(tmp_path: Path, can_evict: bool) -> None:
    script = "import os; print('replaced:', os.ttyname(0) != os.ttyname(2))"
    with on_terminal(relayed(script, can_evict=can_evict), os.environ, tmp_path) as terminal:
        terminal.read_until()
    assert terminal.output == f"replaced: {can_evict}\r\n"
