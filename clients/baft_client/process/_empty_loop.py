"""Explain an error in code that follows a training loop whose steps the checkpoint has all completed.

After a failure during validation, the restart re-enters the finished epoch to repeat that work. The loop body does not
run, so it assigns nothing, and a `print(loss.item())` fails in the same way in every attempt.
"""

from __future__ import annotations

import dis
import traceback

from baftd.errors import BaftError
from baftd.telemetry import Logger

__all__ = ["EmptyLoop"]

_TYPICAL = (NameError, ZeroDivisionError, IndexError)
"""The errors of the last loss, of a mean over the batches, and of the last item of a list."""
_UNRELATED = (OSError, MemoryError, BaftError)


class EmptyLoop:
    """Knows whether a resumed run has passed through its loop without a step."""

    def __init__(self, log: Logger) -> None:
        self.resumed_step = 0
        """The step that `resume()` has returned, or 0 once another has followed."""
        self.has_ended: bool | None = None
        """Whether the latest pass over the data is over, or None if the adapter does not see the loop."""
        self._log = log

    def explain(self, error: BaseException | None) -> str:
        """Warn once if that may have caused `error`, which ends the run. Return a short form of the warning, or ""."""
        if isinstance(error, SystemExit):  # `torch.multiprocessing.spawn` exits from its exception handler
            error = error.__context__
        if self.has_ended is None:
            is_suspect, verb = isinstance(error, _TYPICAL), "may have"
        else:
            is_suspect = self.has_ended and isinstance(error, Exception) and not isinstance(error, _UNRELATED)
            verb = "had"
        if not (self.resumed_step and is_suspect) or _is_typo(error):
            return ""
        step, self.resumed_step = self.resumed_step, 0
        cause = f"the resumed epoch {verb} no batch left to train"
        self._log.warning(
            "empty_epoch",
            step=step,
            reason=f"the script raised {type(error).__name__} before its first step, and {cause}. If the code after "
            "the loop needs a value from its body, such as the last loss or a count of batches, every restart fails "
            "in the same way. Set `loss = None` before the loop, and put that code under `if loss is not None:`",
        )
        return f" ({cause}: skip code that needs a value from the loop body, as the warning empty_epoch shows)"


def _is_typo(error: BaseException | None) -> bool:
    """Return whether `error` is about a name that none of the running code assigns, so that no loop could have."""
    if type(error) is not NameError or not error.name:
        return False
    codes = {frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__)}
    stores = (one for code in codes for one in dis.get_instructions(code) if one.opname.startswith("STORE_"))
    return all(one.argval != error.name for one in stores)
