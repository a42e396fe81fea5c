"""What the ranks of a node have printed. It stands in for the relay of `baftd run`."""

import signal
import time

from baftd.run import rank_output
from tests.site.kernel import kernel
from tests.site.system import replace


class NodeOutput:
    """All ranks of a node inherit its stderr."""

    def __init__(self):
        self.pieces = []
        replace(rank_output, _find_output=lambda pid, now: rank_output._Output())

    def read(self):
        return self.pieces


def abort(rank, message):
    """Print an exception as NCCL's watchdog thread does, and abort. Without a message, nothing is printed."""
    node = kernel.process.node
    if message:
        text = f"Process group watchdog thread terminated with exception: {message}"
        lines = f"[rank{rank}]:[E] {text}\nterminate called after throwing an instance of 'Error'\n  what():  {text}\n"
        node.output.pieces.append((time.monotonic(), lines.encode()))
        kernel.sleep(0.01)
    node.site.log.add("rank_failed", error="SIGABRT")
    kernel.process.exit(-signal.SIGABRT)
