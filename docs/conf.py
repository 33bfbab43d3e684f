"""How Sphinx makes the site (`make site`): from the pages where they lie, in the order in which one reads them.

Sphinx with MyST was taken because its search works without internet, also when pages are opened from disk; that of
Zensical and of Material for MkDocs then loads a script from elsewhere.
"""

from __future__ import annotations

import fnmatch
import shutil
from pathlib import Path
from typing import Any, Final

from docs.pages import to_markdown
from zkv import __version__

NAVIGATION: Final = {
    "README": {
        "Use it": ["docs/CLIENT", "docs/SERVERS", "docs/RECIPES", "examples/README", "docs/REFERENCE", "docs/TESTING"],
        "Run it": [
            "docs/OPERATIONS",
            "docs/MACHINES",
            "docs/ETCD",
            "docs/KUBERNETES",
            "docs/PLATFORMS",
            "docs/BACKUP",
            "docs/UPGRADING",
            "docs/MEMORY",
            "docs/MONITORING",
            "docs/SECURITY",
            "docs/SETTINGS",
            "docs/STORAGE",
            "docs/DUMP",
            "docs/BENCH",
        ],
        "How it works": ["ARCHITECTURE", "docs/SAFETY", "docs/PROTOCOL"],
        "What was measured": ["docs/REPORT", "docs/PERFORMANCE", "docs/SCALE", "experiments/README"],
        "The project": ["CONTRIBUTING", "docs/RELEASING", "CHANGELOG"],
    },
    "examples/README": {"Programs": ["examples/*"]},
    "experiments/README": {"Figures": ["experiments/notebooks/*"]},
}
"""Page -> title of a group -> the pages in it. A page that is missing here is a warning, and so an error."""

project = "zkv"
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["*.md", "docs/*.md", "examples/*", "experiments/README.md", "experiments/notebooks/*.ipynb"]
source_suffix = dict.fromkeys([".md", ".py", ".ipynb"], "markdown")
myst_heading_anchors = 4
highlight_language = "text"
smartquotes = False  # "--" is two hyphens here

html_title = f"zkv {__version__}"
html_theme = "furo"
html_theme_options: dict[str, Any] = {"top_of_page_buttons": []}
html_static_path = ["site.css"]
html_css_files = ["site.css"]
html_copy_source = False
html_use_index = False
html_show_copyright = False


def read(app: Any, name: str, source: list[str]) -> None:
    """Make Markdown of what Sphinx has read, and add the pages that come below it."""
    source[0] = to_markdown(Path(app.env.doc2path(name)), source[0])
    others = sorted(app.env.found_docs - {name})
    for title, patterns in NAVIGATION.get(name, {}).items():
        entries = "\n".join(f"/{page}" for pattern in patterns for page in fnmatch.filter(others, pattern))
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {title}\n\n{entries}\n```\n"


def finish(app: Any, error: Exception | None) -> None:
    """Who opens the folder begins with the README."""
    if error is None:
        shutil.copyfile(app.outdir / "README.html", app.outdir / "index.html")


def setup(app: Any) -> None:
    app.connect("source-read", read)
    app.connect("build-finished", finish)
