"""A `DeviceTrainer` with a real daemon that checks the bytes of every snapshot that it seals."""

from __future__ import annotations

import itertools
import threading
import uuid
from collections.abc import Sequence
from typing import Any

from baft_client import _shutdown
from baft_client.session import Session
from baft_client.source import OutcomeKind
from baftd.wire.messages import CopyPlan, Message, Seal, Skip
from scripts.harness.daemon import Daemon, wait_until
from scripts.harness.device.simulator import Simulator
from scripts.harness.device.training import DEFAULT_TENSORS, DeviceTrainer, Tensor

TIMEOUT = 30.0

_job_numbers = itertools.count()


class DeviceJob(DeviceTrainer):
    """One rank of a job. It ignores the daemon's copy plans, which depend on timing; see `set_plan`."""

    def __init__(
        self,
        daemon: Daemon,
        sim: Simulator,
        vendor: str,
        tensors: Sequence[Tensor] = DEFAULT_TENSORS,
        *,
        name: str = "",
        rank: int = 0,
        world: int = 1,
        audit: int = 0,
        settings: dict[str, str] | None = None,
        **options: Any,
    ) -> None:
        """Attach a session. `settings` go to the session, and `options` to `DeviceTrainer`."""
        self.daemon, self.vendor = daemon, vendor
        self.name = name or f"device-{next(_job_numbers)}"
        self.messages: list[Seal | Skip] = []
        """Everything that the session has sent about its snapshots."""
        self.wrong_steps: list[int] = []
        """Steps whose slots held wrong bytes when they were sealed."""
        self.stuck = False
        """Whether the session has ended without releasing its slots."""
        session = Session.attach(
            self.name,
            rank=rank,
            world=world,
            incarnation=uuid.uuid4().hex if world == 1 else "5e" * 16,
            settings=daemon.dirs.settings(**(settings or {})),
            audit=audit,
        )
        super().__init__(sim, session, vendor, tensors, **options)
        state = session._state
        post, self.deliver = state.outbox._post, state.on_message
        """Hands a message to the session as if the daemon had sent it."""

        def check_and_post(message: Seal | Skip) -> None:
            if isinstance(message, Seal) and not self.is_correct(message):
                self.wrong_steps.append(message.step)
            self.messages.append(message)
            post(message)

        def ignore_plans(message: Message) -> None:
            if not isinstance(message, CopyPlan):
                self.deliver(message)

        state.outbox._post, state.on_message = check_and_post, ignore_plans

    def __enter__(self) -> DeviceJob:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    @property
    def seals(self) -> list[Seal]:
        """The Seal messages that were sent."""
        return [message for message in self.messages if isinstance(message, Seal)]

    @property
    def sealed(self) -> list[int]:
        """The steps that were sealed."""
        return [seal.step for seal in self.seals]

    def is_correct(self, seal: Seal) -> bool:
        """Return True if the sealed slot now holds the state of its step."""
        writer = self.session._layout.writer
        image = writer._slots[seal.slot].view
        return all(
            image[each.offset : each.offset + each.nbytes].tobytes()
            == self.tensors[each.entry.name].contents(seal.step)
            for each in writer.layout.by_index
        )

    def set_plan(self, **fields: Any) -> None:
        """Use a copy plan with these fields from the next step boundary until the layout is registered again."""
        state = self.session._state
        state.plan = CopyPlan(token=state.token, rank=self.session.rank, generation=1, rung="windows", **fields)

    def wait_for_slot(self) -> None:
        """Wait until the daemon has granted a slot."""
        state = self.session._state
        with state.changed:
            assert state.changed.wait_for(lambda: state.granted > 0, TIMEOUT), state.no_grant_reason

    def _wait_until_idle(self) -> None:
        assert self.session.settle(TIMEOUT)
        self.sim.drain()
        # `settle` does not wait for a dropped snapshot, whose Skip is sent once the device has left its slot.
        assert self.session._snapshots._pending.wait_idle(TIMEOUT)

    def complete(self) -> None:
        """Run the staging barrier, and wait until the device is idle and the daemon has committed what was sealed."""
        self.fence()
        self._wait_until_idle()

    def start(self) -> DeviceJob:
        """Resume, commit the first step, and launch the second up to its boundary."""
        self.resume()
        self.forward()
        self.update()
        assert self.boundary(force=True).kind is OutcomeKind.BEGAN
        self.next_step()
        self._wait_until_idle()
        return self

    def next_step(self) -> None:
        """Launch the next step up to its boundary."""
        self.forward()
        self.fence()
        self.update()

    def begin(self) -> None:
        """End the step as soon as there is a slot, and check that its snapshot starts."""
        self.wait_for_slot()
        outcome = self.boundary(force=True)  # ignores the backoff after earlier misses
        assert outcome.kind is OutcomeKind.BEGAN, outcome

    def train(self, steps: int) -> None:
        """Snapshot `steps` steps, and wait until the last is committed."""
        for _ in range(steps):
            self.begin()
            self.next_step()
        self._wait_until_idle()

    def wait_for_pinning(self) -> None:
        """Wait until the pinner makes no more calls, which would take the errors that a test injects."""
        wait_until(lambda: not self.session._layout.pinner.unpinned, "the pinning of all slots", timeout=TIMEOUT)

    def wait_for_seal(self, step: int) -> None:
        """Wait until the background thread has sealed `step`."""
        wait_until(lambda: step in self.sealed, lambda: f"the seal of step {step}: {self.messages}", timeout=TIMEOUT)

    def close(self) -> None:
        """End the session, release what a stuck one keeps until the process exits, and check the seals."""
        self.session.close()
        wait_until(lambda: all(each.name != "baft-release" for each in threading.enumerate()), "the slots' release")
        if self.session in _shutdown._retained:
            self.stuck = True
            _shutdown._retained.remove(self.session)
            self.sim.crash()
            self.session._layout.close()
            self.session._state.release()
        assert not self.wrong_steps, f"wrong bytes were sealed for the steps {self.wrong_steps}"
        steps = [message.step for message in self.messages]
        assert steps == sorted(steps), "Seal and Skip messages must be sent in step order"

    def restore(self) -> int:
        """Resume the closed job in a new session, check every byte, finish the job, and return the step."""
        settings = self.daemon.dirs.settings()
        session = Session.attach(self.name, rank=0, world=1, incarnation=uuid.uuid4().hex, settings=settings)
        try:
            resumed = session.resume(takeover=True)
            for name, data in self.expected(resumed.step).items() if resumed.image is not None else ():
                assert resumed.image.array(name).tobytes() == data, f"{name} is wrong at step {resumed.step}"
            session.restored()
            session.finish()
        finally:
            session.close()
        return resumed.step
