"""Make this node's key for speaking to the daemons of other nodes, and print its line for the list of allowed keys.

Run it on every node. Put the lines of all of them into one file, and that file, as `allowed`, beside the key on every
node. A key that is there is not touched: its line is printed again.
"""

from __future__ import annotations

import argparse

from baftd.cli.common.options import add_json, add_settings, print_json, settings_of
from baftd.cli.common.render import complain


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Arguments of `baftd keygen`."""
    parser.add_argument("--force", action="store_true", help="make a new key in place of the one that is there")
    add_json(parser)
    add_settings(parser, ["keys_dir", "state_dir", "node"])


def run(arguments: argparse.Namespace) -> int:
    """Make it if need be; the line goes to stdout, what to do with it to stderr."""
    from baftd.wire.keys import load_keys, make_keys, read_allowed

    settings = settings_of(arguments)
    keys = None if arguments.force else load_keys(settings.keys)
    made = keys is None
    if keys is None:
        keys = make_keys(settings.keys, force=arguments.force)
    path = settings.keys / "allowed"
    allowed = read_allowed(path)[0].get(keys.public) == settings.node
    if arguments.json:
        fields = {"node": settings.node, "key": keys.public, "made": made, "allowed": allowed}
        print_json("key", {**fields, "keys_dir": str(settings.keys)})
        return 0
    print(f"{settings.node} {keys.public}", flush=True)
    if not allowed:
        complain(f"put this line into {path} on every node, together with those of the other nodes.")
    if made:
        complain("a daemon that runs takes the new key when it is started again.")
    return 0
