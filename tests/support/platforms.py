"""Build baftd and run its tests with the interpreters that scripts/prepare_platforms.sh installs."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from xml.etree import ElementTree

import pytest

from scripts.harness.daemon import ROOT

TIMEOUT = 1800


class Platform:
    """An interpreter, with a copy of this checkout for the extensions that it builds."""

    def __init__(self, name: str, directory: Path) -> None:
        """Copy the checkout into `directory`. Skip the test if the interpreter is not installed."""
        self.prefix = Path(sys.prefix, "tools", name).resolve()
        if not (self.prefix / ".installed").exists():
            pytest.skip(f"{name} is not installed: scripts/test.sh --prepare --full installs it or names what it needs")
        self.directory, self.checkout = directory, directory / "checkout"
        generated = shutil.ignore_patterns("__pycache__", "*.so", "*.egg-info")
        for part in ("adapters", "baftd", "clients", "docs", "scripts", "tests"):
            shutil.copytree(ROOT / part, self.checkout / part, ignore=generated)
        for part in ("pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / part, self.checkout)
        self.environ = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "PYTEST"))}
        self.environ.pop("CI", None)  # or the inner run would blame itself for other workers' files in /dev/shm
        self.environ["PATH"] = f"{self.prefix}/bin:{sys.prefix}/bin:{os.environ['PATH']}"  # .venv has redis-server

    def run(self, *command: str | Path, cwd: Path | None = None, **variables: str) -> str:
        """Run a command that must succeed, by default outside the checkout, and return its output."""
        environ, cwd = self.environ | variables, cwd or self.directory
        done = subprocess.run(command, cwd=cwd, env=environ, capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == 0, f"{done.stdout[-15_000:]}\n{done.stderr[-10_000:]}"
        return done.stdout

    def python(self, *arguments: str | Path) -> str:
        """Run the interpreter on the copied checkout."""
        path = os.pathsep.join(str(self.checkout / part) for part in ("", "clients", "adapters"))
        return self.run(self.prefix / "bin/python", *arguments, cwd=self.checkout, PYTHONPATH=path)

    def build(self) -> Path:
        """Build and return a wheel, and use its extensions."""
        # A failed extension does not fail the build, so the compiler's messages are kept for the assertion.
        log = self.python("-c", "import os, setuptools.build_meta as b; os.dup2(1, 2); b.build_wheel('dist')")
        (wheel,) = self.checkout.glob("dist/*.whl")
        assert self.use_extensions(wheel) == {"baftd/_digest", "baft_client/_engine"}, log
        return wheel

    def use_extensions(self, wheel: Path) -> set[str]:
        """Put a wheel's extensions into the copied checkout, and return their names."""
        with zipfile.ZipFile(wheel) as archive:
            names = [name for name in archive.namelist() if name.endswith(".so")]
            for name in names:
                archive.extract(name, self.checkout / ("clients" if name.startswith("baft_client/") else ""))
        return {name.partition(".")[0] for name in names}

    def pytest(self, *arguments: str) -> None:
        """Run tests, and assert that they pass and that none is skipped."""
        report = self.directory / "junit.xml"
        output = self.python("-m", "pytest", "-q", "--tb=short", f"--junit-xml={report}", *arguments)
        print(output)
        assert ElementTree.parse(report).find(".//skipped") is None


def build_for_aarch64(directory: Path) -> Platform:
    """Return the aarch64 platform, with the extensions built in its copy of the checkout."""
    platform = Platform("aarch64", directory)
    # Debian's arm64 Python calls aarch64-linux-gnu-gcc, which on this host is the cross compiler.
    platform.environ["CPPFLAGS"] = f"-idirafter{platform.prefix}/sysroot/usr/include"
    assert platform.build().name.endswith("-abi3-linux_aarch64.whl")
    return platform
