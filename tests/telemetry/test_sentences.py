"""Test the sentences of log events, and that every warning of a trainer is documented."""

import ast
import functools
import logging
import re
import sys

import pytest

from baftd.telemetry import get_logger
from baftd.telemetry.daemon_events import LEADS
from baftd.telemetry.sentences import describe
from baftd.telemetry.trainer_events import SECTIONS, WARNINGS
from scripts import warnings_page
from scripts.harness.daemon import ROOT
from tests.support import terminal

NAME = re.compile(r"[a-z]+(_[a-z]+)*")
WARNS = re.compile(r"(?<![a-z])warn(?!ings)|log\.(error|exception|event)$|^emit$|^Candidate$|_record_baseline$")
NOT_EVENTS = ("deepspeed/_engine.py",)
"""Files whose `yield name, text` is not a warning."""


@functools.cache
def sources(*folders):
    return {path: path.read_text() for folder in folders for path in (ROOT / folder).rglob("*.py")}


def warning_names(source):
    """Yield the literal names that are passed to a function that warns, or yielded together with a message."""
    for node in ast.walk(ast.parse(source)):
        found = []
        if isinstance(node, ast.Call):
            found = [each.value for each in node.keywords if each.arg == "event"]
            if any(isinstance(each, ast.Constant) for each in node.args) and WARNS.search(ast.unparse(node.func)):
                found += node.args
        elif isinstance(node, ast.Yield) and isinstance(node.value, ast.Tuple) and len(node.value.elts) == 2:
            name, message = node.value.elts
            found = [name] if isinstance(message, ast.Constant | ast.JoinedStr) else []
        yield from (each.value for each in found if isinstance(each, ast.Constant) and NAME.fullmatch(str(each.value)))


def test_the_search_finds_each_way_to_warn():
    source = 'log.warning("a"); self._warn_once("b", text); yield "c", f"{x} y"; F(event="d"); log.info("e")'
    assert set(warning_names(source)) == set("abcd")


def test_every_warning_of_a_trainer_has_an_entry():
    missing = {
        name: path.name
        for path, text in sources("adapters", "clients").items()
        if not str(path).endswith(NOT_EVENTS)
        for name in warning_names(text)
        if name not in WARNINGS
    }
    assert missing == {}, "add them to baftd/telemetry/trainer_events.py"


def test_no_entry_is_unused_or_repeated():
    text = "".join(sources("adapters", "clients").values()) + (ROOT / "baftd/errors.py").read_text()
    assert [name for name in WARNINGS if f'"{name}"' not in text] == []
    assert sum(map(len, SECTIONS.values())) == len(WARNINGS)


def test_the_page_is_current():
    assert warnings_page.PAGE.read_text() == warnings_page.render(), "run `python -m scripts.warnings_page`"


@pytest.mark.parametrize(
    ("name", "fields", "expected"),
    [
        ("skipped", {"kind": "torn", "why": "a.", "note": "b"}, "this step has no snapshot (torn): a. B."),
        ("device_stuck", {"why": "a", "note": "b"}, "a; b."),
        ("skipped", {"reason": "a", "hint": "Do b."}, "this step has no snapshot: a. Do b."),
        ("large_buffer", {"name": "<{w}>", "bytes": 3 << 29}, "<{w}> takes 1.50 GiB."),
        ("large_buffer", {"name": "w", "note": "a"}, "a (name: w)."),
        ("unsaved_state", {"type": "EMA", "name": "ema", "note": "EMA `ema` changes"}, "EMA `ema` changes."),
        ("no_gate", {"why": "a"}, f"a. {WARNINGS['no_gate'].remedy}"),
        ("not_listed", {"epoch": 2, "dry_run": True}, "not listed (fencing epoch: 2, dry run: yes)."),
    ],
)
def test_sentences(name, fields, expected):
    assert describe(name, fields) == expected


def test_a_record_is_one_line_and_keeps_its_fields(caplog):
    get_logger("torch").bind(rank=0, job="j").warning("no_hook", step=3, reason="100%\n\x1b[2J")
    (record,) = caplog.records
    assert record.getMessage() == r"baftd: warning [no_hook] job j, rank 0, step 3: 100%\n\x1b[2J."
    assert (record.name, record.levelno) == ("baftd.torch", logging.WARNING)
    assert (record.msg.room, record.msg.name) == ("torch", "no_hook")
    assert record.msg.fields == {"job": "j", "rank": 0, "step": 3, "reason": "100%\n\x1b[2J"}


@pytest.mark.parametrize("chosen", ["logfmt", "json"])
def test_a_trainer_with_a_chosen_format_keeps_structured_messages(chosen, caplog, monkeypatch):
    monkeypatch.setenv("BAFTD_LOG_FORMAT", chosen)
    get_logger("client").warning("no_gate", job="j", why="a b")
    assert caplog.messages == ['room=client event=no_gate job=j why="a b"']


def test_every_event_of_the_daemon_has_a_sentence():
    text = "".join(text for path, text in sources("baftd").items() if path.name != "log.py")
    names = set(re.findall(r'\.(?:info|warning|error|exception)\(\s*"(\w+)"', text))
    assert "rank_died" in names
    assert names - LEADS.keys() == set(), "add them to baftd/telemetry/daemon_events.py"


def test_no_message_calls_a_fencing_epoch_an_epoch():
    bare = re.compile(r"(?<!fencing )(?<!-)\bepoch \{[\w.]*epoch\}")
    texts = {
        path: text
        for path, text in sources("baftd").items()
        if not {"check", "convert"} & set(path.relative_to(ROOT).parts)
    }
    assert [path for path, text in texts.items() if bare.search(text)] == []


@pytest.mark.parametrize(
    ("flags", "expected"),
    [([], "baftd: info [started] the daemon of node"), (["--log-format", "logfmt"], "room=daemon event=started")],
)
def test_a_daemon_in_a_terminal_logs_sentences_unless_a_format_is_chosen(run_dirs, flags, expected):
    command = [sys.executable, "-m", "baftd.cli.main", "start", "--foreground", *flags]
    with terminal.on_terminal(command, run_dirs.environ(), run_dirs.base) as screen:
        screen.read_until("started")
        screen.process.terminate()
        screen.read_until()
    assert expected in screen.output
