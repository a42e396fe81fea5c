"""The events that a trainer logs: the source of both their sentences and docs/warnings.md.

To add a warning, log it with a literal name and a sentence in `reason=` or `note=`, add an `Entry` here, and run
`python -m scripts.warnings_page`.
"""

from __future__ import annotations

from typing import NamedTuple


class Entry(NamedTuple):
    """The description of a warning."""

    meaning: str
    remedy: str
    lead: str = ""
    """A template that opens the sentence, if the logged text cannot stand alone. See `sentences.describe`."""
    logs_remedy: bool = False
    """Whether the sentence ends with `remedy`, because the logged text has no advice of its own."""


_ERROR_CODES = (
    "usage", "layout", "state_tree", "unsupported_tensor", "model_mismatch", "verification_failed", "format",
    "degraded", "no_room", "unreachable", "try_again", "protocol", "torn_snapshot",
)  # fmt: skip

SECTIONS: dict[str, dict[str, Entry]] = {
    "State that a restart would lose": {
        "unsaved_state": Entry(
            "An object changes during training, but is not in the checkpoint.",
            "Pass the object in `extra=`, as the message describes.",
        ),
        "scheduler_not_saved": Entry(
            "A learning-rate scheduler drives an attached optimizer, but is not saved.",
            "Pass the scheduler in `extra=`.",
        ),
        "schedule_starts_over": Entry(
            "After a resume, a counter of the loop and the learning rate that is computed from it have started over.",
            "Start the counter from the result of `resume()`.",
        ),
        "state_not_saved": Entry(
            "A part of a model, an optimizer or a framework's own checkpoint is left out.",
            "If that part changes during training, move it to where the message suggests.",
        ),
        "state_not_checked": Entry(
            "baftd could not check whether the checkpoint covers all state.",
            "Run `baftd check` to test the resume.",
            logs_remedy=True,
        ),
        "extra_not_restorable": Entry(
            "An item of `extra` would come back from a restart with another type or value.",
            "Store it as plain data, or correct its `load_state_dict()`.",
        ),
        "structure_changed": Entry(
            "The PyTorch model or optimizer gained, lost or reshaped tensors after `resume()`.",
            "Create all tensors and parameter groups before `attach()`.",
        ),
        "parameters_changed": Entry(
            "The MindSpore network gained, lost or reshaped parameters after `resume()`.",
            "Make the same change before `resume()` when the job restarts.",
        ),
        "template_differs": Entry(
            "The JAX tree that `step()` received differs from the one that `resume()` received.",
            "Pass the same tree to both, and keep values that change their structure in `extra`.",
        ),
        "cannot_resume": Entry(
            "A job that is under way, or accepts `not_attached`, has state that baftd cannot save or restore.",
            "Fix the cause that the message names. Until then, rely on the script's own checkpoints.",
        ),
        "own_tensors": Entry(
            "baftd cannot tell how some tensors are sharded, so it cannot reshard them.",
            "To reshard or export the job, [describe its layout](parallelism.md).",
            lead="{name} and similar tensors ({tensors} in all) are {note}",
        ),
    },
    "The order of the training loop": {
        "late_write": Entry(
            "A loop changes its saved state after `ckpt.step()`, and a resumed run may skip that change.",
            "Make `ckpt.step()` the last statement of the loop body, or iterate over `ckpt.batches()`.",
        ),
        "no_hook": Entry(
            "State changed after `ckpt.step()`, outside an attached optimizer. PyTorch jobs log `late_write` instead.",
            "Make the change before `ckpt.step()`, or put a temporary change inside `ckpt.paused()`.",
        ),
        "unfenced_update": Entry(
            "`baftd check` found a change of the state at a time when snapshots are normally copied.",
            "Call `ckpt.fence()` before the change, and `ckpt.step()` after it.",
        ),
        "write_after_fence": Entry(
            "Weights changed between `ckpt.fence()` and the optimizer update.",
            "If the change completes a step, as an EMA update does, move it before `ckpt.step()`.",
        ),
        "untracked_write": Entry(
            "The script writes to a tensor in a way that baftd cannot observe, so training now waits for each copy.",
            "Write to the tensor before `ckpt.step()`.",
            lead="<{tensor} changed while it was copied>",
        ),
        "frozen_tensor_changed": Entry(
            "A tensor that seemed frozen has changed. Recent checkpoints may lack the change.",
            "Update it with ordinary in-place operations, or turn off `device_skip_frozen`.",
            lead="{tensor} seemed frozen but has changed",
            logs_remedy=True,
        ),
        "stale_state": Entry(
            "A checkpoint was pinned after its `extra` or data position had changed again.",
            "Update the metric first, and then call `ckpt.save(pin=...)` before any other save of that step.",
        ),
        "changed_after_save": Entry(
            "State changed between `ckpt.save()` and the next batch.",
            "Call `ckpt.save()` after all other work of the step or the training epoch.",
        ),
        "epoch_start_repeated": Entry(
            "After a resume within a training epoch, the code at the top of the loop changed the state a second time.",
            "Put that code under `if not ckpt.epoch_started:`.",
        ),
        "empty_epoch": Entry(
            "The script failed after resuming a training epoch with no batch left, so the loop body assigned nothing.",
            "Skip the code that needs those values, as in [this loop](pytorch.md#work-at-the-end-of-an-epoch).",
        ),
        "late_state": Entry(
            "The final checkpoint may count a batch that was fetched but not trained.",
            "Test the step limit before fetching the next batch.",
        ),
        "epoch_counter_inferred": Entry(
            "A key in `extra` is named like an epoch counter, so the final checkpoint has changes from after its step.",
            "End the last training epoch with `ckpt.save(durable=False)`, or test the step limit before each fetch.",
        ),
        "rolled_back": Entry(
            "The optimizer's step counter went back, but baftd's step did not.",
            "Keep the loop's step number in `extra`, and continue from it after `resume()`.",
        ),
        "always_offloaded": Entry(
            "The state was offloaded whenever a snapshot was due.", "Call `ckpt.step()` before offloading."
        ),
        "no_global_step": Entry(
            "An optimizer ran without advancing Lightning's `global_step`, so nothing is saved.",
            "Step the optimizers that `self.optimizers()` returns.",
        ),
    },
    "Data and random numbers": {
        "loader_not_saved": Entry(
            "A loader, a dataset or other data feeds training, but its position is not saved.",
            "Use `ckpt.iterate(loader)`, `ckpt.batches(loader, epochs)` or MindSpore's `ckpt.data_sink`. With JAX or "
            "NumPy, follow the message.",
        ),
        "unseeded_split": Entry(
            "The training samples were drawn without a seed, so a restart would draw others.",
            "[Seed the split](pytorch.md#random-splits).",
        ),
        "other_samples": Entry(
            "The loader selects another set of samples than the checkpoint was trained on.",
            "[Get the split back](pytorch.md#random-splits) as the message says.",
        ),
        "dataloader_not_resumable": Entry(
            "A loader's position would not survive a restart.", "Iterate with `ckpt.batches(loader, epochs)`."
        ),
        "dataloader_inexact": Entry(
            "The resumed loader may yield other batches than an uninterrupted run would.",
            "Keep the data and the number of ranks unchanged, and derive any shuffling from `set_epoch()`.",
        ),
        "dataloader_unverified": Entry(
            "baftd cannot verify that the batches are those of an uninterrupted run.",
            "Nothing, if the state that the message names does not affect the samples. `baftd check` tests a resume.",
        ),
        "slow_replay": Entry(
            "A restart would spend a long time reading trained batches again, or a seek has just failed.",
            "Remove or [declare](pytorch.md#state-that-loading-changes) the cause that the message names.",
        ),
        "replay_progress": Entry(
            "A resume is reading trained batches again. Ranks take turns to log how much is left.",
            "Wait: a replay that advances is not taken for a hang. To avoid it, see `slow_replay`.",
        ),
        "batches_read_ahead": Entry(
            "The loop seems to fetch from `ckpt.batches()` ahead of training, so a restart would skip batches.",
            "Pass the prefetcher to `ckpt.batches()`, instead of wrapping that call in it.",
        ),
        "epoch_loop_not_resumable": Entry(
            "A restart would repeat or skip work that the loop does between training epochs.",
            "Start the loop at the saved training epoch, and call `ckpt.save()` only at the end of one.",
        ),
        "epoch_not_finished": Entry(
            "The loop left `ckpt.batches()` early, and a resumed run would train the rest of that training epoch.",
            "In PyTorch, call `ckpt.end_epoch()`. In MindSpore, limit the number of batches as the message shows.",
        ),
        "resumed_at_epoch_end": Entry(
            "The checkpoint is at the last batch of a training epoch, which a plain loop resumes incorrectly.",
            "Iterate with `ckpt.batches(loader, epochs)`.",
        ),
        "no_batches": Entry(
            "`ckpt.batches()` yields nothing, because the requested training epochs are done.",
            "Pass the job's total number of training epochs, not the remainder.",
        ),
        "batches_skipped": Entry(
            "A later call of `ckpt.batches()` skips as many batches as earlier calls yielded.",
            "Use one dataset, and pass the total number of training epochs.",
        ),
        "data_position": Entry(
            "The MindSpore adapter had to infer or adjust the position in the dataset.",
            "Check the assumption that the message states, and follow its advice if that is wrong.",
        ),
        "data_position_estimated": Entry(
            "The checkpoint has no data position, so baftd assumes one batch per step.",
            "If that is wrong, pass `initial_step` and `initial_position` to `resume()`.",
        ),
        "data_position_reset": Entry(
            "The data or batch configuration changed, so the training epoch starts again.",
            "Undo the change if you need an exact resume.",
        ),
        "data_skipped": Entry(
            "`skip_steps`, or MindFormers' `data_skip_steps` or `ignore_data_skip`, has moved the job in its data.",
            "Nothing, if the message names the intended steps. Otherwise correct the option and roll back.",
        ),
        "data_reread": Entry(
            "MindSpore cannot skip to the position exactly, so the data is read again from its beginning.",
            "Allow for the time in `--start-timeout` and in the timeout of collectives. If it happens between epochs "
            "and the script does not change the data, pass `keep_iterator=True` to `ckpt.batches()`.",
        ),
        "other_batches": Entry(
            "A MindSpore dataset no longer yields the batches that were trained, so samples may repeat or be omitted.",
            "Keep the files, their sharding and `num_parallel_workers` unchanged, and seed the source.",
        ),
        "other_data": Entry(
            "The dataset's length differs from that in the checkpoint.",
            "Check that this is the intended dataset.",
            lead="{note} (the dataset has {epoch_steps} batches, and had {saved})",
            logs_remedy=True,
        ),
        "dataset_started": Entry(
            "MindSpore began to read the dataset before baftd could position it, so a restart would fail.",
            "Create the `BaftCallback` before calling `model.build()`.",
        ),
        "other_draws": Entry(
            "A resumed MindSpore dataset yields other values, and its code is random or keeps state.",
            "For an exact resume, call `mindspore.dataset.config.set_fast_recovery(False)`.",
        ),
        "random_numbers": Entry(
            "Some random state cannot be restored, so the resumed run draws other numbers.",
            "Nothing, unless you need a bit-for-bit resume. The message names the source.",
        ),
        "random_operators": Entry(
            "MindSpore's random operators on the CPU have no state that can be saved.",
            "Set dropout to 0 when you compare runs bit for bit.",
        ),
        "rng_used_after_step": Entry(
            "Code between a snapshot and the next batch drew random numbers, which a resumed run does not repeat.",
            "Move that code before `ckpt.step()`, or use `ckpt.iterate()` if it belongs to the next step.",
        ),
    },
    "Starting and resuming": {
        "waiting": Entry(
            "The trainer has waited for the daemon, other ranks or other nodes for several seconds.",
            "If the wait does not end, check that every node runs a daemon and that all ranks have started.",
            lead="still waiting< after {waited} s>< (the limit is {deadline} s)>: {phase}<; missing ranks: "
            "{missing}>< ({done} of {total})>",
        ),
        "passed_over": Entry(
            "The job resumes from an older checkpoint, because a newer one cannot be used.",
            "Read the reason. `baftd restore --dry-run` shows what can be restored.",
            lead="a checkpoint was not used",
        ),
        "starting_over": Entry(
            "The job starts from step 0, although it has trained before.",
            "If you did not intend that, stop the job and see [Checkpoints](checkpoints.md).",
            lead="the job starts from the beginning",
        ),
        "own_checkpoint_abandoned": Entry(
            "The script's own checkpoint is newer, but baftd's is used because of a rollback. State that the script "
            "has loaded and not attached still comes from that file.",
            "Attach that state, or load an earlier file. To use the file on purpose, see "
            "[Checkpoints](checkpoints.md#rollbacks-and-your-own-checkpoints).",
        ),
        "not_started": Entry(
            "The script handled SIGTERM and went on to another training, so baftd ended it.",
            "Nothing. The next attempt first completes the interrupted training.",
            lead="this training does not start",
        ),
        "already_trained": Entry(
            "The job has already reached its step limit.", "Raise the limit, or use a new job name to train again."
        ),
        "nothing_left": Entry(
            "An earlier run has completed this MindSpore training.",
            "Raise the limit, or use a new job name to train again.",
            lead="nothing is left to train",
        ),
        "hyperparameters_overridden": Entry(
            "The checkpoint's hyperparameters or MindSpore loss scale replaced other values that the script had set.",
            "After a failure, run `baftd restart` to apply an edit. Otherwise name the values in `keep=`.",
        ),
        "hyperparameters_kept": Entry(
            "The script's hyperparameters replaced the checkpoint's.", "Nothing, if you changed them on purpose."
        ),
        "start_hook_undone": Entry(
            "A Lightning start hook changed the learning rate, and baftd restored the checkpoint's.",
            "Set the rate in `configure_optimizers()`.",
        ),
        "put_back": Entry(
            "The script changed restored state before the first step, and baftd restored it again.",
            "Nothing, if that code only initializes a new run, or belongs to a training epoch that had begun.",
            lead="{names} had to be restored again",
        ),
        "state_not_loaded": Entry(
            "Some state exists only in the checkpoint or only in the script, so it was not restored.",
            "Nothing, if you added or removed it on purpose.",
        ),
        "begins_anew": Entry(
            "The checkpoint lacks some parameters, generators or callbacks of the MindSpore script.",
            "Check that they are meant to start from their initial values.",
            lead="{names} could not be restored",
        ),
        "not_taken": Entry(
            "The checkpoint has tensors that the MindSpore script lacks.",
            "Check that the script does not need them under other names.",
            lead="{names} could not be loaded",
        ),
        "imported": Entry("An imported checkpoint has no random state.", "Nothing. Later checkpoints have it."),
        "reshard": Entry(
            "Some state could not be converted exactly to the new layout.",
            "Read what the message names. An exact resume needs the original layout.",
        ),
        "not_carried": Entry(
            "Values that differed between ranks were not restored, because the layout has changed.",
            "Set them after `resume()` if their initial values will not do.",
            lead="resharding left out <{names}><{items}>",
        ),
        "log_history_truncated": Entry(
            "The restored `log_history` of a Transformers trainer lacks its oldest entries.",
            "Nothing. Training is not affected.",
        ),
        "best_checkpoint_missing": Entry(
            "The directory that a Transformers trainer recorded as its best checkpoint is gone.",
            "Keep `output_dir` on storage that survives a restart.",
        ),
        "signature_incomplete": Entry(
            "Auto-attach can compare only a part of this training with earlier ones.",
            "Use a new job name when you change the configuration or the data.",
            logs_remedy=True,
        ),
        "training_record_ignored": Entry(
            "Auto-attach found a damaged record of an earlier training.",
            "Check that the intended job has resumed.",
            lead="the damaged record {path} is ignored",
            logs_remedy=True,
        ),
        "untested_versions": Entry(
            "A framework is newer than the tested releases, or MindSpore and MindFormers are an untested pair.",
            "Test the resume with `baftd check`.",
        ),
    },
    "A framework's own checkpoints": {
        "ckpt_path_newer": Entry(
            "Lightning resumes from `ckpt_path`, which is newer than baftd's checkpoint.",
            "Omit `ckpt_path` to resume exactly from baftd's.",
        ),
        "ckpt_path_superseded": Entry(
            "baftd's checkpoint is used instead of Lightning's `ckpt_path`.",
            "To start from the file, use a new job name.",
        ),
        "trainer_checkpoint_newer": Entry(
            "Transformers resumes from its own checkpoint, which is newer than baftd's.",
            "Check any state in `extra`, which comes from baftd's older step.",
        ),
        "trainer_checkpoint_ignored": Entry(
            "baftd's checkpoint is used instead of `resume_from_checkpoint`.",
            "To start from that directory, use a new job name.",
        ),
        "load_checkpoint_newer": Entry(
            "MindFormers resumes from `load_checkpoint`, which is newer than baftd's checkpoint.",
            "Nothing, if that is the intended checkpoint.",
        ),
        "load_checkpoint_superseded": Entry(
            "baftd's checkpoint is used instead of MindFormers' `load_checkpoint`.",
            "To start from the file, use a new job name.",
        ),
        "load_checkpoint_unusable": Entry(
            "Not all ranks can load MindFormers' `load_checkpoint`, so the job resumes from baftd's checkpoint.",
            "Nothing, after a replaced node or an interrupted save. Otherwise check the path in the message.",
        ),
        "step_unhealthy": Entry(
            "MindFormers' health monitor has marked a step, so a restart goes back to the last healthy one.",
            "Check the loss, and restart the job if it does not recover.",
        ),
        "newer_checkpoint": Entry(
            "Megatron's checkpoint and baftd's are at different steps, and the newer one is used.",
            "To go back to an older Megatron checkpoint, call `resume(fresh=True)`.",
        ),
        "state_replaced": Entry(
            "baftd's checkpoint replaced the state that an Accelerate script had loaded.",
            "To start from the script's checkpoint, use a new job name.",
        ),
        "engine_state_replaced": Entry(
            "baftd's checkpoint replaced the state that a DeepSpeed engine had loaded.",
            "To start from the engine's checkpoint, use a new job name.",
        ),
        "own_resume": Entry(
            "baftd's checkpoint replaced the state that a MindSpore script had loaded.",
            "Remove any offset that the script adds to step or training epoch numbers.",
        ),
    },
    "Checkpoints that are not saved": {
        "unprotected": Entry(
            "Checkpointing has a lasting problem. The warning repeats until it ends.",
            "Fix the cause that the message names. See [Unprotected jobs](troubleshooting.md#unprotected-jobs), or "
            "[Divergence](checkpoints.md#divergence) for the kinds `diverged` and `statistics`.",
            lead="the job is not protected< ({kind})>",
        ),
        "skipped": Entry(
            "A snapshot was due, but was not taken.",
            "Nothing, unless `unprotected` follows or the message gives advice.",
            lead="this step has no snapshot< ({kind})>",
        ),
        "cadence_heard_late": Entry(
            "The rank learned too late that a snapshot was due.",
            "If it happens often, check the load on the node and on Redis.",
            lead="the snapshot schedule arrived too late",
        ),
        "not_declared": Entry(
            "The daemon has not accepted the tensors of a job that is under way, often for lack of memory.",
            "If it persists, run `baftd doctor` and see [Memory](sizing.md#memory).",
            lead="the state could not be registered with the daemon",
        ),
        "stop_not_announced": Entry(
            "The new job cannot be saved, and some ranks may not have learned that it stops.",
            "End the remaining ranks, if the launcher does not.",
            lead="the other ranks could not be told to stop",
        ),
        "per_rank_state": Entry(
            "Optimizer state differs between data-parallel ranks, so each rank saves its own.",
            "Nothing, if the optimizer keeps state per rank by design, as Dion does.",
        ),
        "small_state_grew": Entry(
            "The auxiliary state has outgrown its space, so the slots are allocated again.",
            "If this repeats, keep growing lists out of `extra`.",
            lead="the auxiliary state has grown to {bytes}, and {had} were reserved",
            logs_remedy=True,
        ),
        "save_waiting": Entry(
            "`ckpt.save()` is waiting for the snapshots of other ranks.",
            "Call `ckpt.save()` on every rank at the same step.",
            lead="ckpt.save() has waited for {waited} s",
        ),
        "save_not_taken": Entry(
            "`request_save()` came after Lightning's last step.",
            "Request the save before training ends.",
            logs_remedy=True,
        ),
        "save_signal_ignored": Entry(
            "The signal that requests a save cannot be acted on.",
            "Call `attach()` in the main thread, and send the signal while the job trains and the daemon runs.",
            lead="the save signal is ignored",
        ),
        "on_demand_off": Entry(
            "This job cannot take [snapshots on demand](run.md#snapshots-on-demand).",
            "Choose an `interval` whose steps you can afford to lose.",
            lead="snapshots on demand are off",
        ),
        "standby_off": Entry(
            "A crash cannot save the steps since the last scheduled snapshot.",
            "Fix the cause that the message names, or shorten `interval`.",
            lead="standby snapshots are off",
        ),
        "standby_dropped": Entry(
            "The last step was not saved after a failure, because it may be incomplete.",
            "Nothing. A restart uses the last committed step.",
            lead="the standby snapshot was discarded",
        ),
        "sinks": Entry(
            "With data sinking, a checkpoint can be taken only between two sinks.",
            "Lower `sink_size` as the message shows.",
        ),
        **dict.fromkeys(
            _ERROR_CODES,
            Entry(
                "An error that strict mode would have raised is logged under its code.",
                "Fix the cause that the message names.",
            ),
        ),
    },
    "The end of a run": {
        "finished": Entry(
            "The final checkpoint is not durable, or is older than the last step. Otherwise this is a routine event.",
            "Fix the cause. While the checkpoint is in memory, `baftd save` can make it durable.",
            lead="the job has finished<, and its last checkpoint is in the {tier} tier>< at {path}>",
        ),
        "last_step_not_saved": Entry(
            "The trainer ended without saving its last step.",
            "End the script with `ckpt.finish()`, or fix the cause that the message names.",
            lead="the last step is not saved",
        ),
        "unsaved_exit": Entry(
            "The script has done all its work, but [its last step is not durable](run.md#a-lost-last-step).",
            "Keep what the script has exported. Fix the cause that was logged earlier, and launch the job again.",
            lead="the last step is not durable, so the exit status is {status}",
            logs_remedy=True,
        ),
        "not_safe": Entry(
            "The trainer exits before the daemon has confirmed its last checkpoint.",
            "Keep the node running until `baftd status` shows the step as durable. Consider a longer `exit_wait`.",
            lead="the last checkpoint may not be durable yet",
        ),
        "not_ended": Entry(
            "The trainer passed SIGTERM on after saving, but is still running.",
            "If it is process 1 of a container, start it under an init process or `baftd run`.",
            logs_remedy=True,
        ),
    },
    "The daemon and the launcher": {
        "no_daemon": Entry(
            "A job with `fresh=True` starts without a daemon, and is not saved until one appears.",
            "Run `baftd start` with the same `run_dir`.",
            lead="no daemon answers at {socket}",
            logs_remedy=True,
        ),
        "daemon_away": Entry(
            "The trainer has lost its daemon, and reconnects when one appears.",
            "If nothing restarts the daemon, run `baftd start`.",
            lead="the connection to the daemon is lost",
            logs_remedy=True,
        ),
        "turned_away": Entry(
            "The daemon rejected the trainer's connection.",
            "Fix the cause that the message names. `baftd doctor` checks the setup.",
            lead="the daemon rejected this trainer",
        ),
        "cannot_join": Entry(
            "A trainer that started without a daemon could not join the one that appeared.",
            "Restart the job while the daemon is running.",
            lead="this trainer cannot join the daemon",
            logs_remedy=True,
        ),
        "refused": Entry(
            "The daemon rejected one of the trainer's messages.",
            "Read the reason, and check that both run [compatible versions](upgrades.md).",
            lead="a message was refused",
        ),
        "fenced": Entry(
            "A newer attempt has taken over the job, so this process can no longer save.",
            "Stop it, unless `baftd restore` reported an automatic restart. Give each run its own job name.",
            lead="another attempt has replaced this one",
            logs_remedy=True,
        ),
        "no_record_lock": Entry(
            "The trainer could not take the lock that helps the daemon to notice its death.",
            "Check that no process of an earlier run is still alive.",
            lead="{path} cannot be locked",
            logs_remedy=True,
        ),
        "run_unreachable": Entry(
            "The trainer cannot report to `baftd run`. Checkpoints are not affected.",
            "Check that `baftd run` is alive and sees the same directories as the trainer.",
            lead="reporting to the launcher failed",
        ),
        "stderr_unwritable": Entry(
            "The resume line could not be written to standard error.",
            "Check where standard error is redirected.",
            lead='"{line}" could not be printed',
        ),
        "io_thread_failed": Entry(
            "The thread that talks to the daemon met an unexpected error.",
            "Report this as a bug in baftd.",
            lead="communication with the daemon failed",
            logs_remedy=True,
        ),
        "session_failed": Entry(
            "A snapshot met an unexpected error.",
            "Report this as a bug in baftd, with the traceback.",
            lead="checkpointing failed unexpectedly",
            logs_remedy=True,
        ),
    },
    "Slower training": {
        "no_gate": Entry(
            "baftd cannot delay the optimizer update until a copy is complete, so it copies before the step starts.",
            "For a compiled MindSpore step, run `baftd selftest --framework mindspore` once, while the devices are "
            "idle. Otherwise, call `ckpt.fence()` before the update, and `ckpt.step()` after every update.",
            logs_remedy=True,
        ),
        "no_launch_callback": Entry(
            "The launch callback is on, but does not work.",
            "Follow the advice in the message, and see [its requirements](mindspore.md#overlap-in-graph-mode).",
            lead="the launch callback is not in use",
        ),
        "blocking_copies": Entry(
            "A MindSpore pipeline stage stops for each snapshot instead of using its bubbles.",
            "Follow the advice in the message to get the [launch callback](mindspore.md#overlap-in-graph-mode).",
            lead="training stalls for {stall_ms} ms every {interval_steps} steps, or {overhead} of the time",
        ),
        "graph_not_cached": Entry(
            "MindSpore's training graph could not be loaded from `compile_cache`, or stored there.",
            "This is expected after an edit during a run. Otherwise, see [the cache](mindspore.md#compile-cache).",
            lead="the training graph is not cached",
        ),
        "profile_places_no_copies": Entry(
            "On a device, `profile=` does not decide when snapshots are copied.",
            "For a compiled step, use the [launch callback](mindspore.md#overlap-in-graph-mode).",
        ),
        "large_buffer": Entry(
            "Training waits while a large tensor that no optimizer updates is copied.",
            "If it does not change between optimizer updates, name it in `stable=`.",
            lead="{name} takes {bytes}",
        ),
        "large_custom_state": Entry(
            "Training waits while large tensors from a `state_dict()` or a hook are copied.",
            "Register them in a module that baftd saves. Use a new job name if the job already has checkpoints.",
        ),
        "plain_observation": Entry(
            "baftd cannot trace the waits of this pipeline schedule, so it estimates them.",
            "Check the overhead in `baftd status`.",
        ),
        "python_engine": Entry(
            "The native copy engine is missing, and a slower one is used.",
            "Reinstall baftd from a wheel, or with a C compiler and the headers of Python and xxHash.",
            lead="the native copy engine is unavailable: {why}; {note}. To fix this, {next}",
        ),
    },
    "Accelerators": {
        "synchronous_copy": Entry(
            "baftd cannot copy from this device in the background.",
            "See [Accelerators](accelerators.md) for the supported runtimes.",
            lead="tensors on {device} cannot be copied in the background",
        ),
        "special_format": Entry(
            "MindSpore converts tensors from a device format at each snapshot.",
            "On Ascend, set `MS_FORMAT_MODE=1`.",
            lead="{first} and similar tensors ({tensors} in all, {size}) need a conversion",
        ),
        "per_stream_queue": Entry(
            "torch_npu has a task queue for each stream, so the host waits for the device at each snapshot and update.",
            "Unset `PER_STREAM_QUEUE`, unless it gains more than that costs.",
            logs_remedy=True,
        ),
        "not_registered": Entry(
            "The device runtime could not pin the slots, so copies are slower.",
            "Check the limit on locked memory (`ulimit -l`), and run `baftd selftest`.",
            logs_remedy=True,
        ),
        "no_pinned_buffer": Entry(
            "MindSpore could not allocate pinned memory, so copies are slower.",
            "Check the free host memory and the limit on locked memory (`ulimit -l`).",
        ),
        "no_numa_node": Entry(
            "The device's NUMA node is unknown, so copies may cross CPU sockets.",
            "Nothing, unless `baftd selftest` measures slow copies.",
        ),
        "no_staging": Entry("The staging buffer could not be allocated in device memory.", "Lower `device_staging`."),
        "no_copy_gaps": Entry(
            "A snapshot's copy has no gaps, so the script's reads from the device may wait for it.",
            "Check the overhead in `baftd status` once it is `measured`, and see "
            "[Accelerators](accelerators.md#reads-during-a-copy).",
        ),
        "no_windows": Entry(
            "A copy could not be scheduled in an idle window, so the update waits for it.",
            "Run `baftd selftest`, and report the error if it persists.",
        ),
        "gaps_unknown": Entry(
            "The device's timings could not be read, so the copy plan may be less efficient.",
            "Check the overhead in `baftd status`.",
        ),
        "device_synchronized": Entry(
            "The script waits for the whole device, and therefore for baftd's copies too.",
            "Remove the call that the message names, or synchronize only the current stream.",
        ),
        "blocking_barrier": Entry(
            "A tensor changed on the device during its copy, so the host now waits before each update.",
            "Run the optimizer update on the current stream.",
            lead="<the copy of {tensor} was discarded>",
        ),
        "copy_not_ordered": Entry(
            "The device could not be made to wait for a copy, so the host waits instead.",
            "Run `baftd selftest`, and report the error if it persists.",
        ),
        "copies_lost": Entry(
            "The device does not confirm its copies, so no snapshot can be completed.",
            "Check the device's health, and restart the job.",
            logs_remedy=True,
        ),
        "device_error": Entry(
            "A call to an Ascend device has failed. CANN gives the cause only once, so the script may not get it.",
            "If the script fails next, look here for the cause. Otherwise run `baftd selftest`.",
            lead="{device} has failed with code {code}",
        ),
        "device_stuck": Entry(
            "The device was still busy when the checkpointer closed.",
            "Look for a hung collective, and check the device's health.",
        ),
        "not_released": Entry(
            "A device resource could not be freed.",
            "Nothing. It is freed when the process exits.",
            lead="a device resource could not be freed",
        ),
    },
}

WARNINGS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}

ROUTINE = {
    "another_world": "resharding the checkpoint from {saved_by} to {starting} ranks",
    "attached": "attached to the daemon at {socket}, with a world size of {world} (from {source})",
    "building_launch_callback": "compiling the launch callback to {path}",
    "daemon_back": "connected again to the daemon of node {node}, version {daemon}",
    "joined": "joined the daemon in fencing epoch {epoch}",
    "not_checked": "this step is not checked",
    "not_observed": "calls of {what} cannot be observed",
    "not_prepared": "the slots could not be prepared early",
    "resuming": "starting fencing epoch {epoch}< from the {tier} tier><, planned in {seconds} s>",
    "safe": "the step is saved in the {tier} tier< at {path}>",
    "save_signal": "a signal has requested a checkpoint",
}
"""The leads of events that are never warnings."""
