"""Daemons, commands and trainers in an emulated machine."""

from __future__ import annotations

import json
import secrets
from typing import Any

import xxhash

from tests.machine.emulator import Context, Machine, Process
from tests.machine.guest.trainer import JOB, REPLY_PREFIX, state_at


def start_daemon(machine: Machine, context: Context) -> Process:
    daemon = machine.start(context, "baftd", "start", "--foreground")
    daemon.wait_for_output("event=started")
    return daemon


def query(machine: Machine, context: Context, *arguments: str) -> dict[str, Any]:
    """Return the JSON document of a subcommand, whatever its exit code."""
    process = machine.start(context, "baftd", *arguments, "--json")
    process.wait()
    return json.loads(process.output)


def diagnose(machine: Machine, context: Context) -> dict[str, str]:
    """Return the findings of `baftd doctor`, by name."""
    return {finding["name"]: finding["text"] for finding in query(machine, context, "doctor")["findings"]}


def verified_steps(machine: Machine, context: Context) -> set[int]:
    """Assert that all checkpoints match their digests, and return the durable steps."""
    machine.run(context, "baftd", "verify", "--job", JOB)
    rows = query(machine, context, "list")["rows"]
    return {row["step"] for row in rows if row["state"] == "committed" and "durable" in row["tiers"]}


class Job:
    """One attempt of guest/trainer.py, with a rank in each context and `mib` MiB of state per rank."""

    def __init__(self, machine: Machine, *contexts: Context, mib: int) -> None:
        self._machine = machine
        self._mib = mib
        self._sent = 0
        attempt_id = secrets.token_hex(16)
        self.ranks = [
            machine.start(
                context.with_settings(incarnation=attempt_id), "trainer", str(mib), str(rank), str(len(contexts))
            )
            for rank, context in enumerate(contexts)
        ]

    def send(self, *command: object) -> None:
        """Give all ranks a command, and do not wait for it."""
        self._sent += 1
        for process in self.ranks:
            self._machine.request("send", process.pid, json.dumps(command))

    def _results(self) -> list[Any]:
        for process in self.ranks:
            process.wait_for_output(REPLY_PREFIX, self._sent)
        return [json.loads(process.output.rpartition(REPLY_PREFIX)[2].splitlines()[0]) for process in self.ranks]

    def call(self, *command: object) -> Any:
        """Run a command on all ranks, and return the result on which they agree."""
        self.send(*command)
        results = self._results()
        assert all(result == results[0] for result in results), results
        return results[0]

    def resume(self) -> int:
        """Resume, assert that each rank has the state of an uninterrupted run, and return the step."""
        self.send("resume")
        results = self._results()
        step = results[0][0]
        for rank, result in enumerate(results):
            assert result == [step, xxhash.xxh64_intdigest(state_at(step, self._mib, rank))], f"rank {rank}: {results}"
        return step

    def step_and_save(self, tier: str) -> int:
        """Train one step, assert that it reaches `tier`, and return it."""
        step = self.call("step")
        saved = self.call("save", tier)
        assert saved == step, saved
        return step
