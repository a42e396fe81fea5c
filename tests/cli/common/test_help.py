"""Test that `--help` is short and that `--help-all` is complete."""

from __future__ import annotations

import re

import pytest

from baftd.cli.common.setting_groups import EVERYDAY, group_settings
from baftd.cli.main import VERBS, build_parser
from baftd.settings import SETTINGS
from tests.support.cli import Cli

MAX_LINES = 48


@pytest.fixture(autouse=True)
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "100")


def listed(text: str) -> set[str]:
    return set(re.findall(r"^  (?:-\w(?: \w+)?, )?(--[\w-]+)", text, re.MULTILINE))


@pytest.mark.parametrize("verb", VERBS)
def test_help_fits_a_screen_and_help_all_has_every_option(cli: Cli, verb: str) -> None:
    words = [verb, "show"] if verb == "config" else [verb]
    parser = build_parser(verb)
    for word in words:
        parser = next(action for action in parser._actions if isinstance(action.choices, dict)).choices[word]
    flags = {
        next(flag for flag in each.option_strings if flag[1] == "-") for each in parser._actions if each.option_strings
    }
    (code, brief, _), (full_code, full, _) = cli(*words, "--help"), cli(*words, "--help-all")
    assert (code, full_code) == (0, 0)
    assert len(brief.splitlines()) <= MAX_LINES
    assert listed(full) == flags - {"--detached"}
    hidden = listed(full) - listed(brief) - {"--help", "--help-all"}
    assert re.findall(r"--help-all` shows (\d+) more", brief) == ([str(len(hidden))] if hidden else [])


def test_the_top_level_names_every_subcommand_and_describes_the_advanced_ones_on_request(cli: Cli) -> None:
    brief, full = cli("--help")[1], cli("--help-all")[1]
    assert len(brief.splitlines()) <= MAX_LINES
    assert re.findall(r"^  (\w+)  ", brief, re.MULTILINE)[:2] == ["start", "restore"]
    assert set(VERBS) <= set(re.findall(r"\w+", brief))
    assert (VERBS["export"] in brief, VERBS["keygen"] in brief) == (True, False)
    assert [name for name, summary in VERBS.items() if summary not in full] == []


def test_run_shows_only_the_everyday_settings(cli: Cli) -> None:
    shown = listed(cli("run", "--help")[1])
    assert {name for name, setting in SETTINGS.items() if setting.flag in shown} == EVERYDAY.keys()


def test_help_flags_after_the_separator_belong_to_the_command() -> None:
    assert build_parser("run").parse_args(["run", "--", "train", "--help-all"]).command[-2:] == ["train", "--help-all"]


def test_a_setting_without_a_topic_is_still_listed() -> None:
    assert group_settings(["new", "durable_dir"]) == {"durable checkpoints": ["durable_dir"], "other": ["new"]}
