"""Say what a seek in a MindSpore dataset costs, and what is known about the batches after it."""

from __future__ import annotations

from mindspore import dataset as ds

from baft_client.policy import ResumePolicy
from baft_mindspore._state._pipeline import Pipeline
from baftd.telemetry import Logger


class DataLog(Logger):
    """Logs warnings, and tells the policy of them, so that `baftd status` shows those that announce a wrong result."""

    def __init__(self, log: Logger, policy: ResumePolicy) -> None:
        super().__init__(log._room, log._bound)
        self._policy = policy

    def warning(self, name: str, /, **fields: object) -> None:
        """See `Logger`."""
        self._policy.note_warning(name)
        super().warning(name, **fields)


def report_reread(pipeline: Pipeline, position: int, log: Logger) -> None:
    """Explain why the data is read from its beginning, unless the script has asked for that."""
    if ds.config.get_fast_recovery():
        reason = pipeline.explain_replay() or "skipping does not reproduce the order of the sampler or source"
        if not pipeline.is_countable(position):
            reason = "epochs differ in length. In a new job, avoid that with TFRecordDataset(shard_equal_rows=True)"
        log.warning("data_reread", batch=position, note=f"reading {position} batches again, because {reason}")


def report_new_iterator(pipeline: Pipeline, position: int, keep_iterator: bool | None, log: Logger) -> None:
    """Explain why a call of `batches` reads the epochs of the earlier calls again."""
    if keep_iterator is False:
        cause = "keep_iterator=False asks for a new iterator"
    elif not pipeline.can_stay_open:
        cause = "The iterator cannot be kept with a cache, dataset callbacks, sync_wait() or debug mode"
    elif not keep_iterator and (holder := pipeline.explain_missed_changes()):
        cause = (
            f"The iterator is not kept, because {holder} would miss changes to the data between the calls. If the "
            "script makes none, pass keep_iterator=True to ckpt.batches()"
        )
    else:
        cause = (
            "To keep the iterator, pass keep_iterator=True in every call, read each call to its end, and leave the "
            "dataset, its arguments, its files and the seed unchanged"
        )
    note = f"ckpt.batches() reads the {position} batches of earlier calls again, and later calls may too. {cause}"
    log.warning("data_reread", batch=position, note=f"{note}. {pipeline.explain_replay()}")
    if pipeline.state:
        report_unverified(pipeline, position, "the earlier epochs are loaded a second time", log)


def report_unverified(pipeline: Pipeline, position: int, evidence: str, log: Logger) -> None:
    """Say that no difference was seen, but that one is possible. `evidence` says what limits the comparison."""
    reason = pipeline.state or "the dataset runs the script's code"
    note = f"cannot verify that the next batches are those of an uninterrupted iterator: {reason}, and {evidence}"
    log.warning("dataloader_unverified", batch=position, note=note + _suggest_replay(pipeline))


def report_mismatch(pipeline: Pipeline, position: int, trained: int, log: Logger) -> None:
    """Say that the batches before the position have changed, and whether they can be other samples."""
    finding = "the batches before the resumed position differ from those that were trained"
    inputs = "the data, its sharding and num_parallel_workers are unchanged"
    if pipeline.state and not (pipeline.has_own_order or pipeline.may_vary):
        note = f"{finding}. If {inputs}, the same indices now give other values: {pipeline.state}"
        log.warning("other_draws", step=trained, note=note + _suggest_replay(pipeline))
        return
    note = f"{finding}, so samples may repeat, be omitted or have other values. Check that {inputs}"
    if pipeline.state:
        note += f". Another possible cause is that {pipeline.state}"
    log.warning("other_batches", batch=position, note=note + _suggest_replay(pipeline))


def report_unseeded_sampler(trained: int, log: Logger) -> None:
    """Say that a resumed run draws other samples."""
    note = (
        "the samples are drawn again, because a WeightedRandomSampler with a seed would repeat them in every epoch. "
        "Without data sinking, .repeat(), .shuffle() and set_fast_recovery(False), a restart draws the same ones"
    )
    log.warning("other_draws", step=trained, note=note)


def _suggest_replay(pipeline: Pipeline) -> str:
    if pipeline.always_rereads or not pipeline.state:
        return ""
    return (
        ". To reproduce such state, seed it and call mindspore.dataset.config.set_fast_recovery(False), which makes a "
        "restart read the data from its beginning"
    )
