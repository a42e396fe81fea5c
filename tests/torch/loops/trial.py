"""Take a case through its failures as its author would, following each error's advice, and judge the result."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from tests.torch.loops.cases import Case
from tests.torch.loops.launch import STOPPED, launch, read_records
from tests.torch.loops.source import write_script

EQUAL, EQUAL_AFTER_ADVICE = "equal", "equal after advice"
_ADVICE = {
    "loader": ("`loader`.*ckpt.iterate", "iterate"),
    "second_loader": ("`second_loader`.*ckpt.iterate", "iterate"),
    "second_optimizer": ("`second_optimizer`.*list of optimizers", "saved"),
    **{name: (rf"extra=\{{'{name}': {name}\}}", "saved") for name in ("scheduler", "scaler", "average", "noise")},
}
"""By field: what the error must say about that flaw, and the value that follows the advice."""


class Wrong(Exception):
    """baftd has not followed its policy. The arguments are a summary and the details."""


def run_trial(case: Case, directory: Path) -> str:
    """Return `EQUAL` or `EQUAL_AFTER_ADVICE`, or raise `Wrong`."""
    job, reference, records = f"seed-{case.seed}", directory / "reference", directory / "records"
    reference.write_text("")
    records.write_text("")
    if (plain := launch(write_script(case), reference)).status:
        raise Wrong("the script fails without baftd", plain.output)

    outcome, script, accepted = EQUAL, case, set[str]()
    failures = list(case.failures)
    while True:
        source = write_script(script)
        ended = launch(source, records, job=job, failure=next(iter(failures), None), accept=accepted)
        if ended.status == STOPPED:
            again = launch(source, records, job=job, accept=accepted)
            if again.status != STOPPED:
                raise Wrong("an unchanged relaunch was not stopped", again.output)
            script, accepted = _follow_advice(script, accepted, ended.output)
            outcome = EQUAL_AFTER_ADVICE
        elif ended.was_interrupted and failures:
            del failures[0]
        elif ended.status:
            raise Wrong("a launch has failed", f"status {ended.status}: {ended.output}")
        else:
            break

    expected, actual = read_records(reference), read_records(records)
    if differing := [key for key in expected | actual if expected.get(key) != actual.get(key)]:
        key = differing[0]
        raise Wrong("differs from a run without baftd", f"{key}: expected {expected.get(key)}, got {actual.get(key)}")
    if script.flaws:
        raise Wrong("a flawed script was not stopped", str(script.flaws))
    return outcome


def _follow_advice(script: Case, accepted: set[str], output: str) -> tuple[Case, set[str]]:
    error = output.rpartition("NotResumable: ")[2]
    edits = {name: _ADVICE[name][1] for name in script.flaws if re.search(_ADVICE[name][0], error)}
    findings = {name for name in script.acceptable - accepted if re.search(f"ACCEPT=.*{name}", error)}
    if not edits and not findings:
        raise Wrong("stopped without useful advice" if script.flaws else "a correct script was stopped", error)
    return replace(script, **edits), accepted | findings
