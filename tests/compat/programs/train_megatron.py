"""Train a Megatron-Core GPT: in fp16 with a loss scale, or in fp32 with the distributed optimizer."""

import scripts.harness.megatron_cpu_shim  # noqa: F401

# isort: split
import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import get_cuda_rng_tracker, model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module
from recording import Recording
from summaries import summarize, summarize_optimizer

from baft_torch.integrations.megatron import attach

VOCABULARY, SEQUENCE, BATCH = 8, 4, 2

run = Recording()
dist.init_process_group("gloo", init_method=f"file://{run.args.output}/store", rank=run.rank, world_size=run.world)
parallel_state.initialize_model_parallel()
model_parallel_cuda_manual_seed(1)
distributed = run.args.variant == "distributed"
precision = {"fp16": not distributed, "params_dtype": torch.float32 if distributed else torch.float16}
config = TransformerConfig(
    num_layers=1, hidden_size=8, ffn_hidden_size=8, num_attention_heads=2, add_bias_linear=False, hidden_dropout=0.0,
    attention_dropout=0.0, init_method_std=0.3, use_cpu_initialization=True,
    finalize_model_grads_func=finalize_model_grads, **precision,
)  # fmt: skip
model = GPTModel(config, get_gpt_layer_local_spec(), VOCABULARY, SEQUENCE, share_embeddings_and_output_weights=True)
ddp = DistributedDataParallelConfig(use_distributed_optimizer=distributed, grad_reduce_in_fp32=True)
model = DistributedDataParallel(config, ddp, model if distributed else Float16Module(config, model))
options = {"min_lr": 1e-4, "adam_eps": 1e-3, "initial_loss_scale": 16.0, "loss_scale_window": 2, **precision}
optimizer = get_megatron_optimizer(OptimizerConfig(lr=0.05, use_distributed_optimizer=distributed, **options), [model])
scheduler = OptimizerParamScheduler(
    optimizer, init_lr=1e-3, max_lr=0.05, min_lr=1e-4, lr_warmup_steps=2, lr_decay_steps=10, lr_decay_style="linear",
    start_wd=0.01, end_wd=0.1, wd_incr_steps=10, wd_incr_style="linear",
)  # fmt: skip
config.grad_scale_func = optimizer.scale_loss


def forward(data, model):
    with get_cuda_rng_tracker().fork():  # the tokens depend on both the tracker's generator and the default one
        tokens = torch.randint(VOCABULARY, (BATCH, SEQUENCE + 1))
    tokens = (tokens + torch.randint(VOCABULARY, tokens.shape) + run.rank) % VOCABULARY
    mask = torch.ones(1, 1, SEQUENCE, SEQUENCE, dtype=torch.bool).triu(1)
    losses = model(tokens[:, :-1], torch.arange(SEQUENCE).expand(BATCH, -1), mask, labels=tokens[:, 1:])
    return losses, lambda output: (output.float().mean(), {})


def state():
    summary = summarize(model.state_dict()) | summarize_optimizer(optimizer.chained_optimizers[0].optimizer)
    return summary | {"scheduler": scheduler.num_steps, "scale": optimizer.get_loss_scale().item()}


with attach([model], optimizer, job="golden", scheduler=scheduler) as ckpt:
    start = ckpt.resume()
    run.record(start, state())
    for step in range(start + 1, run.args.steps + 1):
        model.zero_grad_buffer()
        optimizer.zero_grad()
        get_forward_backward_func()(
            forward_step_func=forward, data_iterator=[None], model=[model], num_microbatches=1, seq_length=SEQUENCE,
            micro_batch_size=BATCH, forward_only=False,
        )  # fmt: skip
        optimizer.step()
        scheduler.step(1)
        ckpt.step()
        if step in run.args.save:
            ckpt.save()
        run.record(step, state())
dist.barrier()
dist.destroy_process_group()
