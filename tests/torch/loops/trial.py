"""Take a case through its failures as its author would, following each error's advice, and judge the result."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from tests.torch.loops.cases import STEPS, Case
from tests.torch.loops.launch import STOPPED, launch, read_records
from tests.torch.loops.source import RATE, Version, write_script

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

    outcome, script, accepted = EQUAL, case, set[str]()
    failures, original = list(case.failures), Version()
    while True:
        failure = next(iter(failures), None)
        is_edited = 0 < case.edited_launch <= len(case.failures) - len(failures)
        has_lower_limit = failure is not None and failure.how == "finish"
        version = Version(failure.step if has_lower_limit else STEPS, RATE / 2 if is_edited else RATE)
        source = write_script(script, version)
        ended = launch(source, records, job=job, failure=failure, accept=accepted)
        if is_edited:
            original = Version(halved_after=min(original.halved_after, ended.start))
        if ended.status == STOPPED:
            again = launch(source, records, job=job, accept=accepted)
            if again.status != STOPPED:
                raise Wrong("an unchanged relaunch was not stopped", again.output)
            script, accepted = _follow_advice(script, accepted, ended.output)
            outcome = EQUAL_AFTER_ADVICE
            continue
        if ended.status and not (ended.was_interrupted and failures):
            raise Wrong("a launch has failed", f"status {ended.status}: {ended.output}")
        if not failures:
            break
        del failures[0]

    if (plain := launch(write_script(case, original), reference)).status:
        raise Wrong("the script fails without baftd", plain.output)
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
    if script.scheduler == "late" and re.search("`scheduler`.*the last statement", error):
        edits["scheduler"] = "saved"
    findings = {name for name in script.acceptable - accepted if re.search(f"ACCEPT=.*{name}", error)}
    if not edits and not findings:
        raise Wrong("stopped without useful advice" if script.flaws else "a correct script was stopped", error)
    return replace(script, **edits), accepted | findings
