"""What the text of a rank's error says about its cause. This module has no I/O."""

from __future__ import annotations

import re

__all__ = ["classify", "signature", "without_stacks"]

_RELAYED = (
    r"baftd\.errors\.(Fenced|TryAgain)\b",
    r"\) could not load its checkpoint|failed on another rank|with the other ranks did not complete",
    r"was not saved: (the device has not finished it|it was not committed within)|ranks called resume\(\) within",
    r"Error reported from /job:",  # JAX
    r"(?i:suspect ?(device mem|mem|remote) ?error)|(code|result)\D{1,5}50705[57]\b",  # Ascend: another device's memory
)
"""Errors about another rank, which can quote that rank's own error."""
_HARDWARE = (
    r"uncorrectable (ECC|NVLink) error|(ECC|NVLINK)_UNCORRECTABLE|cudaError(ECC|Nvlink)Uncorrectable",
    r"GPU is lost|GPU has fallen off the bus|GPU requires (reset|restart)",
    r"hipErrorECCNotCorrectable",
    r"(?i:multi.bit.ECC.error)|\bUCE ?(ERROR|Error)|\[device mem error|(code|result)\D{1,5}50705[34]\b",  # Ascend
)
_OWN = (r"out of memory|OutOfMemoryError|illegal memory access|device-side assert|unspecified launch failure",)
"""Errors that a communication library passes on from this rank's device."""
_PEER = (
    r"gloo/transport|Gloo [\w -]{1,40} failed|monitoredBarrier",
    r"Dist(Network|Store)Error|store->get\(|store based barrier|RuntimeError: Socket Timeout",
    r"ncclRemoteError|remote process exited|[NH]CCL communicator was aborted|collective operation timeout",
    r"(?s:nccl(System|Internal)Error.{0,500}([Cc]onnection (refused|reset|closed|abort|timed out)|remote peer))",
    r"peer GPU memory over nvlink",
    r"\bEI000[26]\b|(code|result)\D{1,5}5070(4[678]|56)\b|HCCS LINK ERROR|(?i:hccl op retry failed)|FORCE STOP",
    r"kernel failed(:|, name:) ?\S*\b(All(Reduce|Gather|[Tt]oAll\w?)|ReduceScatter|Broadcast|Send|Receive|Barrier)-op",
    r"RuntimeError: (Recv|Send) failed\.|HCCEError|ForceStopError|number of timed out node|Topology build timed out",
    r"Barrier timed out|[Cc]oordination ?[Ss]ervice|GetKeyValue\(\) timed out|stopped sending heartbeats",  # JAX
)
_SOURCES = (("peer", _RELAYED), ("hardware", _HARDWARE), ("own", _OWN), ("peer", _PEER))
"""The first match decides."""

_FRAME = re.compile(r'^([ |]*)(?:File "|(?:# )?In file ).*\n(\1  .*\n)*', re.MULTILINE)
"""A frame of Python's or MindSpore's, with the source lines that it quotes."""
_NESTED_TRACEBACK = re.compile(r"Traceback \(most recent call last.*")
_VARIABLE = re.compile(
    r"""(?<!\w)('[^']*'|"[^"]*")|\bnode \S+"""
    r"|(?<!\S)(?<!Errno )(?<!code )(?<!code is )(?<!status )(?!code:)\S*(\d|/|\w\.\w)\S*"
)
"""Quoted text, node names, paths, and words with digits other than error codes."""
_SIGNATURE_WORDS = 12


def without_stacks(message: str) -> str:
    """Return a message in one line, without the rules and call stacks that MindSpore adds to it."""
    return " ".join(re.sub(r"(?s)-{52}(\s- (The Function|C\+\+) Call Stack.*)?", "", message).split())


def classify(summary: str, traceback: str) -> str:
    """Return "hardware" for a broken device, "peer" if the rank only waited or followed another, and else "own"."""
    text = _NESTED_TRACEBACK.sub("", without_stacks(summary)) + "\n" + _FRAME.sub("", traceback)
    return next((source for source, patterns in _SOURCES if re.search("|".join(patterns), text)), "own")


def signature(summary: str) -> str:
    """Return a short text that is equal for the same error on other ranks, files, devices and steps."""
    text = _NESTED_TRACEBACK.sub("", without_stacks(summary))
    text = re.sub(r"^rank \d+ (\(pid \d+\) )?(raised (\w+\.)*)?", "", text)
    words = re.findall(r"\w+", re.sub(r"\b([KMGT]i?B|bytes)\b", "", _VARIABLE.sub("", text)))
    return " ".join(words[:_SIGNATURE_WORDS])[:120]
