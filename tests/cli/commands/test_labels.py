"""`--label` selects a pinned checkpoint for `restore`, `restore --to` and `fork`."""

import pytest
from safetensors.numpy import load_file

from tests.support.deployment import deploy


@pytest.fixture
def site(node_zygote):
    """Two branches that both have step 2. The label is on the abandoned one."""
    with deploy("single", node_zygote) as site:
        site.train(until=3, save=[2])
        site.cli("pin", 2, "--label", "best")
        site.train(until=2, seed=100, fresh=True, end="finish")
        yield site


def test_restore_and_fork(site):
    site.cli("fork", "--label", "best", "--as", "copy")
    assert site.train(job="copy").value == 2
    site.cli("restore", "--label", "best")
    assert site.train().value == 2


@pytest.mark.full
def test_export_with_and_without_a_daemon(site, tmp_path):
    site.cli("restore", "--label", "best", "--to", tmp_path / "online")
    site.nodes[0].daemon.terminate()
    site.cli("restore", "--label", "best", "--to", tmp_path / "offline")
    for name in ("online", "offline"):
        assert load_file(next((tmp_path / name).glob("*.safetensors")))["weight"][0] == 2


@pytest.mark.full
def test_invalid_selections(site):
    assert "no pin labeled 'last'. Its pins: best." in site.cli("restore", "--label", "last", code=2)
    assert "--epoch cannot be used" in site.cli("restore", "--label", "best", "--epoch", 1, code=2)
    assert "not allowed with" in site.cli("fork", "--label", "best", "--step", 2, "--as", "copy", code=2)
    (site.nodes[0].dirs.durable / "job" / "TAG-pin-best").write_text("damaged")
    assert "is unreadable" in site.cli("restore", "--label", "best", code=5)
