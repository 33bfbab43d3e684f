"""Convert a Markdown page to PDF: `python docs/tools/pdf.py docs/REPORT.md build/zkv-report.pdf`, as `make pdf` does.

The page is translated to Typst, whose Python package includes its fonts and needs neither network access nor system
libraries. Links within the page and to the web are kept. A link to another file is followed by that file's path.
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Any, Final

import typst
from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

from zkv import __version__

ROOT: Final = Path(__file__).resolve().parents[2]
LINE_PT: Final = 470
"""Width of the text."""
LETTER: Final = 0.602
"""Width of a character of code, as a fraction of the font size."""
STYLE: Final = """
#set document(title: title)
#set page(paper: "a4", margin: (x: (210mm - 470pt) / 2, y: 24mm), numbering: "1 / 1")
#set text(font: "Libertinus Serif", size: 10.5pt, lang: "en")
#set par(justify: true, leading: 0.62em, spacing: 1.1em)
#set table(stroke: (x, y) => (bottom: if y == 0 { 0.8pt } else { 0.3pt + gray }), inset: (x: 5pt, y: 4pt))
#show raw: set text(font: "DejaVu Sans Mono")
#show raw.where(block: true): set text(size: 1.25em)  // Typst's own rule makes it 0.8em
#show raw.where(block: true): it => block(width: 100%, fill: luma(245), inset: 6pt, it)
#show link: set text(fill: rgb("#0645ad"))
#show heading: set block(above: 1.6em, below: 0.9em)
#show table: set text(size: 0.85em)
#show table: set par(justify: false)
#show table.cell.where(y: 0): strong
#set table.cell(breakable: false)
#show figure: set block(above: 1.5em, below: 1.5em)

#align(center)[
  #v(2em)
  #par(justify: false, text(size: 22pt, weight: "bold", hyphenate: false, title))
  #v(0.5em)
  #version
  #v(2em)
]
#outline(depth: 2)
#pagebreak()
"""


class Page:
    """Translates one Markdown page to Typst."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.title = path.stem
        self.labels: set[str] = set()

    def to_typst(self) -> str:
        text = re.sub(r"(?ms)^\*\*Contents\*\*: .*?\n\n", "", self.path.read_text(encoding="utf-8"))
        body = self.inside(SyntaxTreeNode(MarkdownIt("commonmark").enable("table").parse(text)))
        return f"#let title = {quoted(self.title)}\n#let version = {quoted(f'zkv {__version__}')}\n{STYLE}\n{body}"

    def inside(self, node: SyntaxTreeNode) -> str:
        return "".join(map(self.of, node.children))

    def blocks(self, nodes: list[SyntaxTreeNode]) -> str:
        """Return the nodes as the arguments of a Typst function."""
        return "".join(f"[{self.inside(node)}], " for node in nodes)

    def of(self, node: SyntaxTreeNode) -> str:
        match node.type:
            case "text":
                return f"#{quoted(node.content)};"
            case "softbreak":
                return " "
            case "hardbreak":
                return "#linebreak();"
            case "code_inline":
                return f"#raw({quoted(node.content)});"
            case "inline":
                return self.inside(node)
            case "paragraph":
                return self.inside(node) + "\n\n"
            case "strong":
                return f"#strong[{self.inside(node)}];"
            case "em":
                return f"#emph[{self.inside(node)}];"
            case "blockquote":
                return f"#quote(block: true)[{self.inside(node)}]\n\n"
            case "hr":
                return "#line(length: 100%)\n\n"
            case "bullet_list":
                return f"#list({self.blocks(node.children)})\n\n"
            case "ordered_list":
                return f"#enum(start: {node.attrs.get('start', 1)}, {self.blocks(node.children)})\n\n"
            case "heading":
                return self.of_heading(node)
            case "fence" | "code_block":
                return of_code(node.content.rstrip("\n"), node.info)
            case "link":
                return self.of_link(node, str(node.attrs["href"]))
            case "image":
                file = (self.path.parent / str(node.attrs["src"])).resolve().relative_to(ROOT)
                return f"#figure(image({quoted(f'/{file}')}, width: 100%), caption: {quoted(node.content)})"
            case "table":
                return self.of_table(node)
            case "html_block" | "html_inline" if node.content.startswith("<!--"):
                return ""
        raise ValueError(f"unsupported Markdown element {node.type}: {node.content!r}")

    def of_heading(self, node: SyntaxTreeNode) -> str:
        text = "".join(part.content for part in node.children[0].children)
        if node.tag == "h1":
            self.title = text
            return ""
        label = re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")
        mark = "" if label in self.labels else f" #label({quoted(label)})"
        self.labels.add(label)
        return f"#heading(level: {int(node.tag[1]) - 1})[{self.inside(node)}]{mark}\n\n"

    def of_link(self, node: SyntaxTreeNode, to: str) -> str:
        text = self.inside(node)
        if to.startswith("#"):
            return f"#link(label({quoted(to[1:])}))[{text}];"
        if re.match(r"\w+:", to):
            return f"#link({quoted(to)})[{text}];"
        file = (self.path.parent / to.partition("#")[0]).resolve().relative_to(ROOT)
        return text if file.name in text else f"{text} (#raw({quoted(str(file))}))"

    def of_table(self, node: SyntaxTreeNode) -> str:
        head, *body = (row for part in node.children for row in part.children)
        align = [str(cell.attrs.get("style", "text-align:left")).partition(":")[2] for cell in head.children]
        cells = "".join(self.blocks(row.children) + "\n" for row in body)
        return (
            f"#table(columns: {len(align)}, align: ({', '.join(align)},), "
            f"table.header({self.blocks(head.children)}),\n{cells})\n\n"
        )


def of_code(text: str, language: str) -> str:
    """Return a code block, with the font reduced to fit the longest line, but not below 6 pt."""
    longest = max(map(len, text.splitlines()), default=0)
    size = min(8.0, max(6.0, (LINE_PT - 12) / LETTER / (longest or 1) - 0.01))
    return f"#text(size: {size:.2f}pt, raw({quoted(text)}, block: true, lang: {quoted(language or 'text')}))\n\n"


def quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def main() -> None:
    page, pdf = map(Path, sys.argv[1:])
    if not page.exists():
        sys.exit(f"{page} does not exist")
    source = Page(page.resolve()).to_typst()
    pdf.parent.mkdir(parents=True, exist_ok=True)
    compiled: Any = typst.compile  # its annotations require all arguments to have the same type
    try:
        compiled(source.encode(), output=pdf, root=ROOT, ignore_system_fonts=True)
    except typst.TypstError as error:
        sys.exit(f"{page}: {error}")


if __name__ == "__main__":
    main()
