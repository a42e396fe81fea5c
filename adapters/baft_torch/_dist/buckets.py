"""Give DistributedDataParallel the gradient buckets of an earlier run.

DDP regroups its buckets once per process, in the order in which the first gradients became ready. Communication hooks
keep tensors per bucket, so a resumed run needs the final buckets from its first step on.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

__all__ = ["GradientBuckets"]


class GradientBuckets:
    """The buckets of one DDP wrapper, as indices into its module's `parameters()`."""

    def __init__(self, ddp: Any) -> None:
        self._ddp = ddp
        self._final: str | None = None
        self._reduced: list[int] = []
        tables = (each for each in ddp.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
        self._is_readable = hasattr(ddp, "reducer") and not any(each.sparse for each in tables)
        self._regroups = ddp.static_graph or not ddp.find_unused_parameters

    def record(self) -> str:
        """Return the final buckets as JSON, or else the order from which DDP is about to build them."""
        if not self._is_readable:
            return json.dumps({"fixed": None if self._regroups else self._ddp.bucket_bytes_cap})
        if self._ddp._has_rebuilt_buckets or not self._regroups:
            self._final = self._final or json.dumps({"buckets": self._read()})
            return self._final
        self._reduced = self._reduced or sorted(_flatten(self._read()))
        ready_at = dict(zip(self._reduced, self._ddp.reducer.get_backward_stats(), strict=True))
        return json.dumps({"order": sorted(ready_at, key=lambda index: (ready_at[index], -index))})

    def restore(self, record: str) -> bool:
        """Adopt the result of `record()`, and return whether that was possible. This is a collective call."""
        if not (self._is_readable and self._regroups):
            return not self._regroups and record == self.record()
        saved, params = json.loads(record), list(self._ddp.module.parameters())
        order = saved.get("order") or _flatten(saved.get("buckets", []))
        if sorted(order) != sorted(_flatten(self._read())):
            return False
        if "buckets" in saved:
            # Each dtype has its own buckets, and DDP puts the unfilled one of the first dtype last.
            first = next(index for index in order if params[index].dtype == params[order[-1]].dtype)
            order.sort(key=lambda index: index != first)
        self._regroup(order)
        return "order" in saved or record == self.record()

    def _read(self) -> list[list[int]]:
        indices = {id(param): index for index, param in enumerate(self._ddp.module.parameters())}
        buckets = self._ddp.reducer._get_zeros_like_grad_buckets()
        return [[indices[id(param)] for param in bucket.parameters()] for bucket in buckets]

    def _regroup(self, order: list[int]) -> None:
        """Replace the reducer with one that lists the parameters in the first rank's `order`, and regroup by it."""
        ddp, named = self._ddp, list(self._ddp.module.named_parameters())
        shared = torch.tensor(order, device=named[order[0]][1].device)
        dist.broadcast(shared, dist.get_global_rank(ddp.process_group, 0), ddp.process_group)
        names, params = zip(*(named[index] for index in shared.tolist()), strict=True)
        frozen = [param for param in params if not param.requires_grad]
        ddp.reducer._remove_autograd_hooks()
        ddp.reducer = ddp.logger = None  # frees the buckets before new ones are allocated
        for param in frozen:
            param.requires_grad = True
        with torch.enable_grad():
            ddp._ddp_init_helper(list(params), [False] * len(params), dict(enumerate(names)), ddp.static_graph)
        for param in frozen:
            param.requires_grad = False
        ddp.reducer._push_all_rebuilt_params()
        ddp._has_rebuilt_buckets, self._final = ddp.reducer._rebuild_buckets(), None
        hook, state = ddp._comm_hooks[0]
        if ddp.static_graph:
            ddp.static_graph = False
            ddp._set_static_graph()
            hook = _with_bucket_numbers(hook, len(self._read()))
        dist._register_comm_hook(ddp.reducer, state, hook)  # type: ignore[attr-defined]


def _with_bucket_numbers(hook: Callable[[Any, Any], Any], count: int) -> Callable[[Any, Any], Any]:
    """Wrap a hook for a static graph, whose first backward pass gives all `count` buckets the index 0."""
    numbers = iter(range(count))

    def numbered(state: Any, bucket: Any) -> Any:
        if (number := next(numbers, None)) is not None:
            methods = {name: getattr(bucket, name) for name in ("buffer", "set_buffer", "gradients", "parameters")}
            bucket = SimpleNamespace(index=lambda: number, is_last=lambda: number == count - 1, **methods)
        return hook(state, bucket)

    return numbered


def _flatten(buckets: list[list[int]]) -> list[int]:
    return [index for bucket in buckets for index in bucket]
