"""The parts of the web page's backend that need no daemon."""

from __future__ import annotations

import asyncio
import re
from importlib import resources
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from baftd.daemon.http import history, timeline
from baftd.daemon.http.history import OverheadHistory, OverheadSample
from baftd.daemon.http.page import CachedQuery
from baftd.daemon.http.redaction import Redactor, known_secrets
from baftd.daemon.http.timeline import select_timeline
from baftd.daemon.runtime.context import BackgroundTasks
from baftd.errors import Unreachable, UsageError
from baftd.scheduling.events import EventKind
from baftd.settings import load_settings
from baftd.telemetry import get_logger
from baftd.telemetry.counters import DAEMON_COUNTERS, Counters
from baftd.wire.messages import RankStep


def test_cached_query_runs_once_for_all_callers_and_survives_a_hang() -> None:
    async def main() -> None:
        now, runs, gate = [0.0], [], asyncio.Event()
        log = get_logger("test")
        context: Any = SimpleNamespace(
            clock=lambda: now[0], log=log, tasks=BackgroundTasks(Counters(DAEMON_COUNTERS), log)
        )

        async def query() -> int:
            runs.append(now[0])
            if len(runs) == 2:
                await gate.wait()
                raise Unreachable("gone")
            return len(runs)

        cached = CachedQuery(context, "test", query, max_age=5, timeout=0.05)
        assert await asyncio.gather(*(cached.get() for _ in range(20))) == [1] * 20
        now[0] = 4
        assert await cached.get() == 1
        for now[0] in (6, 60):
            assert await cached.get() == 1
        assert (runs, cached.pending_seconds) == ([0, 6], 54)
        gate.set()
        await asyncio.sleep(0.01)
        assert (await cached.get(), cached.error) == (1, "gone")
        now[0] = 70
        assert (await cached.get(), cached.error) == (3, "")

    asyncio.run(main())


def test_history_covers_a_day_in_bounded_space() -> None:
    kept = OverheadHistory()
    for number in range(60_000):
        kept.add(OverheadSample(2.0 * number, 1, number, 1, 0.01, 0.001, 0.5))
    times = [sample.at for sample in kept.samples()]
    assert len(times) == history.RECENT_SAMPLES + history.OLDER_SAMPLES
    assert times == sorted(set(times))
    assert times[-1] - times[-history.RECENT_SAMPLES] == 2.0 * (history.RECENT_SAMPLES - 1)
    assert times[-1] - times[0] >= 86400


def steps_of(rank: int, numbers: range, *, every: int = 1, nbytes: int = 32) -> list[RankStep]:
    events = bytes(nbytes)
    return [RankStep(rank=rank, step=one, begun=0, period=1, events=events, copied=one % every == 0) for one in numbers]


def shown(steps: dict[int, list[RankStep]]) -> tuple[dict[int, list[int]], int]:
    selected = select_timeline(steps, {})
    return {one.rank: [step.step for step in one.steps] for one in selected.ranks}, selected.omitted_ranks


def test_timeline_ends_with_the_newest_snapshot_that_all_ranks_reported() -> None:
    assert shown({}) == ({}, 0)
    assert shown({0: steps_of(0, range(1, 21)), 1: steps_of(1, range(18, 20))}) == ({0: [18, 19], 1: [18, 19]}, 0)
    assert shown({0: steps_of(0, range(1, 28), every=10)}) == ({0: [17, 18, 19, 20]}, 0)
    assert shown({0: steps_of(0, range(1, 200), every=100)}) == ({0: [196, 197, 198, 199]}, 0)
    assert shown({0: steps_of(0, range(1, 2)), 1: steps_of(1, range(500, 502))}) == ({0: [1]}, 1)


def test_timeline_ends_with_a_snapshot_whose_windows_all_ranks_have_timed():
    sampled = steps_of(1, range(1, 9)) + steps_of(1, range(9, 14), nbytes=0)
    assert shown({0: steps_of(0, range(1, 14)), 1: sampled}) == ({0: [5, 6, 7, 8], 1: [5, 6, 7, 8]}, 0)


def test_timeline_drops_steps_and_then_ranks_to_stay_small() -> None:
    def with_size(nbytes: int) -> dict[int, list[RankStep]]:
        return {rank: steps_of(rank, range(1, 9), nbytes=nbytes) for rank in range(2)}

    assert shown(with_size(timeline.MAX_EVENT_BYTES // 4)) == ({0: [7, 8], 1: [7, 8]}, 0)
    assert shown(with_size(timeline.MAX_EVENT_BYTES)) == ({0: [8]}, 1)
    assert shown(with_size(timeline.MAX_EVENT_BYTES + 32)) == ({}, 2)
    assert shown({rank: steps_of(rank, range(1, 3)) for rank in range(100)})[1] == 100 - timeline.MAX_RANKS


def test_script_knows_the_event_kinds() -> None:
    script = (resources.files("baftd.daemon.http") / "static" / "events.js").read_text()
    drawn = {EventKind(int(number)) for number in re.findall(r"^  (\d+): \{", script, re.MULTILINE)}
    assert set(EventKind) - drawn == {EventKind.TAIL, EventKind.SCHEDULE, EventKind.WINDOW}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("wrong password p@ss-in-url or p%40ss-in-url", "wrong password [redacted] or [redacted]"),
        ("AUTH from-the-file failed", "AUTH [redacted] failed"),
        ("key from-the-environment in us-east-1", "key [redacted] in us-east-1"),
        ("rediss://user:other@host:6379 is down", "rediss://[redacted]@host:6379 is down"),
        ("GET https://host/a?sig=other&se=1 failed", "GET https://host/a?[redacted] failed"),
        (
            "unknown command, with args beginning with: 'from-th",
            "unknown command, with args beginning with: [redacted]",
        ),
        ("s3://bucket/prefix is full. Is it? me@example.com", "s3://bucket/prefix is full. Is it? me@example.com"),
    ],
)
def test_secrets_are_redacted(text: str, expected: str, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("from-the-file\n")
    environ = {
        "BAFTD_REDIS": "redis://:p%40ss-in-url@127.0.0.1:6379",
        "BAFTD_REDIS_PASSWORD_FILE": str(tmp_path / "password"),
        "AWS_SECRET_ACCESS_KEY": "from-the-environment",
        "AWS_REGION": "us-east-1",
    }
    assert Redactor(known_secrets(load_settings(environ=environ, files=()), environ))(text) == expected


def test_variables_that_only_mention_a_credential_are_no_secrets() -> None:
    ordinary = {
        "TOKENIZERS_PARALLELISM": "false",
        "TOKENIZER": "bert-base",
        "MAX_TOKENS": "4096",
        "HF_HUB_DISABLE_IMPLICIT_TOKEN": "True",
        "AWS_WEB_IDENTITY_TOKEN_FILE": "/run/identity",
    }
    secret = {"HF_TOKEN": "hf_abcd", "API_TOKENS": "abc,def", "PGPASSWORD": "2468", "AUTHTOKEN": "1234567890123456"}
    assert set(known_secrets(load_settings(environ={}, files=()), ordinary | secret)) - {""} == set(secret.values())


def test_secrets_are_found_in_a_sentinel_url_with_ipv6_addresses() -> None:
    url = "redis+sentinel://user:p%40ss@127.0.0.1,[::1]:26379/baftd?ssl_password=for-the-key"
    settings = load_settings(environ={"BAFTD_REDIS": url}, files=())
    assert set(known_secrets(settings, {})) == {"p%40ss", "p@ss", "for-the-key"}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("LISTEN", "7413"),
        ("LISTEN", "http://localhost:7413"),
        ("ALLOWED_HOSTS", "a.example:80"),
        ("ALLOWED_HOSTS", "*"),
    ],
)
def test_invalid_setting_shows_an_example(name: str, value: str) -> None:
    with pytest.raises(UsageError, match="expected"):
        load_settings(environ={f"BAFTD_HTTP_{name}": value}, files=())
