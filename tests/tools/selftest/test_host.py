"""Test the versions and variables of the hardware report."""

from __future__ import annotations

import platform
from pathlib import Path

import pytest

from baftd.tools.selftest.host import read_versions, select_variables

NVIDIA = "proc/driver/nvidia/version"
COMPILER = "  Release Build\nGCC version:  gcc version 12.3.0\n"
ASCEND = {
    "usr/local/Ascend/driver/version.info": "Version=24.1.rc3\nascendhal_version=7.35.23\n",
    f"cann/{platform.machine()}-linux/ascend_toolkit_install.info": "package_name=toolkit\nversion=8.2.RC1\n",
    "cann/hccl/version.info": "Version=8.2.0.0.201\n",
}


@pytest.mark.parametrize(
    ("device", "files", "expected"),
    [
        ("cuda", {"sys/module/nvidia/version": "550.54.15\n"}, {"NVIDIA driver": "550.54.15"}),
        ("cuda", {NVIDIA: f"NVRM version: UNIX x86_64 Kernel Module  535.1{COMPILER}"}, {"NVIDIA driver": "535.1"}),
        ("cuda", {NVIDIA: f"NVRM version: Open Kernel Module for x86_64  570.8{COMPILER}"}, {"NVIDIA driver": "570.8"}),
        ("cuda", {NVIDIA: "unknown"}, {}),
        ("npu", ASCEND, {"Ascend driver": "24.1.rc3", "CANN": "8.2.RC1", "HCCL": "8.2.0.0.201"}),
        ("cpu", ASCEND, {}),
    ],
)
def test_versions(tmp_path: Path, device: str, files: dict[str, str], expected: dict[str, str]) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    versions = read_versions(device, {"ASCEND_HOME_PATH": str(tmp_path / "cann")}, tmp_path)
    assert list(versions)[:3] == ["baftd", "Python", "Linux"]
    assert dict(list(versions.items())[3:]) == expected


def test_only_variables_about_devices_are_reported() -> None:
    wanted = dict.fromkeys(
        ["CUDA_DEVICE_MAX_CONNECTIONS", "TORCH_NCCL_BLOCKING_WAIT", "ASCEND_RT_VISIBLE_DEVICES"], "1"
    )
    assert select_variables(wanted | {"HF_TOKEN": "secret", "CUDA_HOME": "/home/me"}) == wanted
