"""Train on local files through mosaicml-streaming, litdata or webdataset, and report every batch."""

# ruff: noqa: E402
from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import random
import sys
import tempfile
import warnings
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

os.environ.update(
    LITDATA_DISABLE_VERSION_CHECK="1",
    HF_HUB_OFFLINE="1",
    AWS_ENDPOINT_URL="http://127.0.0.1:9",
    AWS_ACCESS_KEY_ID="unused",
    AWS_SECRET_ACCESS_KEY="unused",
    AWS_EC2_METADATA_DISABLED="true",
)
# Its example datasets need torchvision, whose wheel does not work with every build of PyTorch.
sys.modules["streaming.vision"] = SimpleNamespace()

from typing import ClassVar

import lightning
import litdata
import streaming
import torch
import webdataset
from litdata.streaming import Cache
from torch.utils.data import DataLoader

import baft_torch
from baft_torch.integrations.lightning import BaftCallback
from tests.support.framework_jobs import options, report

SAMPLES, SHARDS, EPOCHS = 240, 6, 3
SHARD_SIZE = SAMPLES // SHARDS
URLS = [f"shard-{shard}.tar" for shard in range(SHARDS)]


def write_files():
    with streaming.MDSWriter(out="mds", columns={"x": "int"}, size_limit=1024) as writer:
        for sample in range(SAMPLES):
            writer.write({"x": sample})
    for name, samples in {"lit": range(SAMPLES), "lit-a": range(96), "lit-b": range(96, SAMPLES)}.items():
        Path(name).mkdir()
        cache = Cache(name, chunk_size=24)
        for index, sample in enumerate(samples):
            cache[index] = {"x": sample}
        cache.done()
        cache.merge()
    for shard, url in enumerate(URLS):
        with webdataset.TarWriter(url) as writer:
            for sample in range(shard * SHARD_SIZE, (shard + 1) * SHARD_SIZE):
                writer.write({"__key__": str(sample), "x": str(sample).encode()})


class Collator:
    """Counts the batches of all workers, and adds a random fraction to each sample's number."""

    def __init__(self, is_random):
        self.baft_state = {"reads": "cache"}
        self.is_random = is_random
        self.reads = multiprocessing.RawValue("i", 0)

    def __call__(self, rows):
        self.reads.value += 1
        batch = torch.tensor([float(row["x"]) for row in rows])
        return batch + torch.rand(len(rows)) / 2 if self.is_random else batch


class Decoding:
    """Scripts usually subclass a library's dataset in this way."""

    def __getitem__(self, index):
        return {"x": float(super().__getitem__(index)["x"])}


class MosaicRows(Decoding, streaming.StreamingDataset):
    pass


class LitdataRows(Decoding, litdata.StreamingDataset):
    pass


def make_loader(name, **arguments):
    if name.startswith("mosaic"):
        dataset = MosaicRows(local="mds", shuffle=True, batch_size=arguments["batch_size"])
        return (streaming.StreamingDataLoader if name == "mosaic" else DataLoader)(dataset, **arguments)
    if name == "litdata":
        return litdata.StreamingDataLoader(LitdataRows("lit", shuffle=True), **arguments)
    if name.startswith("litdata"):
        parts = [litdata.StreamingDataset(part, shuffle=True) for part in ("lit-a", "lit-b")]
        mixing = {"weights": (0.4, 0.6), "iterate_over_all": False} if name == "litdata_weighted" else {}
        return litdata.StreamingDataLoader(litdata.CombinedStreamingDataset(parts, **mixing), **arguments)
    if name == "webdataset_resampled":
        shards = webdataset.ResampledShards(URLS, deterministic=True)
        dataset = webdataset.DataPipeline(shards, webdataset.tarfile_to_samples())
        return DataLoader(dataset.with_epoch(SAMPLES // (arguments["num_workers"] or 1)), **arguments)
    dataset = webdataset.WebDataset(URLS, shardshuffle=SHARDS, detshuffle=True, seed=1)
    shuffle = webdataset.shuffle if name == "webdataset_unseeded" else webdataset.detshuffle
    return webdataset.WebLoader(dataset.compose(shuffle(20)), **arguments)


class Stopped(BaseException):
    pass


class Model(lightning.LightningModule):
    baft_state: ClassVar = dict.fromkeys(["seen", "reads"], "cache")  # each launch reports its own

    def __init__(self, collator):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.collator = collator
        self.seen, self.reads = [], []

    def training_step(self, batch, index=None):
        return self.loss(batch, self.current_epoch)

    def loss(self, batch, epoch):
        self.reads.append(self.collator.reads.value)
        self.seen.append({"epoch": epoch, "batch": batch.tolist(), "draw": torch.rand(()).item()})
        return self.layer(torch.ones(1)).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.001)


def own_loop(model, loader, front_end, job=None, stop=None, between_epochs=False, own_state=None, **_):
    optimizer, is_attached = model.configure_optimizers(), front_end == "attached"
    if front_end == "fabric":
        loader = lightning.Fabric(accelerator="cpu").setup_dataloaders(loader)

    def train(batch, epoch):
        model.loss(batch, None if is_attached else epoch).backward()
        optimizer.step()
        optimizer.zero_grad()

    passes = ((batch, epoch) for epoch in range(EPOCHS) for batch in loader)
    if not job:
        if own_state and stop is None:
            _, state = torch.load(own_state)
            if "drop_last" in state.get("dataset", ()):  # litdata's default depends on the world size
                state["dataset"]["drop_last"] = loader.dataset.drop_last
            loader.load_state_dict(state)
        for batch, epoch in islice(passes, stop):
            train(batch, epoch)
            if own_state and len(model.seen) == stop:
                torch.save((stop, loader.state_dict()), own_state)
        return
    parallel = f"dp={os.environ.get('WORLD_SIZE', 1)}"
    attached = loader if is_attached else None
    with closing(baft_torch.attach(model, optimizer, job=job, parallel=parallel, dataloader=attached)) as ckpt:
        if own_state:
            step, state = torch.load(own_state)
            loader.load_state_dict(state)
            ckpt.resume(initial_step=step, initial_position=divmod(step, len(loader)))
        else:
            ckpt.resume(reshard=True)
        is_last = False
        for epoch in range(ckpt.epoch, EPOCHS):
            for batch in loader if is_attached else ckpt.batches(loader, epoch + 1):
                train(batch, epoch)
                is_last = ckpt.steps + 1 == stop
                if not is_last:
                    ckpt.step()
                elif not between_epochs:
                    ckpt.step()
                    ckpt.save(durable=False)
                    return
            if is_last:
                ckpt.step()
                ckpt.save(durable=False)
                return


def lightning_loop(model, loader, job=None, stop=None, **_):
    callback = BaftCallback(job=job or "unused", reshard=True)

    class Stop(lightning.Callback):
        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step == stop:
                raise Stopped
            if trainer.global_step + 1 == stop:
                callback.request_save(durable=False)

    quiet = {"enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    callbacks = [callback, Stop()] if job else []
    devices = int(os.environ.get("WORLD_SIZE", 1))
    trainer = lightning.Trainer(
        accelerator="cpu", devices=devices, max_epochs=EPOCHS, logger=False, callbacks=callbacks, **quiet
    )
    with suppress(Stopped):
        trainer.fit(model, loader)


def main():
    config = options()
    gc.freeze()  # Lightning collects garbage, which would visit every imported module
    warnings.simplefilter("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)
    tempfile.tempdir = os.getcwd()  # the libraries leave lock files there
    if not config:
        write_files()
        return
    if "WORLD_SIZE" in os.environ:
        torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    random.seed(0)
    model = Model(Collator(config.get("is_random", False)))
    loader = make_loader(
        config["library"],
        batch_size=config.get("batch_size", 2),
        num_workers=config.get("workers", 0),
        persistent_workers=config.get("persistent", False),
        collate_fn=model.collator,
    )
    (lightning_loop if config["front_end"] == "lightning" else own_loop)(model, loader, **config)
    report(seen=model.seen, reads=model.reads[0])
    if torch.distributed.is_initialized():
        torch.distributed.barrier()  # the first rank's exit removes mosaicml-streaming's shared memory
    for worker in multiprocessing.active_children():
        worker.terminate()
    for weights in Path("/dev/shm").glob(f"ldw_{os.getpid():x}_*"):  # litdata removes these only at a normal exit
        weights.unlink()
