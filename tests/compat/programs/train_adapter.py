"""Train two ranks with a third-party adapter, which uses what docs/contributing.md offers."""

import numpy as np
from recording import Recording

from baft_client import LoopCheckpointer, Session, Source
from baft_client.adapter.loading import load_aux_state, load_shards
from baft_client.loop import StepUpdates
from baft_client.process.group import agree_on_identity
from baft_client.source import dtype_tag
from baftd.checkpoint.serialization.shard import TensorEntry


class Adapter(LoopCheckpointer):
    def __init__(self, session):
        self.counter = StepUpdates()
        super().__init__(session, self.counter, framework="custom")
        session.disable_standby()
        self.rows, self.values, self.held = np.zeros((2, 3), np.int32), {"total": 0}, None
        ranges = ((2 * self.rank, 2 * self.rank + 2), (0, 3))
        self.entry = TensorEntry("w", dtype_tag(self.rows.dtype), (2, 3), 24, global_shape=(4, 3), ranges=ranges)

    def step(self, rows):
        self.rows = rows
        self.values = {"total": self.values["total"] + self._completed_steps() + self._session.rank}
        self._before_update()
        self.counter.by_hand()
        super().step()
        self._log.debug("custom_step", begun=bool(self._begun))

    def _collect(self):
        self.held = self.rows
        return [Source(self.entry, self.held.ctypes.data, keep=self.held, itemsize=self.held.itemsize)]

    def _identities(self):
        return [()]

    def _state_fingerprint(self):
        return True

    def _capture_aux_state(self, reason):
        return {"values": self.values}

    def _end_copy(self):
        outcome = super()._end_copy()
        self.held = None
        return outcome

    def _load(self, resumed):
        _, carried, self._not_carried = load_aux_state(resumed, self.rank, self.world, ("values",))
        self.values = carried["values"]
        load_shards(resumed, self._collect(), self.rank, self.world)
        self._warn_once("custom_load", "loaded by a custom adapter")

    def _detach(self):
        self.held = None


run = Recording()
identity = agree_on_identity(run.rank, run.world, lambda data: data, rank=None, world=None)
with Adapter(Session.attach("golden", rank=identity.rank, world=identity.world, framework="custom")) as ckpt:
    run.record(ckpt.resume(), {"rows": ckpt.rows.tolist(), **ckpt.values})
    for step in range(ckpt.steps + 1, run.args.steps + 1):
        ckpt.step(ckpt.rows + np.arange(6, dtype=np.int32).reshape(2, 3) * (step + run.rank))
        if step in run.args.save:
            ckpt.save()
        run.record(step, {"rows": ckpt.rows.tolist(), **ckpt.values})
