"""What training changes in the plain attributes of modules and optimizers continues after a resume."""

from __future__ import annotations

import enum
import re
import sys
import time
from collections import defaultdict, deque
from dataclasses import dataclass
from uuid import uuid4

import numpy as np
import pytest
import torch
from torch import nn

from baft_torch._restore.reshard.shared_state import select_attributes
from baft_torch._restore.resume import ResumeRunner
from baft_torch._state import changed_attributes
from baft_torch._state.changed_attributes import MAX_BUILT_BYTES, saved_objects
from baft_torch._state.custom_state import CustomState
from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.errors import FormatError, NotResumable
from scripts.harness.daemon import ROOT
from tests.support.check import ONE_KILL, run_check
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights

LARGE = MAX_BUILT_BYTES // 4 + 1
"""The number of floats in a tensor that is too large to be saved if training has created it."""


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


class Layer(nn.Module):
    """Subclasses compute a factor from their attributes."""

    def __init__(self, **attributes):
        super().__init__()
        self.calls = 0
        self.set_up()
        vars(self).update(attributes)

    def set_up(self):
        pass

    def factor(self, x):
        return 1

    def forward(self, x):
        self.calls += 1
        return x * self.factor(x) * (1 + 1 / self.calls)


class Phase(enum.Enum):
    EARLY, LATE = 1, 2


@dataclass
class Meter:
    total: float = 0.0
    decay: float = 0.5


class Data(Layer):
    def set_up(self):
        self.recent, self.losses, self.stats = deque(maxlen=3), [], {"sum": 0.0, "gone": 1, "rate": 0.1}
        self.meter, self.phase, self.counts, self.ring = Meter(), Phase.EARLY, np.zeros(2), [0.0] * 100
        self.seen, self.by_key, self.pair = set(), defaultdict(float), (torch.zeros(2), 0)

    def factor(self, x):
        mean = x.mean().item()
        self.recent.append(x.detach().mean())
        self.losses.append(mean)
        self.stats["sum"] += self.stats["rate"] * mean + self.stats.pop("gone", 0)
        self.meter.total = self.meter.decay * self.meter.total + mean
        self.counts[self.calls % 2] += 1
        self.ring[self.calls] = mean
        self.seen.add(self.calls % 4)
        self.by_key[self.calls % 5] += mean
        self.pair = (self.pair[0] + mean, self.pair[1] + 1)
        if mean and self.calls == 2:
            self.phase = Phase.LATE
        numbers = [*self.recent, *self.losses, *self.stats.values(), self.meter.total, self.counts[0], *self.ring]
        numbers += [*self.seen, *self.by_key.values(), self.pair[0][0], self.pair[1], self.phase.value]
        return 1 + float(sum(map(float, numbers))) / 100


class Tensors(Layer):
    def set_up(self):
        self.register_buffer("bias", torch.zeros(3), persistent=False)
        self.hidden, self.untracked = None, torch.zeros(3)
        self.view, self.empty = self.bias[:1], torch.zeros(0)

    def factor(self, x):
        self.bias += 0.1 * x.detach().mean()
        if self.calls > 1:
            self.untracked.data += 0.1
        if self.hidden is None or self.hidden.shape != x.shape:
            self.hidden = torch.zeros_like(x)
        self.hidden = (self.hidden.detach() + x).tanh()
        if not hasattr(self, "scale"):
            self.register_buffer("scale", x.detach().abs().max(), persistent=False)
        return (1 + self.view + self.untracked[0] + self.hidden) / self.scale


class Queue(Layer):
    def set_up(self):
        self.queue, self.pointer = torch.zeros(17 << 18), 0

    def factor(self, x):
        self.queue[self.pointer] = x.mean().item()
        self.pointer += 1
        return 1 + self.queue[:9].sum()


class Initialized(Layer):
    """Initializes its weight from the first batch."""

    def set_up(self):
        self.gain, self.is_ready = nn.Parameter(torch.ones(())), False

    def factor(self, x):
        if not self.is_ready:
            self.gain.data.copy_(x.std())
            self.is_ready = True
        return self.gain


class Shared(Layer):
    def set_up(self):
        self.written = self.read = None

    def factor(self, x):
        if self.written is None:
            self.written = self.read = []
        self.written.append(0.1)
        return 1 + sum(self.read)


class Recurrent(Layer):
    """Leaves large tensors for its next call."""

    def set_up(self):
        self.average, self.memory = 0, None

    def factor(self, x):
        mean = torch.full((LARGE,), x.mean().item())
        self.average = 0.5 * self.average + mean
        previous = 0
        if self.memory is not None:
            previous = self.memory[0]
        self.memory = mean
        return 1 + self.average[0] + previous


class Series(Layer):
    def set_up(self):
        self.means = []

    def factor(self, x):
        self.means.append(x.detach().mean())
        if self.calls == 3:
            self.means[0] += 1
        if self.calls == 6:
            self.means[1] = torch.ones(())
        return 1 + torch.stack(self.means).mean()


class Rotary(Layer):
    size = 8

    def set_up(self):
        self.max_seq_len_cached, self.cos_cached, self.base = 0, None, 2.0

    def build(self, length):
        self.max_seq_len_cached = length
        self.cos_cached = torch.full((length, self.size), self.base).cos()

    def factor(self, x):
        length = (2, 5, 3)[self.calls % 3]
        if length > self.max_seq_len_cached:
            self.build(length)
        return 1 + self.cos_cached[length - 1, 0]


class Unnamed(Layer):
    """Has caches that only its code identifies as such."""

    def set_up(self):
        self.built, self.table, self.mask = 0, None, None

    def factor(self, x):
        length = (2, 5, 3)[self.calls % 3]
        is_short = length > self.built
        if is_short:
            self.table, self.built = torch.ones(length, 1000), length
        if self.mask is None or self.mask.size(0) < length:
            self.mask = torch.ones(length, 1000)
        return self.table[length - 1, 0] * self.mask[length - 1, 0]


class SetUpOnce(Layer):
    def set_up(self):
        self.is_ready = self.is_hooked = self.has_table = False
        self.inner = nn.Identity()

    def prepare(self):
        if self.is_ready:
            return
        self.activation = lambda value: value + 1
        self.is_ready = True

    def factor(self, x):
        self.prepare()
        if not self.is_hooked:
            self.inner.register_forward_hook(lambda _module, _inputs, output: 2 * output)
            self.is_hooked = True
        if not self.has_table:
            self.inner.table = torch.ones(LARGE)
            self.has_table = True
        return self.inner(self.activation(self.inner.table[0]))


class Outputs(Layer):
    def factor(self, x):
        self.aux_loss = x.mean()
        self.activation = x.mean().expand(1000) * 2
        if self.calls > 1:
            self.attention = torch.ones(LARGE)
        self.finished_at, self.device = time.perf_counter(), x.device
        return 1


class Guarded(torch.optim.SGD):
    def __init__(self, params):
        super().__init__(params, 0.01)
        self.norms, self.updates, self.device = [], 0, None

    def step(self):
        weight = self.param_groups[0]["params"][0]
        self.device = weight.device
        self.updates += 1
        self.norms += [weight.grad.norm() for _ in range(30)]
        del self.norms[:-100]
        weight.grad /= self.updates + torch.stack(self.norms).mean()
        super().step()


def build(kind, optimizer=None, **attributes):
    model = make_model()
    model.append(kind(**attributes))
    return model, optimizer(model.parameters()) if optimizer else torch.optim.SGD(model.parameters(), 0.01)


def train(daemon, job, model, optimizer, stop, **options):
    """Return the auxiliary state of the last step."""
    with attach(daemon, job, model, optimizer, strict=True) as ckpt:
        for _ in range(ckpt.resume(**options), stop):
            update(model, optimizer)
            ckpt.step()
            ckpt.save(durable=False)
        return ckpt._aux_state(None)


def uninterrupted(kind, optimizer=None, stop=7):
    model, optimizer = build(kind, optimizer)
    for _ in range(stop):
        update(model, optimizer)
    return weights(model)


STATE = [Layer, Data, Tensors, Queue, Initialized, Shared, Recurrent, Series]
CACHES = [Rotary, Unnamed, SetUpOnce, Outputs]


@pytest.mark.sample(5)
@pytest.mark.parametrize(
    ("kind", "optimizer", "reshard"),
    [*((kind, None, False) for kind in STATE + CACHES), (Layer, Guarded, False), (Queue, Guarded, True)],
)
def test_resumes_are_exact(daemon, monkeypatch, caplog, kind, optimizer, reshard):
    monkeypatch.setattr(ResumeRunner, "_matches_layout", lambda *_: False)
    job = uuid4().hex
    for stop in (1, 4, 7):
        model, stepper = build(kind, optimizer)
        aux_state = train(daemon, job, model, stepper, stop, reshard=reshard)
    assert weights(model) == uninterrupted(kind, optimizer)
    assert not re.search("state_not|unsaved_state", caplog.text)
    if kind in CACHES:
        assert len(encode(aux_state["attributes"])) < 500


@pytest.mark.full
def test_dynamic_rope_remembers_the_longest_sequence(daemon):
    llama = pytest.importorskip("transformers.models.llama.modeling_llama")

    class Positions(Layer):
        def set_up(self):
            scaling = {"rope_type": "dynamic", "factor": 2.0}
            config = llama.LlamaConfig(max_position_embeddings=8, rope_scaling=scaling)
            self.rotary = llama.LlamaRotaryEmbedding(config)

        def factor(self, x):
            length = (6, 20, 12, 5, 11, 10, 9)[self.calls - 1]
            return self.rotary(x, torch.arange(length)[None])[0].mean()

    job = uuid4().hex
    for stop in (2, 4, 5, 7):
        model, optimizer = build(Positions)
        train(daemon, job, model, optimizer, stop)
    assert weights(model) == uninterrupted(Positions)


def test_edits_of_what_training_has_not_changed_apply(daemon):
    def edited(**attributes):
        model, optimizer = build(Data, **attributes)
        model.append(Rotary(base=attributes.get("base", 2.0)))
        model[0].weights = torch.full((2,), attributes.get("base", 2.0))
        return model, optimizer

    train(daemon, job := uuid4().hex, *edited(), 2)
    model, optimizer = edited(stats={"sum": 0.0, "gone": 1, "rate": 0.7}, meter=Meter(decay=0.9), base=3.0)
    model[1].p = 0.6
    with attach(daemon, job, model, optimizer) as ckpt:
        ckpt.resume()
    assert (model[1].p, model[3].stats["rate"], model[3].meter.decay, model[0].weights[0]) == (0.6, 0.7, 0.9, 3)
    assert (model[3].calls, model[4].cos_cached, model[4].max_seq_len_cached) == (2, None, 0)
    assert model[3].meter.total != 0 != model[3].stats["sum"]


def test_what_the_loop_assigns_is_saved_without_the_training_flags(daemon):
    job = uuid4().hex
    model, optimizer = build(Layer)
    with attach(daemon, job, model, optimizer) as ckpt:
        for step in range(ckpt.resume(), 20):
            update(model, optimizer)
            if step == 18:  # after the last thorough look
                model[1].p, model.tokens = 0.5, 7
            ckpt.step()
        model.eval()
        ckpt.save(durable=False)
    model, optimizer = build(Layer)
    with attach(daemon, job, torch.compile(model, backend="eager"), optimizer) as ckpt:
        ckpt.resume()
    assert (model[1].p, model.tokens, model.training) == (0.5, 7, True)


def test_an_object_whose_tensor_was_resized_stays_as_it_is(daemon, caplog):
    train(daemon, job := uuid4().hex, *build(Queue, queue=torch.zeros(20)), 2)
    model, optimizer = build(Queue, queue=torch.zeros(10))
    with attach(daemon, job, model, optimizer) as ckpt:
        assert ckpt.resume() == 2
    assert model[3].pointer == 0
    assert "the saved attributes of model.3 do not fit" in caplog.text


def test_a_checkpoint_without_attributes_loads(daemon):
    with pytest.MonkeyPatch.context() as release:
        release.setattr(CustomState, "add_attributes", lambda *_: None)
        train(daemon, job := uuid4().hex, *build(Data), 2)
    model, optimizer = build(Data)
    train(daemon, job, model, optimizer, 3)
    assert model[3].calls == 1


class Average(Layer):
    """Its code does not show whether the large tensor is state."""

    def factor(self, x):
        self.average = self.blend(torch.full((LARGE,), x.mean().item()))
        return 1

    def blend(self, values):
        return 0.5 * getattr(self, "average", 0) + values


class Declared(Average):
    baft_state = {"average": "cache"}  # noqa: RUF012


class FirstCall(Layer):
    def factor(self, x):
        if self.calls == 1:
            self.activation = lambda value: value + 1
        return self.activation(1)


@pytest.mark.parametrize(("kind", "name"), [(Average, "average"), (Declared, None), (FirstCall, "calls")])
def test_state_that_cannot_be_saved_is_reported_and_breaks_no_resume(daemon, caplog, kind, name):
    job = uuid4().hex
    model, optimizer = build(kind)
    with attach(daemon, job, model, optimizer) as ckpt:
        for _ in range(ckpt.resume(), 16):
            update(model, optimizer)
            ckpt.step()
        ckpt.save(durable=False)
    assert caplog.text.count("is not saved") == caplog.text.count(f"`{name}` of {kind.__name__}") == bool(name)
    train(daemon, job, *build(kind), 17)


class Collecting(Layer):
    def set_up(self):
        self.predictions, self.targets = [], []

    def factor(self, x):
        self.predictions.append(torch.zeros(LARGE // 3))
        self.targets.append(torch.zeros(2))
        return 1


@pytest.mark.parametrize(("stop", "length"), [(2, 2), (4, 0)])
def test_lists_that_outgrow_the_limit_are_reported_and_left_out_together(daemon, caplog, stop, length):
    train(daemon, job := uuid4().hex, *build(Collecting), stop)
    assert ("[unsaved_state]" in caplog.text) == (not length)
    model, optimizer = build(Collecting)
    train(daemon, job, model, optimizer, stop)
    assert (len(model[3].predictions), len(model[3].targets), model[3].calls) == (length, length, stop)


class LateHelper(Layer):
    meter, rate = None, 1

    def factor(self, x):
        if self.meter is None:
            self.meter = Meter()
        self.meter.total += self.rate
        return 1 + self.meter.total


def run(daemon, job, model, optimizer, stop):
    """Return the step at which the launch began."""
    with attach(daemon, job, model, optimizer) as ckpt:
        for _ in range(start := ckpt.resume(), stop):
            update(model, optimizer)
            ckpt.step()
            ckpt._session.settle(10.0)
        ckpt.save(durable=False)
    return start


def test_a_changing_object_that_training_creates_stops_a_new_job(daemon):
    job = uuid4().hex
    for _ in range(2):
        with pytest.raises(NotResumable, match=r"(?s)`meter` of LateHelper.*constructor.*unsaved_state:meter"):
            run(daemon, job, *build(LateHelper), 7)
    assert run(daemon, job, *build(LateHelper, meter=Meter()), 4) == 0
    model, optimizer = build(LateHelper, meter=Meter())
    assert run(daemon, job, model, optimizer, 7) == 4
    assert weights(model) == uninterrupted(LateHelper)
    run(daemon, uuid4().hex, *build(LateHelper, rate=0), 7)


def test_untouched_objects_are_not_looked_at(daemon, monkeypatch):
    model, optimizer = build(Rotary)
    model[0].table, model[0].options = torch.ones(3), {"sizes": [1, 2]}
    with attach(daemon, uuid4().hex, model, optimizer, strict=True) as ckpt:
        for step in range(ckpt.resume(), 8):
            if step == 4:
                monkeypatch.setattr(changed_attributes._Owner, "find_touched", lambda *_, **__: pytest.fail("scanned"))
            update(model, optimizer)
            ckpt.step()
            ckpt.save(durable=False)
        assert saved_objects(ckpt._aux_state(None)) == {"model.3": {"calls": {"set": 8}}}
        numbers = {f"{owner}.{key}": holder[key] for owner, holder, key, _ in ckpt._custom.attributes.numbers()}
        assert numbers == {"model.1.p": 0.2, "model.3.calls": 8, "model.3.base": 2.0}


CHECKED = """
import sys, torch, baft_torch
from tests.torch.state import test_changed_attributes as cases

model, optimizer = cases.build(cases.Data, cases.Guarded)
model.extend(getattr(cases, name)() for name in sys.argv[1:])
with baft_torch.attach(model, optimizer, job="checked") as ckpt:
    for _ in range(ckpt.resume(), 8):
        cases.update(model, optimizer)
        ckpt.step()
"""


@pytest.mark.full
@pytest.mark.parametrize(
    ("layers", "result"), [("Tensors Rotary Unnamed SetUpOnce Outputs Declared", "exact"), ("Average", "mismatch")]
)
def test_a_check_compares_what_is_not_saved_apart_from_caches(layers, result):
    document = run_check([sys.executable, "-c", CHECKED, *layers.split()], options=("--json", *ONE_KILL)).document
    assert document["result"] == result, document
    assert result == "exact" or "attributes.unsaved.model.4.average" in str(document["difference"])


def test_resharding_carries_the_objects_on_which_the_ranks_agree():
    def saved(rank):
        objects = {
            "model.stage0.same": {"calls": {"set": 3}, "timer": {"set": rank}},
            "model.stage0.differs": {"calls": {"set": 3}, "loss": {"set": rank / 2}},
            "model.stage0.layout": {"world_size": {"set": 2}},
        }
        return {"stages": [0], "attributes": {"version": 1, "objects": objects}}

    names = ["model.same", "model.differs", "model.layout", "model.unchanged"]
    carried, reasons = select_attributes({0: saved(0), 1: saved(1)}, names, (), lambda _, key: key == "timer")
    assert carried == {"model.same": {"calls": {"set": 3}}}
    assert list(reasons) == ["model.same.timer", "model.differs", "model.layout"]


def test_version_1_loads(daemon):
    """The file has the item "attributes" after four steps of `Data` and `Tensors` with `Guarded`."""
    saved = decode((ROOT / "tests/data/torch/attributes-v1.bin").read_bytes())
    trained, stepper = golden_objects()
    for _ in range(4):
        update(trained, stepper)
    model, optimizer = golden_objects()
    with attach(daemon, uuid4().hex, model, optimizer) as ckpt:
        ckpt.resume()
        assert ckpt._custom.attributes.load(saved_objects(saved), pytest.fail) == []
    x = torch.ones(4, 1)
    torch.testing.assert_close(model[3:](x), trained[3:](x))
    torch.testing.assert_close(optimizer.norms, stepper.norms)
    with pytest.raises(FormatError, match="expected version 1, got 2"):
        saved_objects({"attributes": {"version": 2}})


def golden_objects():
    model, optimizer = build(Data, Guarded)
    return model.append(Tensors()), optimizer
