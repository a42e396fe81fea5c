"""Train a GPT under `enable()`. This module stands in for Megatron-LM's training loop, which no package has."""

import scripts.harness.megatron_cpu_shim  # noqa: F401

# isort: split
import sys
from argparse import Namespace

import torch
import torch.distributed as dist
from megatron.core import num_microbatches_calculator as microbatches
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.rerun_state_machine import RerunDataIterator
from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig
from recording import Recording
from summaries import summarize_optimizer

from baft_torch.integrations.megatron import enable

VOCABULARY, SEQUENCE = 8, 4
COUNTERS = ("consumed_train_samples", "skipped_train_samples", "consumed_valid_samples")

run = Recording()
args = Namespace(
    iteration=0, train_iters=8, num_floating_point_operations_so_far=0, num_workers=0, dataloader_type="single",
    save=None, load=None, skip_train=False, **dict.fromkeys(COUNTERS, 0),
)  # fmt: skip


def get_args():
    return args


def setup_model_and_optimizer():
    config = TransformerConfig(
        num_layers=1, hidden_size=8, ffn_hidden_size=8, num_attention_heads=2, add_bias_linear=False,
        hidden_dropout=0.0, attention_dropout=0.0, init_method_std=0.3, use_cpu_initialization=True,
    )  # fmt: skip
    gpt = GPTModel(config, get_gpt_layer_local_spec(), VOCABULARY, SEQUENCE, share_embeddings_and_output_weights=True)
    chunks = [DistributedDataParallel(config, DistributedDataParallelConfig(), gpt)]
    optimizer = get_megatron_optimizer(OptimizerConfig(lr=0.05, min_lr=1e-4, adam_eps=1e-3), chunks)
    scheduler = OptimizerParamScheduler(
        optimizer, init_lr=1e-3, max_lr=0.05, min_lr=1e-4, lr_warmup_steps=2, lr_decay_steps=10,
        lr_decay_style="linear", start_wd=0.01, end_wd=0.1, wd_incr_steps=10, wd_incr_style="linear",
    )  # fmt: skip
    return chunks, optimizer, scheduler


def train_step(forward, data, chunks, optimizer, scheduler):
    record(args.curr_iteration, optimizer)
    chunks[0].zero_grad_buffer()
    optimizer.zero_grad()
    mask = torch.ones(1, 1, SEQUENCE, SEQUENCE, dtype=torch.bool).triu(1)
    for _ in range(microbatches.get_num_microbatches()):
        tokens = (torch.randint(VOCABULARY, (1, SEQUENCE + 1)) + next(data)) % VOCABULARY
        chunks[0](tokens[:, :-1], torch.arange(SEQUENCE)[None], mask, labels=tokens[:, 1:]).mean().backward()
    finalize_model_grads(chunks)
    optimizer.step()
    scheduler.step(1)


def num_floating_point_operations(args, batch_size):
    return 1000 * batch_size


def evaluate():
    args.consumed_valid_samples += 4


def evaluate_and_print_results():
    evaluate()


def save_checkpoint(*arguments):
    raise AssertionError("this job has no --save")


save_checkpoint_and_time = save_checkpoint


def maybe_finalize_async_save(*, blocking):
    """Do nothing, because there is no save to wait for."""


def update_num_microbatches(*arguments, **options):
    microbatches.update_num_microbatches(*arguments, **options)


def record(step, optimizer):
    counters = {name: getattr(args, name) for name in COUNTERS}
    run.record(step, summarize_optimizer(optimizer.chained_optimizers[0].optimizer) | counters)


def train(data, chunks, optimizer, scheduler):
    for iteration in range(args.iteration, args.train_iters):
        update_num_microbatches(args.consumed_train_samples)
        args.curr_iteration = iteration
        train_step(None, data, chunks, optimizer, scheduler)
        args.consumed_train_samples += microbatches.get_num_microbatches()
        num_floating_point_operations(args, microbatches.get_num_microbatches())
        if iteration % 2:
            evaluate_and_print_results()
    maybe_finalize_async_save(blocking=True)
    record(args.train_iters, optimizer)


sys.modules["megatron.training.training"] = sys.modules[__name__]
enable(job="golden")
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
parallel_state.initialize_model_parallel()
model_parallel_cuda_manual_seed(1)
microbatches.init_num_microbatches_calculator(0, [1, 1, 12], 4, 1, 1)  # the batch size still grows after step 5
training = setup_model_and_optimizer()
samples = torch.utils.data.DataLoader(range(args.consumed_train_samples, 100))
train(RerunDataIterator(iter(samples)), *training)
dist.destroy_process_group()
