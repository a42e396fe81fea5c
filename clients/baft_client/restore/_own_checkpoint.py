"""The script's own checkpoint during one resume: apply `choose_checkpoint` to it, and explain the result."""

from __future__ import annotations

from baftd.checkpoint.model.rollback import Choice, Rollback, choose_checkpoint
from baftd.errors import UsageError

__all__ = ["USE_NEW_JOB", "OwnCheckpoint"]

USE_NEW_JOB = "use a new job name"


class OwnCheckpoint:
    """A checkpoint that the script or its framework has loaded, or would load.

    `resume(initial_step=)` sets its step. An integration that continues from such a checkpoint by other means calls
    `offer` before it resumes. Either way, `choice` is valid from the time that baftd's checkpoint is loaded.
    """

    def __init__(self) -> None:
        self.step = 0
        self.count = 0
        """The framework's count of updates, which stands in for an unknown step if the job has no checkpoint."""
        self.saved_step = 0
        """The step of baftd's checkpoint, or 0."""
        self.override = f"{USE_NEW_JOB}, or pass fresh=True if the script calls baftd itself"
        """How the user can choose this checkpoint on purpose."""
        self._name = "the script's checkpoint"
        self._rollback: Rollback | None = None

    def offer(self, step: int, name: str) -> None:
        """Set the step, and the checkpoint's name for messages."""
        self.step = step
        self._name = name

    def set_plan(self, saved_step: int, rollback: Rollback | None) -> None:
        """Take baftd's side of the choice from the resume plan."""
        self.saved_step = saved_step
        self._rollback = rollback
        if not saved_step and not self.step:
            self.step = self.count

    def infer_step(self, steps_ahead: int) -> None:
        """Raise the step if the framework's counters show that the loaded state is ahead of baftd's checkpoint."""
        if steps_ahead > 0 and self.choice == "saved":
            self.step = self.saved_step + steps_ahead

    @property
    def choice(self) -> Choice:
        """Which checkpoint the job continues from."""
        return choose_checkpoint(self.step, self.saved_step, self._rollback)

    def find_refusal(self, job: str) -> UsageError | None:
        """Return an error if the checkpoint is abandoned, and baftd has none to replace it with."""
        if self.choice != "rolled_back" or self.saved_step:
            return None
        assert self._rollback is not None
        first_step = self._rollback.shared_step
        remedy = f"Load the checkpoint of step {first_step} instead" if first_step else "Start without loading it"
        return UsageError(
            f"job {job} was rolled back to its beginning, which has abandoned {self._name} (step {self.step}). baftd "
            "has no checkpoint to replace that state with.",
            hint=f"{remedy}. To continue from step {self.step} on purpose, {self.override}.",
        )

    def format_abandoned(self) -> str:
        """Return the warning for the choice "rolled_back"."""
        return (
            f"resuming from baftd's step {self.saved_step} instead of {self._name} (step {self.step}), which may come "
            "from a branch that a rollback has abandoned. Any state that the script has loaded from it and has not "
            f"attached still comes from that file. To continue from it on purpose, {self.override}"
        )
