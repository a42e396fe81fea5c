"""Run MindSpore's own file functions in one long-lived subprocess, since importing MindSpore is slow.

    ["load", FILE, ...]                     {file: {parameter: [type, shape, bytes in hexadecimal]}}, CRC checked
    ["merge", STRATEGY_DIR, FILE]           merge_pipeline_strategys
    ["transform", DIR, TO, FROM, ONTO]      transform_checkpoints
    ["unify", DIR, STRATEGY, TO]            unified_safetensors, followed by "load" of its output
    ["save", FILE, {parameter: [type, nested list]}, {option: value}]

Paths are absolute. Each request and each reply is one line of JSON.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
from pathlib import Path
from types import TracebackType
from typing import Any

_ANSWER = "answer: "
"""Prefix that distinguishes a reply from MindSpore's own output."""


class MindSporeTools:
    """The subprocess. Use it as a context manager."""

    def __init__(self, directory: Path) -> None:
        """Start the subprocess in `directory`, where MindSpore may leave files."""
        self._log = directory / "mindspore.log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, __file__],
                cwd=directory,
                env={**os.environ, "GLOG_v": "3", "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )

    def __enter__(self) -> MindSporeTools:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._process.kill()
        self._process.communicate(timeout=10)

    def __call__(self, *call: Any, timeout: float = 60.0) -> Any:
        """Send a request and return the reply. On failure, the assertion shows the subprocess's log."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps(call).encode() + b"\n")
        self._process.stdin.flush()
        text = b""
        while f"\n{_ANSWER}".encode() not in text or not text.endswith(b"\n"):
            ready, _, _ = select.select([self._process.stdout], [], [], timeout)
            more = os.read(self._process.stdout.fileno(), 1 << 20) if ready else b""
            assert more, f"MindSpore has not answered {str(call)[:200]}: {self._log.read_text()[-4000:]}"
            text += more
        return json.loads(text.rpartition(f"\n{_ANSWER}".encode())[2])


def main() -> None:
    """Serve JSON requests from standard input."""
    import mindspore as ms
    import numpy as np
    from mindspore.train import serialization

    serialization._get_available_memory = lambda: None  # it counts the page cache as used

    def load(*files: str) -> dict[str, dict[str, list[Any]]]:
        found = {}
        for file in files:
            form = file.rpartition(".")[2]
            read = ms.load_checkpoint(file, format=form, crc_check=form == "ckpt")
            found[file] = {
                name: [str(one.dtype), list(one.shape), bytes(one.get_bytes()).hex()]
                for name, one in read.items()
                if not isinstance(one, str)
            }
        return found

    def unify(source: str, strategy: str, to: str) -> dict[str, dict[str, list[Any]]]:
        ms.unified_safetensors(source, strategy, to)
        return load(*map(str, sorted(Path(to).glob("*.safetensors"))))

    def save(file: str, values: dict[str, list[Any]], options: dict[str, Any]) -> None:
        listed = []
        for name, (dtype, value) in values.items():
            array = np.array(value, dtype=np.int8 if dtype == "Int4" else np.float32)
            listed.append({"name": name, "data": ms.Tensor(array, dtype=serialization.tensor_to_ms_type[dtype])})
        ms.save_checkpoint(listed, file, **options)

    def transform(source: str, to: str, before: str, after: str) -> None:
        ms.transform_checkpoints(source, to, "t", before, after)

    does = {"load": load, "merge": ms.merge_pipeline_strategys, "transform": transform, "unify": unify, "save": save}
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(f"\n{_ANSWER}{json.dumps(does[name](*arguments))}", flush=True)


if __name__ == "__main__":
    main()
