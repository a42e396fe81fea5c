"""Stop an iterator from loading ahead into the epochs of a later call of `batches()`.

MindSpore would load the next epoch during the script's work between two calls, which may change the source or draw
from the same RNGs. The gate holds the sources back until the next call.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count, takewhile
from typing import Any

from mindspore import dataset as ds
from mindspore.dataset import transforms

from baft_mindspore._state._pipeline import Pipeline, walk

_STOP_SECONDS = 0.2


class EpochGate(ds.DSCallback):  # type: ignore[misc]
    """Lets an iterator that starts at the first epoch load only `epochs` epochs."""

    def __init__(self, pipeline: Pipeline, epochs: int) -> None:
        super().__init__()
        self._pipeline, self._epochs = pipeline, epochs
        self._changed = threading.Condition()
        self.is_overrun = False

    def allow(self, epochs: int) -> None:
        """Raise the limit."""
        with self._changed:
            self._epochs = epochs
            self._changed.notify_all()

    def stop(self, iterator: Any) -> None:
        """Stop the iterator. This must precede its collection and MindSpore's exit handler, which join its threads."""
        self.allow(0)
        iterator.stop()

    def numbers(self) -> Iterator[int]:
        """Count the allowed epochs. Data that has shrunk can lead a reader past them, where it would wait forever."""
        yield from takewhile(lambda epoch: epoch < self._epochs, count())
        self.is_overrun = True

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Apply the gate to an iterator that is created in this block."""
        with ExitStack() as undo:
            for node, repeats in list(walk(self._pipeline.dataset)) if self._pipeline.user_code else ():
                if isinstance(node, ds.GeneratorDataset):
                    undo.callback(setattr, node, "__class__", type(node))
                    node.__class__ = self._subclass(type(node), repeats)  # the iterator uses a deep copy of the node
                for index, child in enumerate(node.children):
                    if not child.children and not isinstance(child, ds.GeneratorDataset):
                        undo.callback(node.children.__setitem__, index, child)
                        undo.callback(setattr, child, "parent", child.parent)
                        child.parent, identity = [], transforms.RandomApply([transforms.Fill(0)], prob=0)
                        node.children[index] = child.map(identity, num_parallel_workers=1, callbacks=self)
            yield

    def _subclass(self, base: Any, repeats: int) -> type:
        passes = count()

        def begin_pass(source: Callable[..., Any], *args: Any) -> Any:
            return source(*args) if self._wait(next(passes) // repeats) else iter(())

        def prepare(node: Any) -> None:
            base.prepare_multiprocessing(node)
            node.prepared_source = partial(begin_pass, node.prepared_source)

        return type(base.__name__, (base,), {"prepare_multiprocessing": prepare})

    def ds_epoch_begin(self, ds_run_context: Any) -> None:
        """Hold back the rows of a built-in source."""
        self._wait(ds_run_context.cur_epoch_num - 1)

    def _wait(self, epoch: int) -> bool:
        """Return True once `epoch` may be loaded, or False if the iterator is being stopped."""
        with self._changed:  # an idle thread, which `allow` or `stop` wakes
            self._changed.wait_for(lambda: not 0 < self._epochs <= epoch)
        if epoch >= self._epochs:
            time.sleep(_STOP_SECONDS)  # lets MindSpore interrupt the later operations first
        return epoch < self._epochs
