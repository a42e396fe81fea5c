"""What can go wrong inside a rank, and what each collective library then does to the ranks that wait for it."""

from dataclasses import dataclass, field
from typing import NamedTuple

ABORT = "abort"
"""In place of an error's text: a watchdog thread kills the process with SIGABRT, and Python sees nothing."""
LINK_ERROR = "CUDA error: uncorrectable NVLink error detected during the execution"


class Library(NamedTuple):
    timeout: float
    timed_out: str
    peer_exited: str = ""
    """Empty if a rank does not notice that, and waits for the timeout."""
    printed: str = ""
    """What its watchdog prints when it aborts after the timeout."""


_GLOO = "[../third_party/gloo/gloo/transport/tcp/"
LIBRARIES = {
    "nccl": Library(600, ABORT, printed="Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7)"),
    "nccl_sockets": Library(600, ABORT, ABORT),
    "nccl_unknown": Library(600, ABORT, "the transport has failed"),
    "hccl": Library(1836, "ACL stream synchronize failed, error code:507048"),
    "unknown": Library(1800, "the operation has expired", "the transport has failed"),
    "gloo": Library(
        1800,
        f"{_GLOO}unbound_buffer.cc:78] Timed out waiting 1800000ms for recv operation to complete",
        f"{_GLOO}pair.cc:544] Connection closed by peer [127.0.1.1]:40312",
    ),
}

ERRORS = {
    "ecc": lambda rank: RuntimeError("CUDA error: uncorrectable ECC error encountered"),
    "illegal_access": lambda rank: RuntimeError("CUDA error: an illegal memory access was encountered"),
    "out_of_memory": lambda rank: RuntimeError(f"CUDA out of memory. Tried to allocate {rank + 2}.00 GiB"),
    "missing_library": lambda rank: ImportError("libcudnn.so.9: cannot open shared object file"),
    "bug": lambda rank: IndexError("list index out of range"),
    "no_data": lambda rank: OSError(5, "Input/output error", f"/data/shard-{rank:05}.tar"),
}
ABORTS = {
    "ecc_abort": "CUDA error: uncorrectable ECC error encountered",
    "illegal_access_abort": "CUDA error: an illegal memory access was encountered",
    "unknown_abort": "the driver has reported status 17",
    "silent_abort": "",
}
"""What a native thread prints before it aborts the process."""
OTHER_EFFECTS = {
    "segfault": "the process dies of SIGSEGV",
    "stop": "the process gets SIGSTOP",
    "hang": "the training thread blocks before its collective, in its loader",
    "hang_in_forward": "it blocks in host code below `forward()`, which looks like a wait for the device",
    "device_hang": "the rank enqueues its collective, which its device never reaches; needs `Spec.enqueues`",
    "freeze": "it blocks and holds the GIL, so that the process answers no probe and handles no signal",
    "dead_link": "all ranks enter the collective, which never completes",
    "broken_link": "all ranks get the same hardware error in the collective, those of this node `seconds` earlier",
    "evaluation": "the rank works alone for `seconds`",
    "paused_evaluation": "likewise, inside `paused()`",
    "visible_evaluation": "likewise, with a batch each second instead of `paused()`",
    "overflow": "after this step's update, the gradients of all ranks overflow for good; needs `Spec.loss_scale`",
    "nan": "the weights of all ranks are not finite from this step on; needs `Spec.floats`",
    "differ": "the rank's weights differ from its replicas' from this step on",
}


@dataclass(eq=False)
class Fault:
    """Strikes every rank that meets all its conditions. `Site.inject` takes these fields."""

    effect: str
    """A key of `ERRORS`, `ABORTS` or `OTHER_EFFECTS`."""
    node: object = None
    rank: int | None = None
    local_rank: int | None = None
    phases: tuple[str, ...] = ("step",)
    """Any of "import", which precedes attaching, "warm_up", which follows the resume, and "step"."""
    after: int = 0
    """The steps that an attempt makes first."""
    every: int = 1
    """It strikes only in the steps whose numbers are multiples of this."""
    once: bool = False
    """Whether it spares the attempts after the first that it has struck."""
    in_turn: bool = False
    """Whether it strikes one rank of each attempt, drawn from the seed."""
    seconds: float = 0.0
    attempts: dict[int, str] = field(default_factory=dict)
    """Those that it has struck, and on which node it struck first."""

    def strikes(self, node, group, rank, phase, step, steps_made):
        return (
            phase in self.phases
            and self.node in (None, node)
            and self.rank in (None, rank)
            and self.local_rank in (None, rank % node.site.spec.ranks_per_node)
            and (not self.in_turn or rank == group.unlucky_rank)
            and steps_made >= self.after
            and step % self.every == 0
            and not (self.once and self.attempts.keys() - {group.attempt})
        )
