"""Check the manual's links, paths and reference tables against the repository."""

import re

import pytest

from baftd.cli.commands.config import markdown
from baftd.cli.main import VERBS
from scripts.harness.daemon import ROOT

DOCS = ROOT / "docs"
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(DOCS.rglob("*.md"))]
PAGES += [ROOT / "tests/README.md", ROOT / "scripts/bench/README.md"]


def prose(page):
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


def links(page):
    """Return the file and the anchor of each relative link."""
    found = re.findall(r"\]\(([^)#:]*)(?:#([^)]+))?\)", prose(page))
    return [((page.parent / path).resolve() if path else page, anchor) for path, anchor in found]


def anchors(page):
    headings = re.findall(r"^#+ (.+)", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_and_paths_exist(page):
    for target, anchor in links(page):
        assert target.exists()
        assert not anchor or anchor in anchors(target), target
    for path in re.findall(r"(?<![\w/])(?:scripts|tests|docs)/[\w./-]+\w", page.read_text()):
        assert (ROOT / path).exists()


def test_every_page_is_in_a_table_of_contents():
    indexes = (ROOT / "README.md", DOCS / "README.md")
    listed = {target for page in indexes for target, _ in links(page)}
    assert set(DOCS.rglob("*.md")) <= listed


def test_the_settings_table_matches_the_code():
    text = (DOCS / "settings.md").read_text()
    found = re.search(r"<!-- begin settings: [^\n]*-->\n(.*?)\n<!-- end settings -->", text, re.DOTALL)
    assert found is not None
    assert found[1] == markdown(), "run `baftd config show --markdown` and paste it"


def test_every_subcommand_is_documented():
    text = (DOCS / "cli.md").read_text()
    assert [name for name in VERBS if f"`baftd {name}" not in text] == []


def test_install_commands_use_the_checkout():
    """The name `baftd` on PyPI is not this project."""
    sources = [path for folder in ("baftd", "clients", "adapters", "scripts") for path in (ROOT / folder).rglob("*.py")]
    by_name = re.compile(r"pip install ['\"]?baftd(?!\S* @ )")
    assert [path for path in (*PAGES, *sources) if by_name.search(path.read_text())] == []
