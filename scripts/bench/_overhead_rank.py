"""One rank of an overhead.py job. Takes a JSON spec as its argument and writes a JSON record to the path in it.

Each step uses one checkpoint method. The daemon decides which steps get a baftd snapshot, through its schedule and the
probe steps that it leaves free. Each remaining step draws one of the spec's methods, identically on all ranks.

With `unattached` in the spec, blocks of steps alternate with those of a second, equal pipeline without baftd. With
`turns`, they alternate with those of another job that has the same directory there.
"""

from __future__ import annotations

import fcntl
import importlib
import json
import os
import random
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from _cpu import machine_cpu_seconds, process_cpu_seconds
from _methods import Method, common_to_all_ranks, make_methods
from _overhead_analysis import BLOCK
from _workloads import OperationLog, StateUpdatingSGD, all_reduced_norm, make_schedule, state_of

import baft_torch

WARMUP_STEPS = 3
"""Unmeasured steps that cover allocations, connections and the first layout."""


class Turns:
    """Lets two jobs use the machine in turn. The alarm in `main` limits the wait."""

    def __init__(self, directory: Path) -> None:
        self._next, self._running = (os.open(directory / name, os.O_CREAT | os.O_RDWR) for name in ("next", "running"))

    def wait(self) -> None:
        """End this job's turn, if it has one, and wait for its next turn. All ranks must call this."""
        if dist.get_rank() == 0:
            fcntl.flock(self._running, fcntl.LOCK_UN)
            fcntl.flock(self._next, fcntl.LOCK_EX)  # A job that is waiting holds this lock, and so goes first.
            fcntl.flock(self._running, fcntl.LOCK_EX)
            fcntl.flock(self._next, fcntl.LOCK_UN)
        dist.barrier()


class Rank:
    """The training loop."""

    def __init__(self, spec: dict[str, Any]) -> None:
        self.spec = spec
        self.rank, self.world = dist.get_rank(), dist.get_world_size()
        made = make_schedule(spec, self.rank, self.world)
        self.schedule, self.modules, stages, self.source, self.target = made
        self.operations = OperationLog(stages)
        self.optimizer = StateUpdatingSGD(self.modules)
        self.inputs = () if self.source is None else (self.source,)
        self.keywords = {} if self.target is None else {"target": self.target}
        self.methods: dict[str, Method] = {}
        self.absent: dict[str, str] = {}
        self.ckpt: Any = None
        self.skipped: dict[str, int] = {}
        self.steps: list[dict[str, Any]] = []
        self.unattached = Rank({**spec, "unattached": False}) if spec.get("unattached") else None
        self.turns = Turns(Path(spec["turns"])) if "turns" in spec else None
        self.deadline = time.monotonic() + spec["seconds"]

    def train(self) -> None:
        """Run forward and backward, and compute the gradient norm."""
        self.schedule.step(*self.inputs, **self.keywords)
        all_reduced_norm(self.modules)

    def update(self) -> None:
        """Run the optimizer step."""
        self.optimizer.step()
        self.optimizer.zero_grad()

    def warm_up(self) -> None:
        """Run the unmeasured steps, after which every rank has a slot. As in `_step`, the boundary comes first."""
        for number in range(WARMUP_STEPS):
            if self.ckpt is not None and number:
                self.ckpt.step()
            self.train()
            self.update()
            # Not directly after step(): the open snapshot can hold the only free slot.
            if self.ckpt is not None and not self.ckpt._session.settle(60.0):
                raise RuntimeError("the daemon granted no slot within 60 s")

    def run(self, directory: Path) -> None:
        """Warm up, then measure until the time or step limit is reached."""
        spec = self.spec
        if self.turns is not None:
            self.turns.wait()
        if spec["baftd"]:
            if self.unattached is not None:  # That pipeline is unsaved on purpose.
                os.environ["BAFTD_ACCEPT"] = "unsaved_state"
            self.ckpt = baft_torch.attach(self.modules, self.optimizer, job=spec["job"], schedule=self.schedule)
            self.ckpt.resume()
        self.warm_up()
        available, self.absent = make_methods(spec["methods"], state_of(self.modules), directory)
        self.methods = {name: available[name] for name in sorted(common_to_all_ranks(set(available)))}
        choices = [name for name in spec["methods"] if name in self.methods] + ["none"] * spec["none_weight"]
        number = 0
        while self._should_continue(number):
            if number >= spec["settle"] and (number - spec["settle"]) % BLOCK == 0:
                self._run_other_block(number)
            self._step(number, choices if number >= spec["settle"] else ["none"])
            number += 1
        for method in self.methods.values():
            method.close()

    def _run_other_block(self, number: int) -> None:
        """Let the other pipeline run, if there is one. The daemon must not take its block for one slow step."""
        if self.unattached is not None:
            with self.ckpt.paused():
                for _ in range(BLOCK):
                    self.unattached._step(number, ["none"])
        elif self.turns is not None:
            with self.ckpt.paused():
                self.turns.wait()

    def _should_continue(self, number: int) -> bool:
        """Return True until a limit is reached. Rank 0 decides, and broadcasts every tenth step."""
        if number % 10 or number < 10:
            return True
        over = torch.tensor([float(time.monotonic() > self.deadline or number >= self.spec["steps"])])
        dist.broadcast(over, 0)
        return not over.item()

    def _step(self, number: int, choices: list[str]) -> None:
        cpu, machine = time.process_time(), machine_cpu_seconds()
        daemon = process_cpu_seconds(self.spec["daemon"]) if self.rank == 0 and self.spec["daemon"] else 0.0
        begin = time.perf_counter()
        mode, boundary = "none", -1
        if self.ckpt is not None:
            began = self.ckpt.counters.began
            self.ckpt.step()
            boundary = self.ckpt.steps
            if self.ckpt.counters.began > began:
                mode = "ours"
            elif self.ckpt.counters.skipped != self.skipped:
                mode = "skipped"
            self.skipped = dict(self.ckpt.counters.skipped)
        if mode == "none":
            mode = random.Random(f"{self.spec['job']}-{number}").choice(choices)
        method = self.methods.get(mode)
        if method is not None:
            self._begin(method, number, mode)
        self.train()
        if method is not None:
            method.fence()
        fence = time.perf_counter()
        self.update()
        end = time.perf_counter()
        record: dict[str, Any] = {
            "number": number, "mode": mode, "begin": begin, "fence": fence, "end": end, "boundary": boundary,
            "cpu": time.process_time() - cpu, "busy": machine_cpu_seconds() - machine,
        }  # fmt: skip
        if self.rank == 0 and self.spec["daemon"]:
            record["daemon"] = process_cpu_seconds(self.spec["daemon"]) - daemon
        if mode == "ours":
            record["held_ms"] = self.ckpt.counters.last_held_ms
        self.steps.append(record)
        if method is not None and mode != "none":
            method.settle()
            dist.barrier()

    def _begin(self, method: Method, number: int, mode: str) -> None:
        """Start another method's checkpoint with baftd paused.

        The pause keeps the daemon from using this slow step as a control.
        """
        if self.ckpt is None or mode == "none":
            method.begin(number)
            return
        with self.ckpt.paused():
            method.begin(number)

    def record(self) -> dict[str, Any]:
        """Return the record that the parent process reads."""
        record: dict[str, Any] = {
            "rank": self.rank,
            "absent": self.absent,
            "steps": self.steps,
            "operations": self.operations.entries,
            "state": sum(tensor.nbytes for tensor in state_of(self.modules).values()),
        }
        if self.unattached is not None:
            record["unattached"] = self.unattached.steps
        if self.ckpt is not None:
            counters = self.ckpt.counters
            record["counters"] = {"began": counters.began, "sealed": counters.sealed, "torn": counters.torn,
                                "skipped": counters.skipped}  # fmt: skip
        return record


def main() -> None:
    """Train according to the JSON spec in argv[1]."""
    os.setpgid(0, 0)  # new process group, so that the parent can also kill helper processes
    spec = json.loads(sys.argv[1])
    signal.alarm(int(spec["seconds"]) + 300)  # exit even if a checkpoint method hangs
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    importlib.import_module("torch.distributed.checkpoint")
    rank = Rank(spec)
    directory = Path(spec["scratch"]) / f"rank{rank.rank}"
    directory.mkdir(parents=True)
    rank.run(directory)
    if rank.ckpt is not None:
        rank.ckpt.close()
    Path(spec["record"]).with_suffix(f".{rank.rank}").write_text(json.dumps(rank.record()))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
