"""Save and restore logged metrics, so that end-of-epoch values also cover the batches before a restart."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import torch

from baft_client.adapter._private_names import LOGGED_METRICS
from baft_client.adapter.release_checks import check_features
from baft_torch._util.patching import MethodHooks

__all__ = ["MetricState"]

MAX_METRIC_BYTES = 1 << 20
"""Size above which a TorchMetrics state is left to `ChangedAttributes`, as lists are."""

_LATEST = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics")
_LOG_OPTIONS = ("fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "add_dataloader_idx", "metric_attribute")


class MetricState:
    """The latest logged values, the running sums of `self.log(on_epoch=True)`, and TorchMetrics states."""

    def __init__(self, trainer: Any, hooks: MethodHooks) -> None:
        self._trainer = trainer
        self._hooks = hooks
        self._results = trainer.fit_loop.epoch_loop._results
        metric_type = import_module("torchmetrics").Metric
        modules = trainer.lightning_module.named_modules()
        self._metrics = {name: each for name, each in modules if isinstance(each, metric_type)}
        if self._metrics:
            check_features(LOGGED_METRICS)
        self._pending: dict[str, Any] = {}
        """Saved sums of keys that this run has not logged yet. `self.log()` creates each entry on its first call."""

    def state(self) -> dict[str, Any]:
        """Return the metrics as plain data and tensors."""
        running = {key: each for key, each in self._results.items() if each.meta.on_epoch and not each.has_reset}
        metrics = {name: _metric_state(each) for name, each in self._metrics.items() if each.update_called}
        return {
            "latest": {name: getattr(self._trainer._logger_connector, name) for name in _LATEST},
            "results": {**self._pending, **{key: _result_state(each) for key, each in running.items()}},
            "torchmetrics": metrics,
        }

    def load(self, saved: Mapping[str, Any], *, mid_epoch: bool) -> None:
        """Restore the result of `state()`."""
        if mid_epoch:  # otherwise the next batch would count as the epoch's first, and reset the sums
            self._trainer._logger_connector._first_loop_iter = False
        for name, values in saved["latest"].items():
            setattr(self._trainer._logger_connector, name, dict(values))
        for name, state in saved["torchmetrics"].items():
            if state is not None and name in self._metrics:
                for key, value in state.items():
                    setattr(self._metrics[name], key, value)
                self._metrics[name]._computed = None
        self._pending = dict(saved["results"])
        for key in self._pending.keys() & self._results.keys():
            self._load_result(key)
            self._results[key].has_reset = False
        if self._pending:
            self._hooks.wrap(self._results, "update_metrics", self._update_metrics)

    @contextmanager
    def complete_epoch(self) -> Iterator[None]:
        """Add the saved keys that were not logged again in this epoch, while Lightning ends the epoch."""
        keys = list(self._pending)
        for key in keys:
            self._results[key] = self._create_result(self._pending[key])
            self._load_result(key)
        try:
            yield
        finally:
            for key in keys:  # the script may now log them with other options
                del self._results[key]

    def _update_metrics(self, update_metrics: Callable[..., None], key: str, *args: Any) -> None:
        if key in self._pending:
            self._load_result(key)
        update_metrics(key, *args)

    def _load_result(self, key: str) -> None:
        for name, value in self._pending.pop(key)["sums"].items():
            setattr(self._results[key], name, value)

    def _create_result(self, saved: Mapping[str, Any]) -> Any:
        private = import_module(type(self._results).__module__)
        meta = private._Metadata(**saved["options"])
        meta.sync = private._Sync(fn=self._trainer.strategy.reduce, **saved["sync"])
        metric = None if saved["sums"] else self._metrics.get(meta.metric_attribute)
        result = private._ResultMetric(meta, metric is None)
        if metric is not None:
            result.value = metric
        result.has_reset = metric is None and not saved["sums"]
        result._update_count = 1
        return result


def _result_state(result: Any) -> dict[str, Any]:
    meta = result.meta
    names = ("value", "cumulated_batch_size") if meta.is_mean_reduction else ("value",)
    return {
        "options": {"reduce_fx": meta.reduce_fx.__name__, **{name: getattr(meta, name) for name in _LOG_OPTIONS}},
        "sync": {"_should": meta.sync.should, "rank_zero_only": meta.sync.rank_zero_only},
        "sums": {name: getattr(result, name) for name in names} if result.is_tensor else {},
    }


def _metric_state(metric: Any) -> dict[str, Any] | None:
    """Return a TorchMetrics state, or None if it is large or grows with every batch."""
    state = metric.metric_state
    if not all(isinstance(each, torch.Tensor) and each.nbytes <= MAX_METRIC_BYTES for each in state.values()):
        return None
    return {**state, "_update_count": metric.update_count}
