"""Select this node's state directory. The default one is in the home directory, which nodes may share."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path

from baftd.settings.table import Settings, default_state_dir
from baftd.system.deadline import check_responsive

__all__ = ["node_state_dir"]


def node_state_dir(settings: Settings, *, claim: bool = False) -> Path:
    """Return `state_dir`, or `<state_dir>/.nodes/<node>` if it is the default and belongs to another node. Blocks.

    With `claim`, an unused default directory becomes this node's, atomically.

    Raises:
        Degraded: The directory is hung or fails.
    """
    root = settings.state_dir
    check_responsive("state_dir", root)
    if settings.origin("state_dir") != "default" or root != default_state_dir(os.environ):
        return root
    own = root / ".nodes" / settings.node
    if os.path.isdir(own):
        return own
    # The daemon reports a directory that cannot be read or written, and a damaged node.json.
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        return root if json.loads((root / "node.json").read_bytes())["node"] == settings.node else own
    with contextlib.suppress(OSError):
        if claim:
            root.mkdir(mode=0o700, parents=True, exist_ok=True)
            (root / ".owner").symlink_to(settings.node)
    with contextlib.suppress(OSError):
        return root if os.readlink(root / ".owner") == settings.node else own
    return root
