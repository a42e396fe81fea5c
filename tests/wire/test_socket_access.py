"""The check that precedes a connection to the daemon."""

import os

from baftd.wire.credentials import check_socket_access


def test_a_socket_that_is_replaced_during_the_check_is_not_reported_as_forbidden(tmp_path, monkeypatch):
    path = tmp_path / "baftd.sock"
    path.touch()

    def access_while_unlinked(*args, **kwargs):
        monkeypatch.undo()
        path.unlink()
        allowed = os.access(*args, **kwargs)
        path.touch()
        return allowed

    monkeypatch.setattr(os, "access", access_while_unlinked)
    assert check_socket_access(path)
