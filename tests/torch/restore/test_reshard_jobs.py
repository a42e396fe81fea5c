"""Resume jobs in a different layout, with real processes and a real daemon.

Each run also saves its final state with torch.distributed.checkpoint, and the next run loads that into a twin. Every
parameter and moment must equal what baftd restored, bit for bit, and the following losses must match. Each rank of
`tests.support.programs.torch_layout_job` does this comparison.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from tests.support.rank_launch import Ended, Launcher
from tests.support.torch_versions import IS_TORCH_2_6, needs_fsdp2_on_cpu, needs_pipelining_on_gloo

pytestmark = pytest.mark.slow


class Chain:
    """One job, started in one layout after another; two steps each time."""

    def __init__(self, torch_launcher: Launcher, daemon: Daemon, out: Path) -> None:
        self.torch_launcher, self.daemon, self.out = torch_launcher, daemon, out
        self.steps = 0
        self.starts = 0

    def go(self, kind: str, world: int, **more: str) -> Ended:
        """Start in a layout; all ranks must go on where the last start ended, as DCP says."""
        first, self.steps = self.steps, self.steps + 2
        ended = self.launch(kind, world, **more).check()
        assert ended.first_steps == [first] * world, ended.outputs
        if first:
            assert all(re.search(r"compared \d\d+ tensors", text) for text in ended.outputs), ended.outputs
        assert all(" torn 0 sealed 2" in text for text in ended.outputs), ended.outputs
        return ended

    def launch(self, kind: str, world: int, **more: str) -> Ended:
        """Start, whatever becomes of it."""
        self.starts += 1
        return self.torch_launcher.run(
            kind,
            world,
            self.steps,
            self.out,
            env=self.daemon.environ(),
            start=str(self.starts),
            program="torch_layout_job",
            **more,
        )


def not_carried(ended: Ended) -> set[str]:
    """What every rank said."""
    found = set()
    for text in ended.outputs:
        match = re.search(r"not carried: (.*)", text)
        assert match is not None, text
        found.add(match[1])
    assert len(found) == 1, found
    return set(found.pop().split(",")) - {""}


@pytest.mark.timeout(120)
@needs_fsdp2_on_cpu
def test_fsdp2_on_four_ranks_goes_on_with_two_one_and_two_again(
    torch_launcher: Launcher, daemon: Daemon, tmp_path: Path
) -> None:
    chain = Chain(torch_launcher, daemon, tmp_path)
    assert not_carried(chain.go("fsdp2", 4, tied="")) == set()
    assert not_carried(chain.go("fsdp2", 2, tied="")) == {"extra.rank", "rng.torch"}
    assert not_carried(chain.go("fsdp2", 1, tied="", durable="")) == {"extra.rank", "rng.torch"}
    assert not_carried(chain.go("fsdp2", 2, tied="")) == set()  # one rank agrees with itself
    assert not_carried(chain.go("fsdp2", 2, tied="")) == set()  # the same layout: the plain way


@pytest.mark.timeout(120)
@needs_fsdp2_on_cpu
@pytest.mark.full
def test_ddp_goes_on_as_fsdp2_and_as_ddp_again(torch_launcher: Launcher, daemon: Daemon, tmp_path: Path) -> None:
    chain = Chain(torch_launcher, daemon, tmp_path)
    chain.go("ddp", 2, loader="")
    assert not_carried(chain.go("fsdp2", 2, loader="")) == {"extra.rank", "rng.torch"}
    assert not_carried(chain.go("ddp", 2, loader="")) == {"extra.rank", "rng.torch"}
    assert not_carried(chain.go("plain", 1, loader="")) == {"dataloader", "extra.rank", "rng.torch"}


@pytest.mark.full
@pytest.mark.timeout(120)
@pytest.mark.skipif(IS_TORCH_2_6, reason="DCP, the reference, cannot load this optimizer state in torch 2.6")
def test_ddp_of_which_each_byte_was_saved_once_goes_on_as_it_is_and_alone(
    torch_launcher: Launcher, run_dirs: RunDirs, tmp_path: Path
) -> None:
    with Daemon(run_dirs, redundancy="none") as daemon:
        chain = Chain(torch_launcher, daemon, tmp_path)
        chain.go("ddp", 2, tied="")
        chain.go("ddp", 2, tied="", no_reshard="")
        assert not_carried(chain.go("plain", 1, tied="")) == {"extra.rank", "rng.torch"}
        assert len(re.findall("event=divided ", daemon.log)) == 2


@pytest.mark.full
@pytest.mark.timeout(120)
@needs_pipelining_on_gloo
def test_a_pipeline_of_four_stages_goes_on_with_two(torch_launcher: Launcher, daemon: Daemon, tmp_path: Path) -> None:
    chain = Chain(torch_launcher, daemon, tmp_path)
    chain.go("pipeline", 4, loader="")
    assert not_carried(chain.go("interleaved", 2, loader="")) == {"extra.rank", "rng.torch"}
    assert not_carried(chain.go("pipeline", 2, loader="")) == {"extra.rank", "rng.torch"}
    assert not_carried(chain.go("plain", 1, loader="")) == {"extra.rank", "rng.torch"}


@pytest.mark.full
@pytest.mark.timeout(120)
@needs_fsdp2_on_cpu
def test_what_does_not_fit_is_named_by_every_rank_and_nothing_is_lost(
    torch_launcher: Launcher, daemon: Daemon, tmp_path: Path
) -> None:
    chain = Chain(torch_launcher, daemon, tmp_path)
    chain.go("fsdp2", 2)
    chain.steps = 4
    ended = chain.launch("fsdp2", 2, extra_layer="")
    assert all(ended.codes), ended.outputs
    for rank, text in enumerate(ended.outputs):
        summary = "ModelMismatch: cannot reshard step 2, saved by 2 ranks, "
        assert re.search(rf"{summary}.*layers\.more\.up\.weight' .* rank {rank}", text)
    ended = chain.launch("plain", 1, no_reshard="")
    assert "resume(reshard=True)" in ended.outputs[0], ended.outputs
    assert re.search(r"saved by 2 ranks", ended.outputs[0]), ended.outputs
    ended = chain.launch("ddp", 2, vanish="1")
    assert ended.codes == [1, 3], ended.outputs
    assert "TryAgain: the layout check with the other ranks did not complete" in ended.outputs[0], ended.outputs
    chain.steps = 2
    chain.go("plain", 1)
