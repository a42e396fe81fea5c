"""The framework releases that the adapters support, and the error for a release that lacks something they use.

A newer release is not refused for its number alone, but gets a warning. `scripts/test.sh --latest` shows when a range
can be extended.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

from baftd.errors import UsageError

__all__ = ["check_not_too_old", "explain_missing_names", "release_numbers", "unsupported_release"]

SUPPORTED = {
    "accelerate": ("1.0", "1.16"),
    "deepspeed": ("0.20", "0.20"),
    "jax": ("0.10", "0.12"),
    "lightning": ("2.4", "2.6"),
    "litdata": ("0.2.78", "0.2.78"),
    "megatron.core": ("0.12", "0.21"),
    "mindformers": ("1.8", "2.1"),
    "mindspore": ("2.7.1", "2.10"),
    "streaming": ("0.13", "0.13"),
    "torch": ("2.6", "2.16"),
    "torch_npu": ("2.6", "2.15"),  # by its source, since it has not run
    "torchdata": ("0.11", "0.11"),
    "torchmetrics": ("1.9", "1.9"),
    "torchrec": ("1.8", "1.9"),
    "torchtitan": ("0.3", "0.5"),
    "transformers": ("4.57", "5.27"),
    "trl": ("1.20", "1.21"),
}
"""The oldest and the newest tested release, by the name under which a framework is imported."""

DISTRIBUTIONS = {"streaming": "mosaicml-streaming"}
"""The name under which a package is installed, where its own would mislead."""


def unsupported_release(package: str, reason: object, version: str = "") -> UsageError:
    """Return the error for an incompatible release of `package`. `version` defaults to that of the imported one."""
    version = version or str(getattr(sys.modules.get(package), "__version__", "of this version"))
    oldest, newest = SUPPORTED[package]
    hint = f"Install version {oldest}." if oldest == newest else f"Install a version from {oldest} to {newest}."
    return UsageError(f"{DISTRIBUTIONS.get(package, package)} {version} is not supported: {reason}.", hint=hint)


def check_not_too_old(package: str, version: str) -> None:
    """Raise UsageError if `version` precedes the supported releases of `package`."""
    oldest = SUPPORTED[package][0]
    if release_numbers(version) < release_numbers(oldest):
        raise unsupported_release(package, f"it is older than {oldest}", version)


def release_numbers(version: str) -> tuple[int, ...]:
    """Return the leading numbers of a version: "2.7.1.post1" -> (2, 7, 1). An unknown version precedes all others."""
    match = re.match(r"\d+(\.\d+)*", version)
    return tuple(map(int, match[0].split("."))) if match else ()


@contextmanager
def explain_missing_names(package: str) -> Iterator[None]:
    """Report a missing module, name or attribute of `package` as an incompatible release.

    If the package itself or one of its dependencies cannot be imported, that error is kept.
    """
    try:
        yield
    except (ImportError, AttributeError) as error:
        if package not in sys.modules or not f"{_owning_module(error)}.".startswith(f"{package}."):
            raise
        raise unsupported_release(package, error) from error


def _owning_module(error: ImportError | AttributeError) -> str | None:
    if isinstance(error, ImportError):
        return error.name
    return error.obj.__name__ if isinstance(error.obj, ModuleType) else getattr(error.obj, "__module__", None)
