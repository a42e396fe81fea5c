"""Print the versions of baftd, its protocol and Python."""

from __future__ import annotations

import argparse
import platform

from baftd import __version__
from baftd.cli.common.options import add_json, print_json


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd version`."""
    add_json(parser)


def run(arguments: argparse.Namespace) -> int:
    """Print the versions."""
    from baftd.protocol import PROTOCOL

    if arguments.json:
        fields = {"baftd": __version__, "protocol": PROTOCOL, "python": platform.python_version()}
        print_json("version", {**fields, "machine": platform.machine()})
    else:
        print(f"baftd {__version__} (protocol {PROTOCOL}, Python {platform.python_version()}, {platform.machine()})")
    return 0
