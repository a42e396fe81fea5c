"""Decide which modules a parked process may run, by the distribution that has installed their files.

A listed library may import the user's project by name. If the project was installed from a wheel, it is then preloaded
as a dependency, unless the command runs one of its console scripts or modules.
"""

from __future__ import annotations

import os
import sys

LIBRARIES = [
    "torch", "mindspore", "jax", "transformers", "lightning", "pytorch_lightning", "deepspeed", "megatron_core", "flax",
    "accelerate", "datasets", "diffusers", "optax", "orbax_checkpoint", "peft", "timm", "trl", "numpy",
    "apex", "bitsandbytes", "flash_attn", "torch_npu", "torchao", "torchaudio", "torchdata", "torchmetrics",
    "torchvision", "transformer_engine", "triton", "chex", "equinox", "jaxlib", "ml_dtypes", "tensorstore",
    "einops", "huggingface_hub", "safetensors", "sentencepiece", "tiktoken", "tokenizers", "matplotlib", "networkx",
    "opencv_python", "opencv_python_headless", "pandas", "pillow", "pyarrow", "scikit_learn", "scipy", "sympy",
    "fsspec", "jinja2", "pydantic", "pyyaml", "rich", "setuptools", "tqdm", "typing_extensions",
]  # fmt: skip
"""The distributions whose import does not touch a running job. Messages name them in this order."""

PROJECT, DEPENDENCY, LIBRARY, STANDARD = range(4)
"""Levels of trust. A project is never preloaded, and a dependency only as a part of a library's import."""

_BAFTD_PACKAGES = ("baftd", "baft_client", "baft_torch", "baft_mindspore", "baft_jax")  # even in a source checkout
_STANDARD_DIRECTORY = os.path.dirname(os.__file__)
_NAME_ONLY = str.maketrans("-.<>=!~;[(@\r\n", "__" + " " * 11)
"""Spells the name in a requirement as in a metadata directory, and ends it with a space."""


def distributions(directory: str) -> list[str]:
    """Return the metadata entries of the packages that are installed in a directory."""
    try:
        names = os.listdir(directory or ".")
    except OSError:
        return []
    # The entry in a source checkout has no version.
    return sorted(name for name in names if name.endswith((".dist-info", ".egg-info")) and name.count("-") > 1)


class Catalog:
    """The owners of the files on `sys.path`, for a process that runs the script or module `program`."""

    def __init__(self, program: str) -> None:
        self._module, self._script = program.replace(".", "/"), os.path.realpath(program)
        self._directories: dict[str, dict[str, tuple[int, str]]] = {}
        self._requirements: dict[str, set[str]] = {}

    def classify(self, module: str, file: str | None) -> tuple[int, str]:
        """Return the trust in a module's file, and the name of its distribution if it has one."""
        package = module.partition(".")[0]
        if package in _BAFTD_PACKAGES:
            return LIBRARY, "baftd"
        if file is None:
            return STANDARD if package in sys.stdlib_module_names else DEPENDENCY, ""
        if file.startswith(f"{_STANDARD_DIRECTORY}/") and "-packages/" not in file[len(_STANDARD_DIRECTORY) :]:
            return STANDARD, ""
        for directory in (f"{str(entry).rstrip('/')}/" for entry in sys.path):
            if file.startswith(directory) and (owners := self._owners(directory)):
                key = _key(file[len(directory) :])
                if owner := owners.get(key) or owners.get(key.partition("/")[0]):
                    return owner
                if directory.endswith(("/site-packages/", "/dist-packages/")):  # vendors' toolkits have loose files
                    return DEPENDENCY, ""
        return PROJECT, ""

    def requires(self, library: str, distribution: str) -> bool:
        """Return whether a library's metadata names a distribution as a dependency, even an optional one."""
        return distribution in self._requirements.get(library, ())

    def _owners(self, directory: str) -> dict[str, tuple[int, str]]:
        if directory not in self._directories:
            owners: dict[str, tuple[int, str]] = {}
            script = os.path.relpath(self._script, os.path.realpath(directory))
            for entry in distributions(directory):
                name, metadata = entry.partition("-")[0].lower(), directory + entry
                record = _read(metadata, "RECORD")
                keys = set(map(_key, (record or _read(metadata, "top_level.txt") or name).splitlines()))
                is_local = '"dir_info"' in _read(metadata, "direct_url.json")
                is_local = is_local and "conda" not in _read(metadata, "INSTALLER")  # its builds leave that mark
                if name in LIBRARIES:  # native code is often built locally, but a Python library only to be modified
                    trust = PROJECT if is_local and ".so," not in record else LIBRARY
                    lines = _read(metadata, "METADATA").lower().split("\nrequires-dist:")[1:]
                    self._requirements[name] = {line.translate(_NAME_ONLY).strip().partition(" ")[0] for line in lines}
                else:
                    has_program = any(
                        f"\n{path}" in f"\n{record}" for path in (f"{script},", f"{self._module}.", f"{self._module}/")
                    )
                    trust = PROJECT if is_local or has_program else DEPENDENCY
                for key in keys:
                    owners[key] = min(owners.get(key, (trust, name)), (trust, name))
            self._directories[directory] = owners
        return self._directories[directory]


def _key(path: str) -> str:
    """Return the first two parts of a path without the suffix. Distributions may share a top-level package."""
    return "/".join(path.partition(".")[0].split("/", 2)[:2])


def _read(directory: str, name: str) -> str:
    try:
        with open(os.path.join(directory, name), "rb") as file:
            return os.fsdecode(file.read())
    except OSError:  # each of these files is optional
        return ""
