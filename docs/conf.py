"""How Sphinx builds the documentation: ``make docs``."""

import re
from pathlib import Path

import zzol_relay

project = "zzol_relay"
author = "zzol_relay contributors"
project_copyright = "zzol_relay contributors, MIT license"
release = zzol_relay.__version__

extensions = ["myst_parser"]
exclude_patterns = ["**/node_modules"]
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


def offer_outside_pages(app, page, source):
    """A page of the repository outside of docs/ is no part of the site, so a link to it becomes a download."""
    outside = re.escape("../" * (page.count("/") + 1))

    def download(link):
        text = " ".join(link["text"].replace("`", "").split())
        return f"{{download}}`{text} <{link['path']}>`"

    source[0] = re.sub(rf"\[(?P<text>[^]]+)]\((?P<path>{outside}[\w/.-]+\.md)(#[\w-]+)?\)", download, source[0])


def inline_pictures(app, page, template, context, doctree):
    """Put our SVG files into the page itself, so that they follow the page's choice of light or dark."""

    def picture(image):
        svg = Path(app.srcdir, "pictures", image[1])
        return svg.read_text(encoding="utf-8") if svg.exists() else image[0]

    if "body" in context:
        context["body"] = re.sub(r'<img [^>]*src="[^"]*_images/([\w-]+\.svg)"[^>]*>', picture, context["body"])


def setup(app):
    app.connect("source-read", offer_outside_pages)
    app.connect("html-page-context", inline_pictures)
