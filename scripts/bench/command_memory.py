"""Benchmark how the memory and descriptors of import, export, verify and fork grow with a job.

Takes about two minutes. Each result is the peak for a job of four times the size, divided by that for the small job.
Memory is the peak resident size plus open files on a tmpfs, which holds TMPDIR and state_dir. The DCP source is one
matrix that is split by columns. The MindSpore source has one small file per rank. A file:// URL is the object store.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from _report import Report, make_parser

from baftd.convert.dcp.archive import write_tensor_archive
from baftd.convert.dcp.dtypes import BY_TAG
from baftd.convert.dcp.metadata import METADATA_FILE, Chunk, Item, encode_metadata
from baftd.formats.mindspore_safetensors import render_header

GROWTH, COLUMNS, TIMEOUT = 4, 1024, 600.0
BAFTD = (sys.executable, "-m", "baftd.cli.main")


def write_sources(directory: Path, mebibytes: int, ranks: int) -> None:
    """Write the checkpoints "dcp" and "mindspore"."""
    dtype, rows = BY_TAG["F32"], (mebibytes << 20) // (8 * COLUMNS)
    (directory / "dcp").mkdir()
    chunks = []
    for half in range(2):
        name = f"__{half}_0.distcp"
        blocks = [memoryview(os.urandom(1 << 19))] * mebibytes
        with (directory / "dcp" / name).open("wb") as file:
            length = write_tensor_archive(lambda data: file.writelines([data]), dtype, (rows, COLUMNS), blocks)
        chunks.append(Chunk(((0, rows), (half * COLUMNS, (half + 1) * COLUMNS)), name, 0, length))
    item = Item(("model", "table"), dtype, (rows, 2 * COLUMNS), tuple(chunks))
    (directory / "dcp" / METADATA_FILE).write_bytes(encode_metadata([item]))
    for rank in range(ranks):
        path = directory / "mindspore" / f"rank_{rank}" / "net.safetensors"
        path.parent.mkdir(parents=True)
        path.write_bytes(render_header([("w", "Float32", (1 << 16,), 1 << 18)]) + bytes(1 << 18))


def measure(command: str, directory: Path, environ: dict[str, str], pid: int | None = None) -> tuple[float, int]:
    """Run a command. Return the peak MiB and descriptors of its process, or of `pid`."""
    resident = temporary = descriptors = 0
    tmpfs = os.stat(environ["TMPDIR"]).st_dev
    deadline = time.monotonic() + TIMEOUT
    with subprocess.Popen([*BAFTD, *command.split()], cwd=directory, env=environ, stdout=subprocess.DEVNULL) as process:
        watched = Path(f"/proc/{pid or process.pid}")
        while process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.005)
            with suppress(OSError):  # It has closed a file, or exited.
                if peak := re.search(r"VmHWM:\s*(\d+)", (watched / "status").read_text()):
                    resident = int(peak[1]) << 10
                links = list((watched / "fd").iterdir())
                descriptors = max(descriptors, len(links))
                blocks = {file.st_ino: file.st_blocks for file in map(os.stat, links) if file.st_dev == tmpfs}
                temporary = max(temporary, 512 * sum(blocks.values()))
        process.kill()
    if process.returncode:
        raise RuntimeError(f"`baftd {command}` exited with {process.returncode}")
    return (resident + temporary) / (1 << 20), descriptors


def measure_job(tier: str, mebibytes: int, ranks: int) -> dict[str, float]:
    """Return the peaks of all commands for one size of job."""
    with tempfile.TemporaryDirectory() as disk, tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        directory = Path(disk)
        write_sources(directory, mebibytes, ranks)
        environ = {name: value for name, value in os.environ.items() if not name.startswith("BAFTD_")}
        environ |= {f"BAFTD_{name}_DIR": f"{memory}/{name}" for name in ("RUN", "STATE")}
        environ["TMPDIR"] = environ["BAFTD_SHM_DIR"] = memory
        if tier == "objects":
            environ["BAFTD_DURABLE_URL"] = f"file://{disk}/tier"
        else:
            environ["BAFTD_DURABLE_DIR"] = f"{disk}/tier"
        subprocess.run([*BAFTD, "start"], env=environ, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT)
        try:
            status = subprocess.run(
                [*BAFTD, "status", "--json"], env=environ, capture_output=True, timeout=TIMEOUT, check=False
            )
            daemon = json.loads(status.stdout)["pid"]
            run = partial(measure, directory=directory, environ=environ)
            return {
                "import_mib": run("import dcp --job large --step 1")[0],
                "export_mib": run("export --job large --to large --format dcp")[0],
                "verify_daemon_mib": run("verify --job large", pid=daemon)[0],
                "fork_daemon_mib": run("fork --job large --step 1 --as copy", pid=daemon)[0],
                "import_descriptors": run("import mindspore --job wide --step 1")[1],
                "export_descriptors": run("export --job wide --to wide --format mindspore")[1],
            }
        finally:
            subprocess.run([*BAFTD, "stop"], env=environ, check=True, capture_output=True, timeout=TIMEOUT)


def main() -> int:
    """Run the benchmark and print its report."""
    arguments = make_parser(__doc__).parse_args()
    mebibytes, ranks = (1, 2) if arguments.quick else (192, 32)
    report = Report("command_memory")
    for tier in ("directory", "objects"):
        small = measure_job(tier, mebibytes, ranks)
        large = measure_job(tier, GROWTH * mebibytes, GROWTH * ranks)
        for name, peak in large.items():
            how = f"{peak:.0f} against {small[name]:.0f}, in one run"
            report.add(f"{tier}_{name}_ratio", (peak / small[name], 0.0), goal=1.25, unit="", better="lower", how=how)
    if arguments.quick:
        report.note("--quick was used, so the results are not meaningful.")
    report.print(as_json=arguments.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
