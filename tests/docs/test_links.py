"""Every link of every Markdown file leads to a file and a heading, and so does every address that the code prints.

These are the links as they work in the repository. ``test_website.py`` checks those of the built site.
"""

import re
from pathlib import Path

import pytest

from tests.support.processes import ROOT
from tests.support.releases import COMPATIBLE, check_out

pytestmark = pytest.mark.docs

FOLDERS = ("docs", "game_server", "loadtest", "migrations", "zzol_relay")
LINK = re.compile(r"]\((?![a-z]+:)(?P<path>[^)#\s]*)(?:#(?P<heading>[^)\s]+))?\)")
ADDRESS = re.compile(r"\b(?P<path>(?:docs|game_server|loadtest)/[\w/-]+\.md)(?:#(?P<heading>[\w-]+))?")


def files(*suffixes: str) -> list[Path]:
    found = [*ROOT.glob("*"), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*"))]
    found.append(ROOT / "tests/README.md")
    return [path for path in found if path.suffix in suffixes and "node_modules" not in path.parts]


def prose(page: Path) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text(encoding="utf-8"))


def headings(page: Path) -> set[str]:
    titles = re.findall(r"(?m)^#+ (.*)", prose(page))
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def exists(file: Path, heading: str | None) -> bool:
    return file.exists() and (heading is None or heading in headings(file))


def test_every_link_leads_somewhere():
    broken = []
    links = [(page, link) for page in files(".md") for link in LINK.finditer(re.sub(r"`[^`\n]*`", "", prose(page)))]
    for page, link in links:
        target = page.parent / link["path"] if link["path"] else page
        if not exists(target, link["heading"]):
            broken.append(f"{page.relative_to(ROOT)}: {link[0]}")
    assert len(links) > 300
    assert not broken, "\n".join(broken)


def test_every_page_that_is_named_exists():
    """In messages, comments, alerts and the files of a deployment."""
    sources = files(".py", ".js", ".html", ".toml", ".yml", ".json", ".conf", ".cfg", ".sql", ".md")
    named = [(file, address) for file in sources for address in ADDRESS.finditer(file.read_text(encoding="utf-8"))]
    broken = [
        f"{file.relative_to(ROOT)}: {address[0]}"
        for file, address in named
        if not exists(ROOT / address["path"], address["heading"])
    ]
    assert len(named) > 30
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize("commit", COMPATIBLE)
def test_what_the_files_of_a_recent_release_name_still_exists(commit, tmp_path):
    """Teams keep the alerts and the other files that ``init`` has written."""
    check_out(commit, tmp_path)
    shipped = [tmp_path / "docs/alerts.yml", *tmp_path.glob("docs/deploy/*")]
    texts = [file.read_text(encoding="utf-8") for file in shipped]
    named = {(each["path"], each["heading"]) for text in texts for each in ADDRESS.finditer(text)}
    assert len(named) > 20
    assert {(path, heading) for path, heading in named if not exists(ROOT / path, heading)} == set()
