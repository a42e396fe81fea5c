"""Warnings about a daemon that has just been started."""

from __future__ import annotations

from baftd.cli.common.render import print_stderr
from baftd.cli.doctor.durable_tier import ThrottledFinding, check_disk_loss, check_durable_tier
from baftd.cli.doctor.host import check_login
from baftd.settings import Settings
from baftd.settings.durable_tier import select_durable_tier
from baftd.wire.messages import StatusReply

__all__ = ["warn_about_new_daemon"]


def warn_about_new_daemon(settings: Settings, status: StatusReply) -> None:
    """Print a warning for each problem that does not prevent the daemon from running."""
    selected = select_durable_tier(settings)
    if _check_durable_tier(selected) and (risk := check_disk_loss(selected)) is not None:
        print_stderr(f"{selected.durable_dir} is {risk.text}. {risk.advice}")
    _warn_if_redis_unreachable(status)
    _warn_if_logout_unsafe(settings)


def _check_durable_tier(settings: Settings) -> bool:
    """Return whether the durable tier is usable. If not, warn, since the user should know before the first crash."""
    finding = check_durable_tier(settings)
    if isinstance(finding, ThrottledFinding):
        print_stderr(f"the durable tier in {settings.durable_place} is throttling requests. {finding.advice}")
    elif finding.state == "fail":
        location = settings.durable_place
        reason = finding.text.rpartition(f"{location}: ")[2].rstrip(".")
        print_stderr(
            f"the durable tier in {location} cannot be used ({reason}). Until this is fixed, checkpoints stay in "
            f"memory, and a job whose only checkpoint is in that tier cannot start. Neither can a new job. "
            f"{finding.advice}".rstrip()
        )
    return finding.state != "fail"


def _warn_if_logout_unsafe(settings: Settings) -> None:
    """Warn if the daemon's files would not survive the user's logout."""
    finding = check_login(settings.run_dir, settings.shm_dir)
    if finding is not None and finding.state != "ok":
        print_stderr(f"{finding.text}. {finding.advice}")


def _warn_if_redis_unreachable(status: StatusReply) -> None:
    """Warn if Redis is unreachable. Training continues without it, but no job can start."""
    if status.coordinator_away is not None:
        print_stderr(
            f"{status.coordinator} is unavailable ({status.coordinator_why}). Running jobs continue, but no job can "
            "start or resume until it is back. Run `baftd doctor` to diagnose it."
        )
