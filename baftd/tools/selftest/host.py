"""Read the devices, versions and environment variables of this host, without opening a device."""

from __future__ import annotations

import platform
import re
from collections.abc import Mapping
from pathlib import Path

from baftd import __version__

__all__ = ["find_device", "read_device_models", "read_driver_versions", "read_versions", "select_variables"]

_DEVICE_FILES = {"npu": "dev/davinci_manager", "cuda": "dev/nvidiactl"}
_PCI_DEVICES = {"npu": ("0x19e5", "0x12"), "cuda": ("0x10de", "0x03")}
"""The vendor and the base class of each type of accelerator."""
_VERSION_FILES = {
    "cuda": {
        "NVIDIA driver": ["sys/module/nvidia/version", "proc/driver/nvidia/version"],
        "AMD driver": ["sys/module/amdgpu/version"],
    },
    "npu": {
        "Ascend driver": ["usr/local/Ascend/driver/version.info"],
        "CANN": ["{cann}/{machine}-linux/ascend_toolkit_install.info"],
        "HCCL": ["{cann}/hccl/version.info", "{cann}/share/info/hccl/version.info"],
    },
}
"""The files that may have each version, by device type."""
_DEFAULT_CANN = "/usr/local/Ascend/ascend-toolkit/latest"
_VERSION = re.compile(r"(?:\A|^version=|^NVRM version:.*? )(\d+\.[\w.-]+)", re.IGNORECASE | re.MULTILINE)
_VARIABLES = re.compile(
    r"(TORCH_)?[NHR]CCL_\w+|\w+_(VISIBLE_DEVICES|LAUNCH_BLOCKING)|PYTORCH_\w*ALLOC_CONF|CUDA_DEVICE_\w+"
    r"|CUDA_MODULE_LOADING|CUDA_SCALE_LAUNCH_QUEUES|GPU_MAX_HW_QUEUES|HSA_ENABLE_SDMA|TASK_QUEUE_ENABLE|OMP_NUM_THREADS"
)


def find_device(root: Path = Path("/")) -> str:
    """Return the type of this host's accelerators, or "cpu"."""
    return next((device for device, path in _DEVICE_FILES.items() if (root / path).exists()), "cpu")


def read_device_models(device: str, root: Path = Path("/")) -> list[str]:
    """Return the distinct PCI device IDs of the accelerators of this type."""
    if device not in _PCI_DEVICES:
        return []
    vendor, base_class = _PCI_DEVICES[device]
    models = set()
    for path in root.glob("sys/bus/pci/devices/*"):
        if (path / "vendor").read_text().strip() == vendor and (path / "class").read_text().startswith(base_class):
            models.add((path / "device").read_text().strip())
    return sorted(models)


def read_versions(device: str, environ: Mapping[str, str], root: Path = Path("/")) -> dict[str, str]:
    """Return the versions of baftd, Python, the kernel, and of the software for `device` that is installed."""
    versions = {"baftd": __version__, "Python": platform.python_version(), "Linux": platform.release()}
    return versions | read_driver_versions(device, environ, root)


def read_driver_versions(device: str, environ: Mapping[str, str], root: Path = Path("/")) -> dict[str, str]:
    """Return the versions of the software for `device` that is installed."""
    versions: dict[str, str] = {}
    cann = environ.get("ASCEND_HOME_PATH") or environ.get("ASCEND_TOOLKIT_HOME") or _DEFAULT_CANN
    for name, paths in _VERSION_FILES.get(device, {}).items():
        for path in paths:
            try:
                text = (root / path.format(cann=cann, machine=platform.machine())).read_text(errors="replace")
            except OSError:  # another vendor or release, or a container without the file
                continue
            if found := _VERSION.search(text):
                versions.setdefault(name, found[1])
    return versions


def select_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that select devices, or change how streams, memory and collectives work."""
    return {name: value for name, value in sorted(environ.items()) if _VARIABLES.fullmatch(name)}
