"""Check that the installed versions of MindSpore and NumPy work with the adapter."""

from __future__ import annotations

from importlib import metadata

from baftd.errors import UsageError

__all__ = ["MIN_VERSION", "check_versions", "installed_version"]

MIN_VERSION = (2, 7)
"""The oldest MindSpore version that the adapter supports."""


def check_versions(mindspore: str | None = None, numpy: str | None = None) -> None:
    """Raise UsageError, with the command that fixes it, if the package versions are incompatible.

    The arguments are version strings and default to the installed versions. Neither package is imported.
    """
    mindspore = installed_version("mindspore") if mindspore is None else mindspore
    numpy = installed_version("numpy") if numpy is None else numpy
    if not mindspore:
        raise UsageError("MindSpore is not installed.", hint="Run `pip install '.[mindspore]'` in the baftd checkout.")
    if _parse_version(mindspore) < MIN_VERSION:
        oldest = ".".join(map(str, MIN_VERSION))
        raise UsageError(
            f"MindSpore {mindspore} is too old: baft_mindspore needs {oldest} or newer.",
            hint=f"pip install 'mindspore>={oldest}'",
        )
    if _parse_version(numpy) >= (2,):
        raise UsageError(
            f"MindSpore {mindspore} does not work with numpy {numpy}: datasets and bfloat16 fail.",
            hint="pip install 'numpy<2'",
        )


def installed_version(package: str) -> str:
    """Return the version of an importable package, or "". Its distribution name may differ (`mindspore-dev`)."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        names = metadata.packages_distributions().get(package, [])
        return metadata.version(names[0]) if names else ""


def _parse_version(version: str) -> tuple[int, ...]:
    """Return the leading numeric components: "2.7.1.post1" -> (2, 7, 1)."""
    found = []
    for part in version.split("."):
        if not part.isdigit():
            break
        found.append(int(part))
    return tuple(found)
