"""Rewrite scripts/constraints.txt, which pins the dependencies of the tests and the docs for each version of Python.

Needs uv. Pins that still fit are kept, and arguments go to `uv pip compile`:

    .venv/bin/python scripts/lock.py                            # after a change to the requirements
    .venv/bin/python scripts/lock.py --upgrade-package redis
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[1]
CONSTRAINTS = ROOT / "scripts/constraints.txt"
HEADER = "# Written by scripts/lock.py. `pip install --constraint` uses these versions where it needs a package at all."
PYTHONS = ("3.10", "3.11", "3.12", "3.13", "3.14", "3.15")
CUDA_PACKAGES = ("cuda-", "nvidia-", "triton=")
"""Left to PyTorch, because each of its builds requires different ones."""


def resolve(python: str, pins: list[Requirement], options: list[str]) -> list[str]:
    """Return `name==version` for everything that the scripts install on this Python, preferring `pins`."""
    extras, packages = ["torch", "mindspore"], ["setuptools", "wheel"]
    if python == "3.10":  # too old for the dev extra, so it has only what scripts/prepare_platforms.sh installs
        extras.append("transformers")
        packages += ["hypothesis", "pytest", "pytest-timeout", "torchdata"]
    else:
        extras.append("dev")
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "pins.txt")  # uv prefers the versions that its output file already has
        current = [pin for pin in pins if pin.marker is None or pin.marker.evaluate({"python_version": python})]
        output.write_text("".join(f"{pin.name}{pin.specifier}\n" for pin in current))
        command = [
            "uv", "pip", "compile", "pyproject.toml", "docs/site/requirements.txt", "-", "--quiet", "--no-header",
            "--no-annotate", "--only-binary=:all:", f"--python={sys.executable}", f"--python-version={python}",
            "--python-platform=x86_64-manylinux_2_28", f"--output-file={output}",
            *(f"--extra={extra}" for extra in extras), *options,
        ]  # fmt: skip
        if subprocess.run(command, input="\n".join(packages), text=True, cwd=ROOT, timeout=600).returncode:
            sys.exit(f"error: uv could not resolve the requirements for Python {python}: see above")
        # The tested PyTorch has no wheel for 3.15, so there is no version to recommend.
        unpinned = (*CUDA_PACKAGES, "torch=") if python == "3.15" else CUDA_PACKAGES
        return [pin for pin in output.read_text().split() if not pin.startswith(unpinned)]


def format_pin(pin: str, pythons: list[str]) -> str:
    """Return the line that applies a pin to these versions of Python."""
    if tuple(pythons) == PYTHONS:
        return pin
    if tuple(pythons) == PYTHONS[-len(pythons) :]:
        return f'{pin}; python_version >= "{pythons[0]}"'
    if tuple(pythons) == PYTHONS[: len(pythons)]:
        return f'{pin}; python_version <= "{pythons[-1]}"'
    return f"{pin}; " + " or ".join(f'python_version == "{python}"' for python in pythons)


def main() -> None:
    if shutil.which("uv") is None:
        sys.exit("error: uv was not found. Install it, for example with `pipx install uv`")
    pins = [Requirement(line) for line in CONSTRAINTS.read_text().splitlines() if line and not line.startswith("#")]
    pythons = defaultdict(list)
    for python in PYTHONS:
        for pin in resolve(python, pins, sys.argv[1:]):
            pythons[pin].append(python)
    lines = [format_pin(pin, pythons[pin]) for pin in sorted(pythons, key=lambda pin: pin.partition("=")[0])]
    CONSTRAINTS.write_text("\n".join([HEADER, *lines, ""]))


if __name__ == "__main__":
    main()
