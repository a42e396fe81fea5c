"""The private names of other projects without which a resume would be inexact and no error would say so.

The adapters look these up with a default, compare them as strings or only write them. `release_checks.py` checks them
when a job begins to use their feature, and a test checks them against the real packages.

A name does not belong here if using it raises an error anyway, or if its loss costs only time or a hint.
"""

from __future__ import annotations

from typing import NamedTuple


class Names(NamedTuple):
    """Attributes, classes or dict keys that the code of one module must have."""

    module: str
    names: str
    """Separated by spaces."""
    since: str = ""
    """The first release that is checked. The default is the oldest supported one."""


# Features that no public class reveals. Each value is a phrase for the error message.
DATA_SINKING = "data sinking"
DDP_OPTIMIZER_HOOK = "an optimizer in a DDP hook"
DEFERRED_LOADS = "a postponed load of Trainer's checkpoint"
EVALUATION_WORKERS = "persistent evaluation workers"
FABRIC_LOADER = "Fabric's data loader"
LOGGED_METRICS = "TorchMetrics under Lightning"
MEGATRON_RNG = "Megatron's RNG tracker"
OPTIMIZERS_IN_BACKWARD = "optimizers in the backward pass"
SEVERAL_LOADERS = "several training loaders"
TRAINER_SUBCLASS = "a subclass of Trainer"

_ROLLOUTS = "_buffered_inputs _step steps_per_generation num_iterations"

PRIVATE_NAMES: dict[str, tuple[Names, ...]] = {
    # PyTorch
    "torch.Module": (Names("torch.nn.modules.module", "_state_dict_hooks"),),
    "torch.Optimizer": (Names("torch.optim.optimizer", "_optimizer_state_dict_post_hooks _optimizer_step_pre_hooks"),),
    "torch.OptimizedModule": (Names("torch._dynamo.eval_frame", "_orig_mod"),),
    "torch.DTensor": (
        Names("torch.distributed.tensor._api", "_spec"),
        Names("torch.distributed.tensor._dtensor_spec", "shard_order", since="2.13"),
        Names("torch.distributed.tensor._random", "_rng_tracker"),
    ),
    "torch.FSDPModule": (Names("torch.distributed.fsdp._fully_shard._fully_shard", "_get_fsdp_state", since="2.7"),),
    "torch.ZeroRedundancyOptimizer": (Names("torch.distributed.optim.zero_redundancy_optimizer", "_overlap_with_ddp"),),
    "torch.PipelineScheduleSingle": (
        Names("torch.distributed.pipelining.schedules", "_stage _initialize_stage", since="2.7"),
    ),
    "torch.PipelineScheduleMulti": (
        Names("torch.distributed.pipelining.schedules", "_stages _initialize_stages", since="2.7"),
    ),
    OPTIMIZERS_IN_BACKWARD: (Names("torch.distributed.optim.apply_optimizer_in_backward", "_in_backward_optimizers"),),
    DDP_OPTIMIZER_HOOK: (
        Names("torch.distributed.algorithms.ddp_comm_hooks.optimizer_overlap_hooks", "_OptimizerHookState"),
    ),
    # Data loaders
    "torch.DataLoader": (
        Names("torch.utils.data.dataloader", "_dataset_kind _iterator _next_index _process_data _reset"),
    ),
    "torchdata.StatefulDataLoader": (
        Names(
            "torchdata.stateful_dataloader.stateful_dataloader",
            "next_iter_state _initial_iter_for_state_dict _iterator _iterator_finished _num_yielded _process_data "
            "_sampler_iter_yielded _snapshot",
        ),
        Names("torchdata.stateful_dataloader.worker", "_IncrementalWorkerState generate_delta"),
    ),
    "litdata.StreamingDataLoader": (
        Names("litdata.streaming.dataloader", "restore _worker_idx"),
        Names("litdata.streaming.dataset", "_elastic_drop_first"),
    ),
    "streaming.StreamingDataset": (Names("streaming.base.dataset", "next_epoch _resume_shm"),),
    # Lightning
    "lightning.DistributedSamplerWrapper": (Names("lightning.fabric.utilities.distributed", "_DatasetSamplerWrapper"),),
    "torch.PostLocalSGDState": (
        Names("torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook", "PostLocalSGDState"),
        Names("lightning.pytorch.strategies.ddp", "_model_averager _model_averaging_period"),
    ),
    FABRIC_LOADER: (Names("lightning.fabric.wrappers", "_FabricDataLoader _num_iter_calls"),),
    SEVERAL_LOADERS: (Names("lightning.pytorch.utilities.combined_loader", "_consumed"),),
    LOGGED_METRICS: (Names("torchmetrics.metric", "_computed _update_count"),),
    # Transformers and TRL
    EVALUATION_WORKERS: (Names("transformers.trainer", "_eval_dataloaders"),),
    TRAINER_SUBCLASS: (
        Names(
            "transformers.trainer",
            "_load_callback_state _save _save_checkpoint _save_optimizer_and_scheduler _save_rng_state _save_scaler",
        ),
    ),
    DEFERRED_LOADS: (
        Names(
            "transformers.trainer",
            "_get_dataloader _get_train_sampler _issue_warnings_after_load _load_callback_state _wrap_model",
        ),
        Names("transformers.trainer", "_prepare_for_training", since="5.27"),
        Names(
            "torch.nn.modules.module", "_load_from_state_dict _load_state_dict_post_hooks _load_state_dict_pre_hooks"
        ),
        Names("torch.optim.optimizer", "_optimizer_load_state_dict_post_hooks _optimizer_load_state_dict_pre_hooks"),
    ),
    "trl.GRPOTrainer": (Names("trl.trainer.grpo_trainer", _ROLLOUTS),),
    "trl.RLOOTrainer": (Names("trl.trainer.rloo_trainer", _ROLLOUTS),),
    "trl.SDFTTrainer": (Names("trl.experimental.sdft.sdft_trainer", _ROLLOUTS),),
    "trl.SDPOTrainer": (Names("trl.experimental.sdpo.sdpo_trainer", _ROLLOUTS),),
    # Other frameworks
    MEGATRON_RNG: (Names("megatron.core.tensor_parallel.random", "_CUDA_RNG_STATE_TRACKER"),),
    "torchrec.TrainPipelineSparseDist": (
        Names("torchrec.distributed.train_pipeline.train_pipelines", "_execute_all_batches _next_index"),
    ),
    "torchtitan.CheckpointManager": (
        Names("torchtitan.components.checkpointer.dcp", "_resume_base_model_view", since="0.5"),
    ),
    "mindspore.Dataset": (
        Names("mindspore.dataset.engine.datasets", "Dataset"),
        Names("mindspore.dataset.engine.datasets_user_defined", "_NumpySlicesDataset"),
        Names("mindspore.dataset.engine.samplers", "IterSampler"),
        Names("mindspore.dataset.transforms.py_transforms_util", "FuncWrapper"),
    ),
    DATA_SINKING: (
        Names("mindspore.train.model", "_waiting_for_dataset_warmup_ready _warmup_dataset _warmup_epoch"),
        Names("mindspore.train.dataset_helper", "__transfer_dataset__"),
    ),
}
"""The names by feature. The feature "package.Class" is in use if the job has an instance of that class."""
