"""Convert docstrings and help texts to Markdown that GitHub and the site display alike.

Both are plain text. Backquotes mark code, and a docstring may set a warning in bold. Every other character stays what
it is, even if it has a meaning in Markdown.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

WIDTH: Final = 120
NOTICE: Final = "<!-- Made by `make reference`; do not edit. -->"

Links = Mapping[str, str]
"""A name, such as `Client.put` -> the target of a link to its description."""

_BLOCK: Final = re.compile(
    r"""
      (?P<session> ^[ ]*>>>[ ].*\n (?:.+\n)* )
    | (?P<bullets> ^-[ ].*\n (?:(?:-[ ]|[ ]{2}).*\n)* )
    | (?P<title> ^\S.*:\n ) (?P<terms> [ ]{4}\w+(?:,[ ]\w+)*:[ ].*\n (?:[ ]{4}.*\n)* )
    | (?P<literal> ^[ ]+\S.*\n (?:\n*[ ]+(?!>>>)\S.*\n)* )
    | (?P<paragraph> ^\S.*\n (?:(?!>>>[ ]|-[ ]|.*:\n[ ]{4}\w+(?:,[ ]\w+)*:[ ])\S.*\n)* )
    """,
    re.MULTILINE | re.VERBOSE,
)
_INLINE: Final = re.compile(
    r"""
      (?P<code> `[^`]+` )
    | (?P<bold> \*\*[A-Z][^*`]+\.\*\* )
    | (?P<flag> (?<![\w'"-])--[a-z]+(?:-[a-z]+)* )
    | (?P<page> \bdocs/[\w/-]+\.md(?:\#[\w-]+)? )
    | (?P<rule> \bSAFETY[ ]\d+ )
    | (?P<name> \b(?:[A-Z][a-z]+){2,}\b )
    | (?P<special> [\\`*<~$\[] | &(?=\#?\w+;) | (?<![^\W_])_ | _(?![^\W_]) )
    """,
    re.VERBOSE,
)


def page(parts: Iterable[str]) -> str:
    """Join the headings, paragraphs and other blocks of a page."""
    return "\n\n".join(part.strip("\n") for part in parts if part.strip()) + "\n"


def anchor(heading: str) -> str:
    """Return the fragment by which GitHub and the site link to a heading."""
    return "#" + re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def blocks(text: str, links: Links | None = None) -> list[str]:
    """Convert a text of paragraphs, lists, doctests, indented blocks, and sections such as `Args:`."""
    found = []
    for block in _BLOCK.finditer(text.rstrip() + "\n"):
        if block["session"]:
            found.append(fenced(block["session"], "pycon"))
        elif block["literal"]:
            found.append(fenced(block["literal"]))
        elif block["bullets"]:
            found.append(bullets(inline(item, links) for item in re.split(r"(?m)^- ", block["bullets"])[1:]))
        elif block["terms"]:
            terms = [item.partition(":") for item in re.split(r"(?m)^ {4}(?=\S)", block["terms"])[1:]]
            items = [re.sub(r"\w+", r"`\g<0>`", names) + colon + about for names, colon, about in terms]
            title = inline(block["title"].replace("Args:", "Arguments:"), links)
            found.append(f"{wrapped(title)}\n\n{bullets(inline(item, links) for item in items)}")
        else:
            found.append(wrapped(inline(block["paragraph"], links)))
    return found


def inline(text: str, links: Links | None = None) -> str:
    """Convert running text to one line. Flags become code, and pages of the manual and names in `links` are linked."""

    def convert(found: re.Match[str]) -> str:
        word = found[0]
        match found.lastgroup:
            case "code" | "name" if links and word.strip("`") in links:
                return f"[`{word.strip('`')}`]({links[word.strip('`')]})"
            case "flag":
                return f"`{word}`"
            case "page":
                return f"[{word.partition('#')[0]}](../{word.removeprefix('docs/')})"
            case "rule":
                return f"[safety rule {word.split()[1]}](../internals/safety.md)"
            case "special":
                return "\\" + word
        return word

    return _INLINE.sub(convert, " ".join(text.split()))


def wrapped(line: str, bullet: str = "") -> str:
    """Wrap a line of Markdown. No line starts with a word that would begin a list, a heading or a quotation."""
    glued = re.sub(r"`[^`]+`| (?=[-+#>=|:]|\d+[.)](?: |$))", lambda found: found[0].replace(" ", "\0"), line)
    glued = re.sub(r"^(?=[-+#>])|^\d+(?=[.)] )", lambda found: found[0] + "\\", glued)
    lines = textwrap.wrap(
        glued,
        WIDTH,
        initial_indent=bullet,
        subsequent_indent=" " * len(bullet),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return "\n".join(lines).replace("\0", " ")


def bullets(items: Iterable[str]) -> str:
    """Format lines of Markdown as a list."""
    return "\n".join(wrapped(item, "- ") for item in items)


def fenced(text: str, language: str = "text") -> str:
    """Format a block of code."""
    return f"```{language}\n{textwrap.dedent(text).rstrip()}\n```"


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table whose cells are Markdown. Columns without any content are left out."""
    rows = list(rows)
    used = [column for column in range(len(head)) if any(row[column] for row in rows)]
    lines = [[row[column].replace("|", "\\|") for column in used] for row in (head, ["---"] * len(head), *rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines) if rows else ""


def signature(name: str, parameters: Sequence[str], result: str = "") -> str:
    """Format the signature of a function as a block of code, with a line for each parameter if it is long."""
    end = f") -> {result}" if result else ")"
    text = f"{name}({', '.join(parameters)}{end}"
    if len(text) > 88:
        text = "\n".join([f"{name}(", *(f"    {parameter}," for parameter in parameters), end])
    return fenced(text, "python")
