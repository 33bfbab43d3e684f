"""What is not Markdown, as Markdown for the site: the programs in examples/, and the notebooks about results/.

A program's page is its docstring, then its code. A notebook's page is its text with what its cells show: they are run
here, which takes no Jupyter, since all they do is to name figures and to make tables from the lines in results/.
"""

from __future__ import annotations

import ast
import io
import json
import re
import sys
from contextlib import redirect_stdout
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from experiments.notebooks import figures


def to_markdown(path: Path, text: str) -> str:
    """The text of a page that was read from `path`."""
    if path.suffix == ".py":
        return of_program(path.name, text)
    if path.suffix == ".ipynb":
        return of_notebook(json.loads(text)["cells"])
    return of_page(path.parent, text)


def of_page(folder: Path, text: str) -> str:
    """Markdown as the site needs it: links name pages by their titles, and what is no page is a file to download."""
    text = re.sub(r"(?ms)^\*\*Contents\*\*: .*?\n\n", "", text)  # the site has its own beside each page
    text = re.sub(r"\]\((\.\./(?!examples/)[^)\s]+\.py)\)", r"](path:\1)", text)
    return re.sub(r"\[[\w/.-]+\.md\](?=\(([^)#]+\.md)[^)]*\))", lambda link: f"[{title(folder / link[1])}]", text)


def title(page: Path) -> str:
    return page.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")


def of_program(name: str, text: str) -> str:
    tree = ast.parse(text)
    code = "\n".join(text.splitlines()[tree.body[0].end_lineno :]).strip()
    return f"# {name}\n\n{ast.get_docstring(tree)}\n\n```python\n{code}\n```\n"


def of_notebook(cells: list[dict[str, Any]]) -> str:
    names: dict[str, Any] = {}
    with patch.dict(sys.modules, figures=SimpleNamespace(**{**vars(figures), "image": image})):
        return "\n\n".join(
            "".join(cell["source"]) if cell["cell_type"] == "markdown" else shown_by("".join(cell["source"]), names)
            for cell in cells
        )


def shown_by(code: str, names: dict[str, Any]) -> str:
    """What a cell shows: the values of its expressions, as at Python's prompt."""
    with redirect_stdout(io.StringIO()) as output:
        exec(compile(ast.Interactive(ast.parse(code).body), "a cell", "single"), names)
    text = output.getvalue().strip("\n")
    return text if text.startswith("![") or not text else f"```text\n{text}\n```"


def image(name: str) -> figures.Text:
    """Return the figure that `make figures` has drawn, instead of drawing it again."""
    if (figures.FIGURES / f"{name}.svg").exists():
        return figures.Text(f"![{name.replace('_', ' ')}](/results/figures/{name}.svg)")
    return figures.Text(figures.left_out(name))
