"""How Sphinx builds the documentation: ``make docs``."""

import logging
import re
from pathlib import Path

import zzol_relay

logging.getLogger("alembic").setLevel(logging.WARNING)

project = "zzol_relay"
author = "zzol_relay contributors"
project_copyright = "zzol_relay contributors, MIT license"
release = zzol_relay.__version__

extensions = ["myst_parser", "sphinx.ext.autodoc"]
exclude_patterns = ["examples"]
suppress_warnings = ["misc.highlighting_failure"]  # code with "…" in it, and Redis commands
myst_heading_anchors = 4
myst_enable_extensions = ["attrs_inline", "colon_fence", "tasklist"]

autodoc_default_options = {"members": True}
autodoc_type_aliases = {"Observer": "Observer"}
autodoc_member_order = "bysource"
autodoc_typehints_format = "short"
python_maximum_signature_line_length = 80
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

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


ERRORS = [name for name in zzol_relay.__all__ if name.endswith("Error")]


def list_errors(app, page, source):
    """Errors have a page of their own. The list comes from the code."""
    if page.startswith("api/"):
        each = "\n".join(f".. autoexception:: {name}" for name in ERRORS)
        source[0] = source[0].replace("ALL_ERRORS", ", ".join(ERRORS)).replace("EACH_ERROR", each)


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


def shorten_signature(app, kind, name, thing, options, signature, returns):
    """Show the name of an alias, and not how Sphinx writes it."""
    return signature and re.sub(r"TypeAliasForwardRef\('(\w+)'\)", r"\1", signature), returns


def setup(app):
    app.connect("autodoc-process-signature", shorten_signature)
    app.connect("source-read", list_errors)
    app.connect("source-read", offer_outside_pages)
    app.connect("html-page-context", inline_pictures)
