"""Makes the README readable where it stands alone: on PyPI, and in the metadata of an installed zkv.

There a link to docs/guide/client.md leads nowhere, so it becomes text that names the page:
`[codec](docs/guide/client.md#codecs)` is shown as `codec (docs/guide/client.md)`. Everything else about the package is
in setup.cfg.
"""

import re
from pathlib import Path

from setuptools import setup

RELATIVE_LINK = re.compile(r"!?\[([^]]+)\]\((?!\w+:)([^)#]*)[^)]*\)")
WHERE = "\nThe pages and programs that this text names are in the source distribution, `zkv-….tar.gz`.\n"


def standing_alone(readme: str) -> str:
    """The README without the links and pictures that need the repository around it."""
    return RELATIVE_LINK.sub(lambda link: link[1] if link[2] in ("", link[1]) else f"{link[1]} ({link[2]})", readme)


setup(long_description=standing_alone(Path("README.md").read_text(encoding="utf-8")) + WHERE)
