"""Find the directories that systemd-logind clears when a user's last session ends."""

from __future__ import annotations

import pwd
import re
from dataclasses import dataclass
from pathlib import Path

from baftd.text.parsing import decode_lossy

__all__ = ["LogoutPolicy"]

_CONFIG_DIRS = ("usr/lib/systemd", "usr/local/lib/systemd", "run/systemd", "etc/systemd")
"""Lowest precedence first."""
_MAX_SYSTEM_UID = 999
"""RemoveIPC does not apply to root and other system users."""


@dataclass(frozen=True)
class LogoutPolicy:
    """Describe what logind does when user `uid` logs out. `root` is the file system root to read its state from."""

    uid: int
    root: Path = Path("/")

    @property
    def user(self) -> str:
        """Return the login name, or the uid if it has none."""
        try:
            return pwd.getpwuid(self.uid).pw_name
        except KeyError:
            return str(self.uid)

    @property
    def lingers(self) -> bool:
        """Return whether lingering is enabled, which turns off both kinds of cleanup."""
        return (self.root / "var/lib/systemd/linger" / self.user).exists()

    def removes_runtime_dir(self, path: Path) -> bool:
        """Return whether `path` is in the user's runtime directory."""
        return path.resolve().is_relative_to(f"/run/user/{self.uid}")

    def removes_ipc(self, path: Path) -> bool:
        """Return whether RemoveIPC applies to the user's files in `path`."""
        return (
            self.uid > _MAX_SYSTEM_UID
            and path.resolve().is_relative_to(Path("/dev/shm").resolve())
            and (self.root / "run/systemd/seats").is_dir()  # created by logind
            and self._remove_ipc_enabled()
        )

    def _remove_ipc_enabled(self) -> bool:
        directories = [self.root / name for name in _CONFIG_DIRS]
        try:
            main = [path for directory in directories for path in directory.glob("logind.conf")][-1:]
            drop_ins = {path.name: path for directory in directories for path in directory.glob("logind.conf.d/*.conf")}
            files = [*main, *(drop_ins[name] for name in sorted(drop_ins))]
            text = "\n".join(decode_lossy(path.read_bytes()) for path in files)
        except OSError:
            return True  # unknown, so assume systemd's default and warn
        values = re.findall(r"^[ \t]*RemoveIPC[ \t]*=[ \t]*(\w+)", text, re.MULTILINE)
        return not values or values[-1].lower() not in ("no", "n", "false", "f", "off", "0")
