"""Makes the description of the package from README.md. Hatchling runs it in each build.

The README links to files of the repository. A package index has none of them, and the project has no public address
from which it could load them. So the description names these files, which are all in the source package.
"""

import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

_PICTURE = re.compile(r"!\[[^]]*]\((?!https?://)[^)]*\)\n*")
_LINK = re.compile(r"\[(?P<text>[^]]+)]\((?!https?://)(?P<file>[^)#]+)[^)]*\)")
_LAST_SECTION = "\n## Documentation\n"
_WHERE_TO_READ = """
The source package has the manual, with its pictures. Unpack it, and begin with `README.md` or `docs/index.md`.
"""


def description(readme: str) -> str:
    """The README without pictures and without its table of pages. ``[text](file)`` becomes ``text (`file`)``."""
    text = readme[: readme.index(_LAST_SECTION)]
    text = _PICTURE.sub("", text)
    text = _LINK.sub(r"\g<text> (`\g<file>`)", text)
    return text + _LAST_SECTION + _WHERE_TO_READ


class Description(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        readme = Path(self.root, "README.md").read_text(encoding="utf-8")
        metadata["readme"] = {"content-type": "text/markdown", "text": description(readme)}
