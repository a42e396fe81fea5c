"""MkDocs hooks that make a site of pages that are written to be read in the repository.

The navigation follows docs/README.md. Each module that docs/api.md lists gets a reference page. Any other file outside
docs/ that a page links to gets a page too, so that the site does not depend on where the repository is hosted.
"""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path
from typing import Any

import griffe
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
LINK = re.compile(r"```.*?```|`[^`]*`|\[(?P<label>[^\[\]]+)\]\((?P<path>[^)#:]+)(?P<anchor>#[^)]*)?\)", re.DOTALL)
"""Matches a relative link. It also matches code, without groups, so that nothing in code is taken for a link."""

log = logging.getLogger("mkdocs.hooks.pages")


def links(text: str) -> list[tuple[str, str]]:
    """Return the label and the path of each relative link."""
    return [(found["label"], found["path"]) for found in LINK.finditer(text) if found["path"]]


def navigation(files: Files) -> list[Any]:
    """Return a section for each heading of README.md. The pages in a directory NAME are listed below NAME.md."""

    def entry(label: str, page: str) -> dict[str, Any]:
        file = files.get_file_from_path(page)
        linked = links(file.content_string) if file else []  # MkDocs reports a missing page
        children = dict.fromkeys(path for _, path in linked if path.startswith(f"{page.removesuffix('.md')}/"))
        return {label: [{"Overview": page}, *children] if children else page}

    sections: list[Any] = [{"Home": "README.md"}]
    for section in (DOCS / "README.md").read_text().split("\n## ")[1:]:
        sections.append({section.partition("\n")[0]: [entry(*link) for link in links(section)]})
    return sections


def module_page(name: str, path: Path) -> str:
    """Return the Markdown that documents the names in a module's `__all__`."""
    exports = map(str, griffe.visit(name, path, path.read_text()).exports)
    blocks = [
        f"---\ntitle: {name.rpartition('.integrations.')[2]}\n---",
        f"::: {name}\n    options: {{members: false, heading_level: 1, show_root_full_path: true}}",
    ]
    for export in sorted(exports, key=lambda export: not export.startswith(("attach", "enable"))):  # entry points first
        # Scripts get their checkpointer from attach(). Only an adapter calls a constructor, that of the base class.
        has_constructor = not export.endswith("Checkpointer") or export == "LoopCheckpointer"
        blocks.append(f"::: {name}.{export}\n    options: {{merge_init_into_class: {has_constructor}}}")
    return "\n\n".join(blocks)


def source_page(path: Path) -> str:
    """Return the Markdown that shows a file or a directory of the repository."""
    if path.suffix == ".md":
        return path.read_text()
    if path.is_dir():
        names = sorted(child.name for child in path.iterdir() if child.name != "__pycache__")
        body = "\n".join(f"- [`{name}`]({name})" for name in names)
    else:
        body = f"````{path.suffix[1:]}\n{path.read_text()}\n````"
    return f"---\nsearch: {{exclude: true}}\nhide: [navigation, toc]\n---\n# `{path.relative_to(ROOT)}`\n\n{body}\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the generated pages, point the links at them, and set the navigation."""

    def relink(page: File, directory: Path) -> None:
        def replace(link: re.Match[str]) -> str:
            if not link["path"]:
                return link[0]
            target = (directory / link["path"]).resolve()
            if not target.exists() or not target.is_relative_to(ROOT):
                log.warning("%s links to %s, which is not in the repository", page.src_uri, link["path"])
                return link["label"]
            if target.is_relative_to(DOCS):
                uri = str(target.relative_to(DOCS))
            elif page.src_uri == "api.md" and target.suffix == ".py":
                uri = add_module(link["label"].strip("`"), target)
            else:
                uri = add_source(target)
            return f"[{link['label']}]({os.path.relpath(uri, Path(page.src_uri).parent)}{link['anchor'] or ''})"

        page.content_string = LINK.sub(replace, page.content_string)

    def add_module(name: str, path: Path) -> str:
        uri = f"api/{name}.md"
        files.append(File.generated(config, uri, content=module_page(name, path)))
        return uri

    def add_source(path: Path) -> str:
        uri = f"source/{path.relative_to(ROOT)}.md".replace("/.", "/dot-")  # many servers hide dot-files
        if uri not in files.src_uris:
            page = File.generated(config, uri, content=source_page(path), inclusion=InclusionLevel.NOT_IN_NAV)
            files.append(page)
            if path.is_dir() or path.suffix == ".md":
                relink(page, path if path.is_dir() else path.parent)
        return uri

    for page in files.documentation_pages():
        relink(page, (DOCS / page.src_uri).parent)
    config.nav = navigation(files)
    return files


def on_page_markdown(markdown: str, **kwargs: Any) -> str:
    """Unescape the pipes in a table's code spans. GitHub needs the backslash there, but MkDocs would print it."""

    def unescape(row: re.Match[str]) -> str:
        return re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0])

    return re.sub(r"^\|.*", unescape, markdown, flags=re.MULTILINE)
