"""The framework releases that the adapters support, and the error for a release that lacks something they use.

A newer release is not refused for its number alone, but gets a warning. `scripts/test.sh --latest` shows when a range
can be extended.

The integrations check the attributes that they use on the live objects. Many names of `_private_names.py` cannot be
seen there, because they are dict keys, or attributes that appear only later. Those are looked up in the compiled code
of the module that owns them, which also keeps the check independent of what other libraries have patched.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

from baftd._private_names import PRIVATE_NAMES, Names
from baftd.errors import UsageError
from baftd.telemetry import get_logger

__all__ = [
    "check_features",
    "check_not_too_old",
    "check_objects",
    "explain_missing_names",
    "release_numbers",
    "supports_feature",
    "unsupported_release",
    "warn_if_untested",
]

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
_STANDALONE = {"lightning.pytorch": "pytorch_lightning", "lightning.fabric": "lightning_fabric"}
"""The parts of Lightning that are also published on their own."""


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


def warn_if_untested(package: str, version: str = "") -> None:
    """Warn, once per process, if `package` is newer than its range. `version` defaults to that of the imported one."""
    version = version or _version_of(sys.modules.get(package))
    newest = release_numbers(SUPPORTED[package][1])
    if release_numbers(version)[: len(newest)] > newest:
        _log_untested(package, version)


@cache
def _log_untested(package: str, version: str) -> None:
    get_logger("client").warning(
        "untested_versions",
        note=f"{DISTRIBUTIONS.get(package, package)} {version} is newer than {SUPPORTED[package][1]}, the last release "
        "that this version of baftd knows. Verify a resume with `baftd check`",
    )


def _version_of(package: ModuleType | None) -> str:
    return str(getattr(package, "__version__", ""))


# ---------------------------------------------------------------- private names


def check_objects(*values: object) -> None:
    """Apply `check_features` to the features that the classes of `values` stand for."""
    keys = {_feature_key(kind) for own in set(map(type, values)) for kind in own.__mro__}
    check_features(*sorted(keys & PRIVATE_NAMES.keys()))


def check_features(*features: str) -> None:
    """Raise UsageError if an imported release lacks a private name of these features, and warn if it is untested."""
    for feature in features:
        for entry in PRIVATE_NAMES[feature]:
            package, imported, path = _locate(entry.module)
            if missing := _missing_from_imported(entry):
                label = feature.rpartition(".")[2]
                reason = f"{path} has no {', '.join(missing)}, which an exact resume with {label} needs"
                raise unsupported_release(package, reason, _version_of(imported))
            warn_if_untested(package, _version_of(imported))


def supports_feature(feature: str) -> bool:
    """Return False if `check_features` would raise. This is for a shortcut that a job can do without."""
    return not any(map(_missing_from_imported, PRIVATE_NAMES[feature]))


def missing_names(entry: Names, source: Path, version: str) -> list[str]:
    """Return the names that a release lacks, given its file of `entry.module`. Older releases are not checked."""
    first_checked = entry.since or SUPPORTED[package_of(entry.module)][0]
    if release_numbers(version) < release_numbers(first_checked):
        return []
    return [name for name in entry.names.split() if name not in names_in(source)]


def package_of(module: str) -> str:
    """Return the key of `SUPPORTED` that `module` belongs to."""
    return next(package for package in SUPPORTED if module.startswith(f"{package}."))


@cache
def names_in(source: Path) -> frozenset[str]:
    """Return the identifiers and string constants of a module, without running it. A missing file has none."""
    if not source.is_file():
        return frozenset()
    return frozenset(_walk_constants(SourceFileLoader(source.stem, str(source)).get_code(source.stem)))


def _walk_constants(value: object) -> Iterator[str]:
    if isinstance(value, CodeType):
        yield from value.co_names
        yield from _walk_constants(value.co_consts)
    elif isinstance(value, tuple | frozenset):
        for item in value:
            yield from _walk_constants(item)
    elif isinstance(value, str) and value.isidentifier():
        yield value


def _feature_key(kind: type) -> str:
    root = str(kind.__module__).partition(".")[0]
    return f"{'lightning' if root in _STANDALONE.values() else root}.{kind.__name__}"


def _locate(module: str) -> tuple[str, ModuleType | None, str]:
    """Return a module's key of `SUPPORTED`, that package if it is imported, and the module's name in it."""
    package = package_of(module)
    for part, standalone in _STANDALONE.items():
        if module.startswith(f"{part}.") and part not in sys.modules:
            return package, sys.modules.get(standalone), standalone + module.removeprefix(part)
    return package, sys.modules.get(package), module


def _missing_from_imported(entry: Names) -> list[str]:
    _, imported, module = _locate(entry.module)
    init = Path(getattr(imported, "__file__", None) or "")
    if imported is None or init.suffix != ".py" or not init.is_file():  # an archive or a frozen program has no sources
        return []
    parts = module.removeprefix(f"{imported.__name__}.").split(".")
    return missing_names(entry, init.parent.joinpath(*parts).with_suffix(".py"), _version_of(imported))


# ---------------------------------------------------------------- imports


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
