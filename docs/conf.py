"""How Sphinx builds the documentation: ``make docs``."""

import functools
import os
import re
from pathlib import Path

import zzol_relay

project = "zzol_relay"
author = "zzol_relay contributors"
project_copyright = "zzol_relay contributors, MIT license"
release = zzol_relay.__version__

extensions = ["myst_parser"]
exclude_patterns = ["**/node_modules", "generators"]
# For code with "…" in it, and Redis commands. Sphinx 8 misspells the name.
suppress_warnings = ["misc.highlighting_failure", "misc.higlighting_failure"]
myst_heading_anchors = 4
myst_enable_extensions = ["attrs_inline", "tasklist"]

html_theme = "furo"
html_title = "zzol_relay"
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_js_files = ["copy.js"]
html_favicon = "_static/icon.svg"
html_show_sourcelink = False
html_show_search_summary = False  # browsers refuse to load it when the site is opened from a file
html_theme_options = {
    "top_of_page_buttons": [],
    "light_css_variables": {"color-brand-primary": "#0b6e4f", "color-brand-content": "#0b6e4f"},
    "dark_css_variables": {"color-brand-primary": "#5fd0a5", "color-brand-content": "#5fd0a5"},
}

DOCS = Path(__file__).resolve().parent
ARCHIVE = DOCS.parent / "HISTORY.md"
INCLUDE = re.compile(r"(?m)^```\{include} (?P<path>\S+)\n```$")
LINK = re.compile(r"\[(?P<text>[^][]+)]\((?P<path>[\w./-]+)(?P<anchor>#[\w-]+)?\)")


@functools.cache
def including_pages():
    """For each file outside of docs/ that the site shows, the page that includes it."""
    pages = [*DOCS.glob("*.md"), *DOCS.glob("*/*.md")]
    return {
        (page.parent / include["path"]).resolve(): page
        for page in pages
        for include in INCLUDE.finditer(page.read_text(encoding="utf-8"))
    }


def with_site_links(text, file, page):
    """Links are written for the repository, relative to ``file``. Make them work on the site, from ``page``."""

    def site_link(link):
        target = (file.parent / link["path"]).resolve()
        target = including_pages().get(target, target)
        is_source_code = target.suffix != ".md" and not target.is_relative_to(DOCS)
        if (is_source_code and file != page) or target == ARCHIVE:
            # The archive, and the many modules that the notes for contributors name, are read in a clone.
            return link["text"]
        return f"[{link['text']}]({os.path.relpath(target, page.parent)}{link['anchor'] or ''})"

    return LINK.sub(site_link, text)


def include_outside_files(app, name, source):
    """Expand each ``include`` here, because MyST would turn the links to an included file into downloads."""
    page = DOCS / f"{name}.md"

    def included(include):
        file = (page.parent / include["path"]).resolve()
        app.env.note_dependency(str(file))
        return with_site_links(file.read_text(encoding="utf-8"), file, page)

    source[0] = INCLUDE.sub(included, with_site_links(source[0], page, page))


def inline_pictures(app, page, template, context, doctree):
    """Put our SVG files into the page itself, so that they follow the page's choice of light or dark."""

    def picture(image):
        svg = Path(app.srcdir, "pictures", image[1])
        return svg.read_text(encoding="utf-8") if svg.exists() else image[0]

    if "body" in context:
        context["body"] = re.sub(r'<img [^>]*src="[^"]*_images/([\w-]+\.svg)"[^>]*>', picture, context["body"])


def setup(app):
    app.connect("source-read", include_outside_files)
    app.connect("html-page-context", inline_pictures)
