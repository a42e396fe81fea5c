"""One rank of the peers.py job that trains with snapshots and peer replication."""

from __future__ import annotations

import importlib
import json
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from _overhead_rank import Rank
from _workloads import StateUpdatingSGD

import baft_torch


class ReplicatedRank(Rank):
    """A training loop that records when each step ran and whether it took a snapshot."""

    def run(self, directory: Path) -> None:
        """Warm up, then measure until the time limit."""
        spec = self.spec
        # Change every block, as training does, or replication would send only small patches.
        self.optimizer = StateUpdatingSGD(self.modules, stride=64)
        self.ckpt = baft_torch.attach(self.modules, self.optimizer, job=spec["job"], schedule=self.schedule)
        self.ckpt.resume()
        self.warm_up()
        number = 0
        while self._should_continue(number):
            self._step(number, [])
            number += 1

    def _step(self, number: int, choices: list[str]) -> None:
        begin, began = time.monotonic(), self.ckpt.counters.began
        self.ckpt.step()
        self.train()
        self.update()
        end = time.monotonic()
        self.steps.append({"begin": begin, "end": end, "snapshot": self.ckpt.counters.began > began})


def main() -> None:
    """Train according to the JSON spec in argv[1]."""
    spec: dict[str, Any] = json.loads(sys.argv[1])
    signal.alarm(int(spec["seconds"]) + 300)
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    importlib.import_module("torch.distributed.checkpoint")
    rank = ReplicatedRank(spec)
    rank.run(Path(spec["scratch"]))
    rank.ckpt.close()
    Path(spec["record"]).with_suffix(f".{rank.rank}").write_text(json.dumps(rank.record()))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
