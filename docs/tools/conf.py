"""Sphinx configuration for `make site`, which builds the site from the Markdown pages in place.

The site uses Sphinx with MyST because its search works offline, even when pages are opened from disk. The search of
Zensical and of Material for MkDocs loads a script from the internet in that case.
"""

from __future__ import annotations

import fnmatch
import shutil
from pathlib import Path
from typing import Any, Final

from docs.tools.pages import to_markdown
from zkv import __version__

NAVIGATION: Final = {
    "README": {
        "Getting started": ["docs/tutorial", "docs/concepts", "docs/guarantees", "docs/comparison", "examples/README"],
        "Guides": [
            "docs/guide/client",
            "docs/guide/values",
            "docs/guide/errors",
            "docs/guide/transactions",
            "docs/guide/watching",
            "docs/guide/caching",
            "docs/guide/namespaces",
            "docs/guide/testing",
            "docs/guide/collections",
            "docs/guide/ordered-keys",
            "docs/guide/streams",
            "docs/guide/queues",
            "docs/guide/locks",
            "docs/guide/frameworks",
            "docs/guide/celery",
            "docs/guide/gateway",
            "docs/guide/commands",
            "docs/guide/import-export",
            "docs/guide/cutover",
        ],
        "Operating": [
            "docs/operating/production",
            "docs/operating/sizing",
            "docs/operating/containers",
            "docs/operating/growing",
            "docs/operating/deploy",
            "docs/operating/kubernetes",
            "docs/operating/managers",
            "docs/operating/security",
            "docs/operating/running",
            "launch/shardmaps/README",
            "docs/operating/monitoring",
            "docs/operating/backup",
            "docs/operating/undo",
            "docs/operating/resharding",
            "docs/operating/upgrading",
            "docs/operating/troubleshooting",
        ],
        "Reference": [
            "docs/reference/api",
            "docs/reference/integrations",
            "docs/reference/commands",
            "docs/reference/settings",
            "docs/reference/limits",
            "docs/reference/gateway",
            "docs/reference/transfer",
            "docs/benchmarks",
            "CHANGELOG",
        ],
        "Internals": [
            "docs/internals/architecture",
            "docs/internals/safety",
            "docs/internals/storage",
            "docs/internals/protocol",
            "docs/internals/formats",
            "docs/internals/simulator",
            "docs/internals/extending",
            "docs/REPORT",
            "experiments/README",
            "results/README",
            "CONTRIBUTING",
        ],
    },
    "examples/README": {"Programs": ["examples/*"]},
    "experiments/README": {"Figures": ["experiments/notebooks/*"], "Details": ["experiments/*/README"]},
}
"""Page -> title of a group -> the pages in it. The build fails if a page is missing here."""

project = "zkv"
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = [
    "*.md",
    "docs/**.md",
    "examples/*",
    "examples/shop/README.md",
    "results/README.md",
    "experiments/**.md",
    "experiments/notebooks/*.ipynb",
    "launch/**.md",
]
exclude_patterns = ["docs/tools/report/*"]  # templates of docs/REPORT.md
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
    """Convert a source file to Markdown, and append its entries of the navigation."""
    source[0] = to_markdown(Path(app.env.doc2path(name)), source[0])
    others = sorted(app.env.found_docs - {name})
    for title, patterns in NAVIGATION.get(name, {}).items():
        entries = "\n".join(f"/{page}" for pattern in patterns for page in fnmatch.filter(others, pattern))
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {title}\n\n{entries}\n```\n"


def finish(app: Any, error: Exception | None) -> None:
    """Make the README the index page."""
    if error is None:
        shutil.copyfile(app.outdir / "README.html", app.outdir / "index.html")


def setup(app: Any) -> None:
    app.connect("source-read", read)
    app.connect("build-finished", finish)
