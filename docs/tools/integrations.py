"""Generate docs/reference/integrations.md, for the public names that `zkv` itself does not export.

The modules are parsed and not imported, because each adapter imports its framework, and torch is rarely installed.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import Final, NamedTuple

import zkv
from docs.tools import api, markup

HEAD: Final = f"""\
# Fixtures, codecs and integrations

{markup.NOTICE}

This page describes the pytest fixtures, the codecs, and the adapters for frameworks. [The Python reference](api.md)
describes the names that are imported from `zkv` itself. An adapter has the methods of the framework's interface, which
the framework's own manual describes.
"""


class Module(NamedTuple):
    """A section of the page."""

    title: str
    name: str
    """The name by which users import the module."""
    public: tuple[str, ...]
    """Its classes and functions for users."""
    sources: tuple[str, ...] = ()
    """For a package, the modules that define these. The docstring of a package is for its developers."""
    guide: str = "[the guide to Celery](../guide/celery.md)"
    """For a package, the link that stands in place of its docstring."""


MODULES: Final = (
    Module("Codecs", "zkv.codecs", ("Codec", "PickleCodec")),
    Module("Django", "zkv.integrations.django", ("ZkvCache", "SessionStore")),
    Module(
        "Starlette",
        "zkv.integrations.starlette",
        ("SessionMiddleware", "renew_session", "rate_limit"),
        sources=("sessions", "limits"),
        guide="[the guide to frameworks](../guide/frameworks.md#fastapi-and-starlette)",
    ),
    Module("cachelib", "zkv.integrations.cachelib", ("ZkvCache",)),
    Module("dogpile.cache", "zkv.integrations.dogpile", ("ZkvBackend",)),
    Module("Celery", "zkv.integrations.celery", ("ZkvBackend",), sources=("backend",)),
    Module("kombu", "zkv.integrations.kombu", ("Transport",), sources=("transport",)),
    Module("Optuna", "zkv.integrations.optuna", ("JournalBackend",)),
    Module("PyTorch", "zkv.integrations.torch", ("Store", "RendezvousBackend")),
    Module("torchrun", "zkv.integrations.torchrun", ("create_handler",)),
)

Function = ast.FunctionDef | ast.AsyncFunctionDef


def to_markdown() -> str:
    """Return the text of the page."""
    titles = ["pytest fixtures", *(module.title for module in MODULES)]
    contents = ", ".join(f"[{title}]({markup.anchor(title)})" for title in titles)
    sections = [part for module in MODULES for part in _module(module)]
    return markup.page([HEAD, markup.wrapped(f"**Contents**: {contents}"), *_fixtures(), *sections])


def _parsed(module: str) -> ast.Module:
    path = Path(zkv.__file__).parent.joinpath(*module.split(".")[1:]).with_suffix(".py")
    return ast.parse(path.read_bytes())


def _described(node: ast.Module | ast.ClassDef | Function) -> list[str]:
    links = {prefix + name: f"api.md{anchor}" for name, anchor in api.links().items() for prefix in ("", "zkv.")}
    return markup.blocks(ast.get_docstring(node) or "", links)


def _is_decorated(node: ast.ClassDef | Function, name: str) -> bool:
    return any(ast.unparse(decorator).startswith(name) for decorator in node.decorator_list)


def _fixtures() -> list[str]:
    plugin = _parsed("zkv.pytest_plugin")
    parts = ["## pytest fixtures", *_described(plugin)]
    for node in plugin.body:
        if isinstance(node, Function) and _is_decorated(node, "pytest.fixture") and not node.name.startswith("_"):
            parts += [f"### {node.name}", *_described(node)]
    return parts


def _module(module: Module) -> list[str]:
    trees = [_parsed(f"{module.name}.{source}") for source in module.sources] or [_parsed(module.name)]
    parts = [f"## {module.title}", markup.fenced(f"from {module.name} import {', '.join(module.public)}", "python")]
    parts += [f"See {module.guide}."] if module.sources else _described(trees[0])
    definitions = {node.name: node for tree in trees for node in tree.body if isinstance(node, ast.ClassDef | Function)}
    is_adapter = module.name.startswith("zkv.integrations.")
    for name in module.public:
        node = definitions[name]
        heading = f"{module.name.rpartition('.')[2]}.{name}" if is_adapter else name  # adapters share their names
        parts += [f"### {heading}", _signature(node), *_described(node)]
        for method in [] if is_adapter else node.body:
            if isinstance(method, Function):
                parts += [f"#### {name}.{method.name}", _signature(method), *_described(method)]
    return parts


def _signature(node: ast.ClassDef | Function) -> str:
    """Format the signature of a function, or of the constructor of a class, which may be a dataclass."""
    if not isinstance(node, ast.ClassDef):
        name = "async " * isinstance(node, ast.AsyncFunctionDef) + node.name
        return markup.signature(name, _parameters(node.args), ast.unparse(node.returns) if node.returns else "")
    for method in node.body:
        if isinstance(method, Function) and method.name == "__init__":
            return markup.signature(f"class {node.name}", _parameters(method.args))
    if _is_decorated(node, "dataclass"):
        declared = [ast.unparse(field) for field in node.body if isinstance(field, ast.AnnAssign)]
        fields = [re.sub(r"field\(default=(\w+).*", r"\1", field) for field in declared]
        return markup.signature(f"class {node.name}", ["*" if field == "_: KW_ONLY" else field for field in fields])
    return ""


def _parameters(arguments: ast.arguments) -> list[str]:
    def text(parameter: ast.arg, default: ast.expr | None) -> str:
        return ast.unparse(parameter) + (f" = {ast.unparse(default)}" if default else "")

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + [*arguments.defaults]
    texts = list(map(text, positional, defaults))
    if arguments.vararg or arguments.kwonlyargs:
        texts.append("*" + (ast.unparse(arguments.vararg) if arguments.vararg else ""))
    texts += map(text, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        texts.append(f"**{ast.unparse(arguments.kwarg)}")
    return [parameter for parameter in texts if parameter != "self"]
