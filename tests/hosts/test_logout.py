"""Check the logout warning against a simulated systemd-logind file tree."""

from __future__ import annotations

from pathlib import Path

import pytest

from baftd.cli.doctor.host import LogoutPolicy, check_login

UID = 4_000_000
MAIN = "etc/systemd/logind.conf"
DROP_IN = "systemd/logind.conf.d/10-ipc.conf"


@pytest.mark.parametrize(
    ("uid", "shm_dir", "files", "state"),
    [
        (UID, "/dev/shm", {}, "warn"),
        (UID, "/dev/shm/mine", {MAIN: "#RemoveIPC=no"}, "warn"),
        (UID, "/dev/shm", {MAIN: "RemoveIPC = no"}, None),
        (UID, "/dev/shm", {MAIN: "RemoveIPC=no", f"usr/lib/{DROP_IN}": "RemoveIPC=yes"}, "warn"),
        (UID, "/dev/shm", {f"etc/{DROP_IN}": "RemoveIPC=no", f"usr/lib/{DROP_IN}": "RemoveIPC=yes"}, None),
        (UID, "/dev/shm", {f"var/lib/systemd/linger/{UID}": ""}, "ok"),
        (UID, f"/run/user/{UID}/slots", {MAIN: "RemoveIPC=no"}, "warn"),
        (UID, "/mnt/tmpfs", {}, None),
        (0, "/dev/shm", {}, None),
    ],
)
def test_slots_are_checked_wherever_run_dir_is(
    tmp_path: Path, uid: int, shm_dir: str, files: dict[str, str], state: str | None
) -> None:
    for name, line in {"run/systemd/seats/seat0": "", **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"[Login]\n{line}\n")
    finding = check_login(Path("/srv/baftd"), Path(shm_dir), LogoutPolicy(uid, tmp_path))
    assert (finding and finding.state) == state
    if finding and state == "warn":
        assert f"checkpoints in {shm_dir}" in finding.text
        assert f"enable-linger {UID}" in finding.advice


def test_no_warning_without_logind(tmp_path: Path) -> None:
    assert check_login(Path("/srv/baftd"), Path("/dev/shm"), LogoutPolicy(UID, tmp_path)) is None
