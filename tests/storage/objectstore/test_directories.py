"""Some stores have real directories, which stay listed after their last object is deleted."""

from __future__ import annotations

import time
from pathlib import Path

import obstore
import pytest

from baftd.storage.objectstore.client import ObjectStoreClient
from baftd.storage.objectstore.tier import ObjectTier
from tests.support.images import make_slot, save, token

pytestmark = pytest.mark.leaks("obstore keeps its runtime")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "objects"


@pytest.fixture
def tier(root: Path) -> ObjectTier:
    return ObjectTier(f"file://{root}", node="n0")


def test_a_deleted_checkpoint_is_no_longer_listed(tier, root, shm):
    saved = save(tier, [make_slot(shm)])
    tier.delete("gpt", saved.checkpoint)
    assert tier.checkpoint_ids("gpt") == []


def test_a_deleted_job_leaves_nothing(tier, root, shm):
    save(tier, [make_slot(shm)])
    (root / "gpt/step-1.e1").mkdir()
    tier.delete_job("gpt")
    assert (tier.jobs(), list(root.iterdir())) == ([], [])


def test_a_deleted_job_keeps_the_users_files(tier, root, shm):
    save(tier, [make_slot(shm)])
    (root / "gpt/notes").mkdir()
    tier.delete_job("gpt")
    assert list(root.rglob("*")) == [root / "gpt", root / "gpt/notes"]


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_sweep_removes_the_empty_directories_of_earlier_epochs(tier, root, shm, dry_run):
    save(tier, [make_slot(shm)])
    old, current = root / "gpt/step-1.e1", root / "gpt/step-99.e2"
    old.mkdir()
    current.mkdir()
    tier.open_epoch("gpt", token(2))
    tier.sweep("gpt", dry_run=dry_run)
    assert (old.exists(), current.exists(), len(tier.list("gpt"))) == (dry_run, True, 1)


@pytest.mark.parametrize(("scheme", "expected"), [("az", ["gpt/step-1.e1"]), ("s3", [])])
def test_only_a_store_that_may_have_directories_gets_a_request(root, monkeypatch, scheme, expected):
    deleted = []

    async def refuse(store, names):
        deleted.extend(names)
        raise obstore.exceptions.GenericError("status code: 409 Conflict: <Code>DirectoryIsNotEmpty</Code>")

    client = ObjectStoreClient(f"file://{root}", clock=time.monotonic)
    client.url = f"{scheme}://bucket"
    monkeypatch.setattr(obstore, "delete_async", refuse)
    client.remove_directory("gpt/step-1.e1")
    assert deleted == expected
