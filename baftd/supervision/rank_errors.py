"""What the text of a rank's error says about its cause. This module has no I/O.

The patterns follow the vendors' own lists of errors. One hardware error evicts a node, so such a pattern includes the
words that the library puts around it, and a fault that a kernel's bug can also cause is only the rank's own error.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Mapping
from functools import lru_cache

__all__ = ["Weight", "classify", "quote_reports", "recognize", "signature", "weigh", "without_stacks"]

_Table = Mapping[str, tuple[str, ...]]
"""Regular expressions by the library that prints them."""

_CANN_CODE = r"(?:error.?code|runtime result|ret(?:urn)?.?(?:code)?|ErrCode)\D{1,5}"

_RELAYED: _Table = {
    "baftd": (
        r"baftd\.errors\.(Fenced|TryAgain)\b",
        r"\) could not load its checkpoint|failed on another rank|with the other ranks did not complete",
        r"was not saved: (the device has not finished it|it was not committed within)|ranks called resume\(\) within",
    ),
    "CANN": (r"(?i:suspect ?(device mem|mem|remote) ?error)", _CANN_CODE + r"50705[57]\b"),  # another device's memory
    "XLA": (r"Error reported from /job:", r"JAX distributed service detected fatal errors"),
}
"""Errors about another rank, which can quote that rank's own error."""

_HARDWARE: _Table = {
    "CUDA": (
        r"(CUDA|[Cc]uda|HIP).{0,200}(: +|['(])uncorrectable (ECC error encountered|NVLink error detected)",
        r"CUDA_ERROR_(ECC|NVLINK)_UNCORRECTABLE|cudaError(ECC|Nvlink)Uncorrectable",
    ),
    "NVML": (r"(NVML|nvml).{0,200}(GPU is lost|GPU has fallen off the bus|GPU requires (reset|restart))",),
    "ROCm": (
        r"hipErrorECCNotCorrectable",
        r"HW Exception by GPU .* reason :ECC",
        r"Memory access fault by GPU .* Reason: ([DS]RAM )?ECC failure",
    ),
    "CANN": (r"reason=\[?(hbm Multi-bit ECC error|device mem error)", _CANN_CODE + r"50705[34]\b"),
    "torch_npu": (r"HBM MULTI BIT ECC ERROR", r"([Ee]rror:|exception:|what\(\):) +UCE ERROR"),
    "MindSpore": (r"\bUCEError( error)? occurs",),
}

_OWN: _Table = {
    "any": (r"out of memory|OutOfMemoryError|std::bad_alloc",),
    "CUDA": (
        r"illegal memory access|illegal instruction was|misaligned address|device-side assert",
        r"unspecified launch failure|hardware stack error|invalid program counter|the launch timed out",
        r"CUDA error: (unknown error|initialization error|system not yet initialized)",
        r"no CUDA-capable device|device\(s\) is/are busy or unavailable|CUDA driver version is insufficient",
        r"CUDA_ERROR_(ILLEGAL_\w+|LAUNCH_(FAILED|TIMEOUT)|MISALIGNED_ADDRESS|OUT_OF_MEMORY|UNKNOWN)",
    ),
    "NCCL": (r"NET/IB.{0,40}(local catastrophic error|async fatal event: )",),
    "ROCm": (r"Memory access fault by GPU|HW Exception by GPU|aborting with error : HSA_STATUS_ERROR",),
    "CANN": (
        _CANN_CODE + r"5070(10|33)\b",  # a lost heartbeat or a failed start. HCCL can cause a core's exception
        r"ECC error occurs when",  # a kernel that lacks a synchronization causes this too
    ),
    "HCCL": (r"\bEI00(07|09|11|19|20)\b|\bEJ0001\b|transport init error",),  # its memory, its link or its port
    "XLA": (r"Core halted unexpectedly",),
    "Megatron": (r"asks to run this rank's iteration on another GPU",),
}
"""Errors of this rank's device, which a communication library may pass on with words of its own."""

_PEER: _Table = {
    "Gloo": (r"gloo/transport|Gloo [\w -]{1,40} failed|monitoredBarrier|timeout caused pair closure",),
    "PyTorch": (
        r"Dist(Network|Store)Error|store->get\(|store based barrier|RuntimeError: Socket Timeout",
        r"Failed to (recv, got|send, sent) 0 bytes",
        r"[NH]CCL communicator was aborted|collective operation timeout|NCCL timeout in|timed out in blocking wait",
        r"dump signal (due to a collective timeout )?from (another )?rank",
    ),
    "PyTorch's nccl2": (
        r"(NCCL|collective) operation timed out|watchdog detected operation timeout|Work timed out during finalize",
        r"\bNCCL [\w ]{1,60} timed out after \d+ ms",
    ),
    "NCCL": (
        r"ncclRemoteError|remote process exited|Connection closed by remote peer|Got completion from peer",
        r"(?s:(nccl(System|Internal)Error|NCCL Last Error: ).{0,500}"
        r"([Cc]onnection (refused|reset|closed|abort|timed out)|remote peer))",
    ),
    "CUDA": (r"peer GPU memory over nvlink|CUDA_ERROR_CONTAINED",),
    "DeepEP": (r"DeepEP [^\n]{0,60}timeout",),
    "HCCL": (
        r"\bEI00(02|06|12|13|15|18)\b",
        # torch_npu's compact output has their texts without the codes.
        r"Notify register (times out|waits for execution)|Getting socket times out|SDMA memory copy task exception",
        r"An error CQE occurred|Failed to collect cluster information",
    ),
    "CANN": (
        _CANN_CODE + r"5070(4[678]|56)\b",
        r"(event|[Nn]otify) wait timeout|reason=\[?(device network )?link error|(?i:hccl op retry failed)",
    ),
    "torch_npu": (r"(HCCS|UB) LINK ERROR|FORCE STOP",),
    "MindSpore": (
        r"kernel failed(:|, name:) ?\S*\b"
        r"(All(Reduce|Gather|[Tt]oAll\w?)|ReduceScatter|Broadcast|Send|Receive|Barrier)-op",
        r"RuntimeError: (Recv|Send) failed\.|HCCEError|ForceStopError",
        r"number of timed out node|Topology build timed out|Failed to connect to the meta server",
    ),
    "XLA": (
        r"Barrier timed out|[Cc]oordination ?[Ss]ervice|GetKeyValue\(\) timed out|stopped sending heartbeats",
        r"Termination timeout for `",
    ),
}
"""Errors of a rank that has waited for another, or has lost its connection to it."""

_SOURCES = (("peer", _RELAYED), ("hardware", _HARDWARE), ("own", _OWN), ("peer", _PEER))
"""The first match decides."""

_SCRIPT_EXCEPTION = (
    r"\b(Value|Type|Key|Index|Lookup|Attribute|Name|Assertion|Import|ModuleNotFound|NotImplemented|ZeroDivision"
    r"|FloatingPoint|Overflow|OS|FileNotFound|Permission|Unicode\w+|JSONDecode)Error\b(?!: [A-Z_]{7,}: )"
)
"""The types that no runtime raises for a device or a connection. XLA's ValueError begins with its status."""
_SCRIPT_TEXT = re.compile(rf"""{_SCRIPT_EXCEPTION}: .*|(?<!failure)(?<!failure \d{{3}}) (?P<quote>['"]).*?(?P=quote)""")
"""Text that can hold the script's data. Only NCCL puts a device's error in quotes."""
_FRAME = re.compile(r'^([ |]*)(?:File "|(?:# )?In file ).*\n(\1  .*\n)*', re.MULTILINE)
"""A frame of Python's or MindSpore's, with the source lines that it quotes."""
_NESTED_TRACEBACK = re.compile(r"Traceback \(most recent call last.*")
_VARIABLE = re.compile(
    r"""(?<!\w)('[^']*'|"[^"]*")|\bnode \S+"""
    r"|(?<!\S)(?<!Errno )(?<!code )(?<!code is )(?<!status )(?!code:)\S*(\d|/|\w\.\w)\S*"
)
"""Quoted text, node names, paths, and words with digits other than error codes."""
_SIGNATURE_WORDS = 12
_QUOTE_OPENING = " (the device has reported: "
_MAX_QUOTE = 200


class Weight(enum.Enum):
    """How much a rank's own error says about where a failure began."""

    DEVICE = enum.auto()
    """A known error of its device, which no other rank causes."""
    SCRIPT = enum.auto()
    """An exception of a type that Python code raises."""
    UNKNOWN = enum.auto()
    """Any other exception. It may be a library's way to say that a peer is gone."""
    NONE = enum.auto()
    """The script has exited without an exception, as it does after a wrapper such as Hydra has caught one."""


def without_stacks(message: str) -> str:
    """Return a message in one line, without the rules and call stacks that MindSpore adds to it."""
    return " ".join(re.sub(r"(?s)-{52}(\s- (The Function|C\+\+) Call Stack.*)?", "", message).split())


def recognize(text: str) -> str:
    """Return the source that a known message in `text` points to, or "" if there is none. See `classify`."""
    for source, table in _SOURCES:
        searched = _SCRIPT_TEXT.sub("", text) if source == "hardware" else text
        if any(re.search(pattern, searched) for patterns in table.values() for pattern in patterns):
            return source
    return ""


def quote_reports(reports: Iterable[str]) -> str:
    """Return a remark for a summary: the first line of the devices' reports with a known error, or else their first."""
    lines = [line.strip() for report in reports for line in report.splitlines()]
    telling = next(filter(recognize, lines), lines[0])
    return f"{_QUOTE_OPENING}{telling[:_MAX_QUOTE]})"


def classify(summary: str, traceback: str) -> str:
    """Return "hardware" for a broken device, "peer" if the rank only waited or followed another, and else "own"."""
    text = _NESTED_TRACEBACK.sub("", without_stacks(summary)) + "\n" + _FRAME.sub("", traceback)
    return recognize(text) or "own"


def weigh(summary: str) -> Weight:
    """Return the weight of an error whose source is "own". Only its summary is used, which every release reports."""
    return _weigh(re.sub(r"^rank \d+ ", "", summary))


@lru_cache(maxsize=64)  # thousands of ranks may have the same error
def _weigh(ending: str) -> Weight:
    if recognize(ending) == "own":
        return Weight.DEVICE
    if re.match(r"left: |raised SystemExit\b", ending):
        return Weight.NONE
    if re.match(rf"raised (\w+\.)*{_SCRIPT_EXCEPTION}", ending):
        return Weight.SCRIPT
    return Weight.UNKNOWN


def signature(summary: str) -> str:
    """Return a short text that is equal for the same error on other ranks, files, devices and steps."""
    error, _, _ = summary.partition(_QUOTE_OPENING)  # whether baftd gets that report is a matter of timing
    text = _NESTED_TRACEBACK.sub("", without_stacks(error))
    text = re.sub(r"^rank \d+ (\(pid \d+\) )?(raised (\w+\.)*|aborted: )?", "", text)
    words = re.findall(r"\w+", re.sub(r"\b([KMGT]i?B|bytes)\b", "", _VARIABLE.sub("", text)))
    return " ".join(words[:_SIGNATURE_WORDS])[:120]
