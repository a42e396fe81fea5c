"""Check the imported frameworks for the features that a job uses.

Many names of `_private_names.py` cannot be seen on a live object, because they are dict keys, or attributes that appear
only later. All of them are therefore looked up in the compiled code of the module that owns them, which is also
independent of what other libraries have patched. This shows that a name exists, not that it still means the same.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

from baft_client.adapter._private_names import PRIVATE_NAMES, Names
from baftd.releases import DISTRIBUTIONS, SUPPORTED, release_numbers, unsupported_release
from baftd.telemetry import get_logger

__all__ = ["check_features", "check_objects", "report_if_untested", "supports_feature"]

_STANDALONE = {"lightning.pytorch": "pytorch_lightning", "lightning.fabric": "lightning_fabric"}
"""The parts of Lightning that are also published on their own."""


def report_if_untested(package: str, version: str = "") -> None:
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
            report_if_untested(package, _version_of(imported))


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
    if not _is_source_file(source):
        return frozenset()
    return frozenset(_walk_constants(SourceFileLoader(source.stem, str(source)).get_code(source.stem)))


@cache
def _is_source_file(path: Path) -> bool:
    return path.suffix == ".py" and path.is_file()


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
    if imported is None or not _is_source_file(init):  # an archive or a frozen program has no sources
        return []
    parts = module.removeprefix(f"{imported.__name__}.").split(".")
    return missing_names(entry, init.parent.joinpath(*parts).with_suffix(".py"), _version_of(imported))
