"""The website can be built, works offline, and shows all prose that it links to."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from urllib.parse import unquote

import pytest

from tests.support.processes import ROOT
from tests.support.requirements import require_module

pytestmark = [pytest.mark.docs, pytest.mark.release]

DOCS = ROOT / "docs"
REMOTE = re.compile(
    r"""<(?:script|img|iframe)[^>]*\ssrc="(?:https?:)?//|<link[^>]*rel="(?:stylesheet|preload)"[^>]*//"""
)
LOCAL_LINK = re.compile(r'<a class="reference [^>]*href="(?![a-z]+:)([^"#]*)#?([^"]*)"')
WRITTEN_ANCHOR = re.compile(r"]\((?![a-z]+:)[^)#\s]*#([^)\s]+)\)")
HEADING = re.compile(r'<h\d>(.*?)<a class="headerlink" href="#([^"]+)"')


def links(html: str) -> list[tuple[str, str]]:
    """The path and the anchor of each link in a page's text, without those of the menus."""
    article = html.partition("<article")[2].partition("</article>")[0]
    return [(unquote(path), anchor) for path, anchor in LOCAL_LINK.findall(article)]


def letters(text: str) -> str:
    """Markdown and Sphinx spell the anchor of a heading with different punctuation."""
    return re.sub(r"<.*?>|&\w+;|[\W_]", "", text).lower()


def markdown(source: Path) -> str:
    text = source.read_text(encoding="utf-8")
    for included in re.findall(r"```\{include} (\S+)", text):
        text += (source.parent / included).read_text(encoding="utf-8")
    return re.sub(r"(?ms)^ *```.*?^ *```", "", text)


def downloads_of_prose(pages: dict[Path, str]) -> list[str]:
    """A download must be a file to run or to copy. Markdown is not, and neither is a module with a design note."""
    modules = {module.read_bytes() for folder in ("zzol_relay", "loadtest") for module in (ROOT / folder).rglob("*.py")}
    downloads = [(page, page.parent / path) for page in pages for path, _ in links(pages[page]) if "_downloads" in path]
    assert downloads
    return [
        f"{page.name} downloads {file.name}"
        for page, file in downloads
        if file.suffix == ".md" or file.name == "LICENSE" or file.read_bytes() in modules
    ]


def lost_anchors(pages: dict[Path, str], site: Path) -> list[str]:
    """Each link that names a heading in the Markdown must lead to that heading on the site."""
    headings = {
        (page, anchor): letters(title) for page, html in pages.items() for title, anchor in HEADING.findall(html)
    }
    lost = []
    checked = 0
    for page, html in pages.items():
        source = DOCS / page.relative_to(site).with_suffix(".md")
        if not source.exists():
            continue
        # The archive isn't part of the site, so its links become plain text.
        text = markdown(source).replace("HISTORY.md#", "HISTORY.md ")
        written = Counter(letters(anchor) for anchor in WRITTEN_ANCHOR.findall(text))
        targets = [((page.parent / path).resolve() if path else page, anchor) for path, anchor in links(html)]
        reached = Counter(headings.get(target, "") for target in targets)
        lost += [f"{page.name} loses #{anchor}" for anchor in written - reached]
        checked += written.total()
    assert checked > 300
    return lost


@pytest.mark.timeout(400)
def test_the_website_builds_and_its_links_lead_to_pages(tmp_path):
    """One test, so that only one test process builds the site."""
    require_module("sphinx")
    site = tmp_path / "site"
    build = [sys.executable, "-m", "sphinx", "--fail-on-warning", "--quiet", "-d", tmp_path / "cache", DOCS, site]
    done = subprocess.run(build, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

    # The downloads are examples, and no pages of the site.
    pages = {page: page.read_text(encoding="utf-8") for page in site.rglob("*.html") if "_downloads" not in page.parts}
    assert [page.name for page, html in pages.items() if REMOTE.search(html)] == []
    assert downloads_of_prose(pages) == []
    assert lost_anchors(pages, site) == []
