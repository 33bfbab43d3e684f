"""Generate docs/reference/api.md from the signatures and docstrings of the public interface.

`make reference` runs this script, and a test fails if the page is out of date. To correct the page, change the
docstring.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Collection, Iterator
from typing import Any, Final

from zkv import (
    CallReport,
    Client,
    CollectionInfo,
    DeleteResult,
    Deque,
    Entry,
    Event,
    Follower,
    Hash,
    Job,
    JobStatus,
    LocalCluster,
    Lock,
    Map,
    PutResult,
    SecretText,
    Set,
    SortedSet,
    Stream,
    StreamEntry,
    StreamId,
    Transaction,
    Watch,
    WorkQueue,
    errors,
)
from zkv.client.collections.factories import BlockingCollections
from zkv.client.operations import KeyOperations, Operations
from zkv.client.options import ClientBase
from zkv.client.pipelines import Pipeline
from zkv.client.plans import Handle
from zkv.client.ranges import RangeOperations
from zkv.client.recipes.mirrors import Mirror
from zkv.client.recipes.queues.transactional import TransactionQueue
from zkv.client.scan import ScanOperations

HEAD: Final = """\
# Python reference

<!-- Made by `make reference`; do not edit. -->

This page summarizes the public names of `zkv`; [the client guide](../guide/client.md) introduces them. `help()`, as in
`help(zkv.Client.put)`, shows the full description of each, with the types of the arguments, the errors and examples.

A key is a `str`, `bytes` or a [tuple](../guide/ordered-keys.md). Names that end in `_s` are in seconds; such arguments
accept a number or a `timedelta`.
"""

ASYNC: Final = """\
`AsyncClient` has the same constructor, methods and errors as [`Client`](#client). Tasks may share it, and it is bound
to the loop in which it is first used. Its methods return coroutines, except for these, which return immediately:

- `pipeline()`: use the `AsyncPipeline` with `async with`, or call `await p.execute()`.
- `scan()`: iterate with `async for`.
- `lock()`, `watch()`, `queue()` and the collections return an `AsyncLock`, `AsyncWatch`, `AsyncWorkQueue`, `AsyncHash`,
  `AsyncDeque`, `AsyncSet`, `AsyncSortedSet` or `AsyncStream`. Await their methods, and use `async with` and
  `async for`. A watch starts when its block is entered or the first event is requested. A stream's `follow()` returns
  an `AsyncFollower`, and `queue()` in a transaction an `AsyncTransactionQueue`.
- `ephemeral()` and `mirror()`: use the result, such as an `AsyncMirror`, with `async with`.
- `stats()`.

The function of `transact` receives an `AsyncTransaction`, which has the methods of `Transaction` as coroutines. `Map`
has no asynchronous version.
"""

PIPELINE: Final = """\
A pipeline has the methods of [`Client`](#client) for one key and for collections. They take the same arguments,
except for `read`, `timeout_s` and `ack`. Each returns a [`Handle`](#handle) for its result.
"""

TRANSACTION: Final = "It has the collections of [`Client`](#client), and these methods:"

LIKE_CLIENT: Final = ("get", "mget", "exists", "kind", "ttl", "getset", "incr", "append")
"""The methods of a transaction that return what the client's do."""
TRANSACTION_KEYS: Final = f"""\
`{"`, `".join(LIKE_CLIENT)}` work like the client's, without `read`,
`timeout_s` and `ack`. `mget` takes only the keys and a default."""

COLLECTIONS: Final = "`Hash`, `Deque`, `Set`, `SortedSet` and `Stream` have these methods, in addition to their own:"
AS_IN_PYTHON: Final = "A method without a description works as in Python's own types, and `contains` as `in`."

IN_EVERY_COLLECTION: Final = ["length", "clear"]

LIKE_BUILT_IN: Final = {
    Hash: ("get", "contains", "setdefault", "pop", "popitem"),
    Deque: ("index", "count", "remove"),
    Set: ("remove", "contains", "copy"),
    SortedSet: ("contains",),
}
"""The methods that do what Python's own types do. The page lists them without a description."""

TRANSACTION_QUEUE: Final = """\
`put`, `put_many`, `add`, `get`, `cancel` and `done` take the same arguments as those of [`WorkQueue`](#workqueue).
Their changes take effect when the transaction commits. `done` returns None.
"""

LOCAL_CLUSTER: Final = """\
The arguments work like the [flags of `zkv start`](settings.md), but the default `port` is any free one, and the data is
in memory only unless `data_dir` is given. `settings` are cluster settings by name, such as `shards=64` or
`eviction="lru"`.

The attribute `manager` is the manager's endpoint, which stays the same after a restart, and `gateway_url` that of the
gateway. For the pytest fixtures, see [the testing guide](../guide/testing.md).
"""

OPTIONS: Final = """\
[The client guide](../guide/client.md) explains the options, apart from those below. Any call may raise a
[`ZkvError`](#errors).
"""

ONE_KEY: Final = """\
Each of these methods also takes the keyword argument `timeout_s`, and each that writes takes `ack`. With `as_integer`,
`incr` counts like Redis: in signed 64-bit ints, also from decimal text or a whole float.
"""

MANY_KEYS: Final = "Each of these methods also takes the keyword argument `timeout_s`."

OPTIONS_NOT_IN_GUIDE: Final = ("subscribe", "secret", "on_call")

GUIDES: Final[dict[type, tuple[int, str]]] = {
    Follower: (1, "[Streams](../guide/streams.md#following)"),
    StreamId: (1, "[Streams](../guide/streams.md#ids)"),
    SecretText: (1, "[Secrets](../guide/client.md#secrets)"),
    Lock: (1, "[Locks](../guide/client.md#locks)"),
    Watch: (1, "[Watching and waiting](../guide/client.md#watching-and-waiting)"),
    WorkQueue: (2, "[A work queue](../guide/recipes.md#a-work-queue)"),
    Job: (2, "[A work queue](../guide/recipes.md#a-work-queue)"),
    TransactionQueue: (1, "[Jobs in transactions](../guide/recipes.md#jobs-in-transactions)"),
    Mirror: (1, "[Settings in every process](../guide/recipes.md#settings-in-every-process)"),
}
"""Class -> how many paragraphs of its docstring the page shows, and a link to the guide that says the rest."""

RESULTS: Final = (PutResult, DeleteResult, Entry, Event, CollectionInfo, StreamEntry, JobStatus, CallReport)
Section = list[str]


def to_markdown() -> str:
    """Return the text of docs/reference/api.md."""
    single_key = [name for name in vars(KeyOperations) if not name.startswith("_")]
    multi_key = [
        name for name in (*vars(Operations), *vars(RangeOperations), *vars(ScanOperations)) if not name.startswith("_")
    ]
    others = [name for name in _public(Client) if name not in {*single_key, *multi_key, "locate"}]
    client = [
        *_class(Client, _prose(_introduction(Client))[:1], _options(ClientBase)),
        "### One key",
        ONE_KEY,
        *_methods(Client, single_key, shared=("timeout_s", "ack")),
        "### Many keys",
        MANY_KEYS,
        *_methods(Client, [name for name in multi_key if name != "locate"], shared=("timeout_s",)),
        "### More",
        *_methods(Client, [*others, "locate"]),
    ]
    sections = {
        "Client": client,
        "AsyncClient": ["## AsyncClient", ASYNC],
        "Pipeline": [
            *_class(Pipeline, _doc(Pipeline), [PIPELINE], signature=False),
            *_methods(Pipeline, ["execute", "expect"]),
        ],
        "Handle": [*_class(Handle, _doc(Handle), signature=False), *_methods(Handle, _public(Handle))],
        "Transaction": [
            *_class(Transaction, _doc(Transaction), [TRANSACTION_KEYS, TRANSACTION], signature=False),
            *_methods(
                Transaction,
                [name for name in _public(Transaction) if name not in (*vars(BlockingCollections), *LIKE_CLIENT)],
            ),
        ],
        "Collections": ["## Collections", COLLECTIONS, *_methods(Hash, IN_EVERY_COLLECTION), AS_IN_PYTHON],
        **{cls.__name__: _collection(cls) for cls in (Hash, Deque, Set, SortedSet, Stream)},
        **{
            cls.__name__: [*_class(cls, _summary(cls), signature=False), *_methods(cls, _public(cls))]
            for cls in (Follower, Lock, Watch, WorkQueue)
        },
        "StreamId": _class(StreamId, _summary(StreamId), signature=False),
        "Job": _class(Job, _summary(Job), signature=False),
        "TransactionQueue": _class(TransactionQueue, _summary(TransactionQueue), [TRANSACTION_QUEUE], signature=False),
        "Mirror": [
            *_class(Mirror, _summary(Mirror), signature=False),
            *_methods(Mirror, ["wait_for", "age_s", "close"]),
        ],
        "Map": _class(Map, _doc(Map)),
        "SecretText": _class(SecretText, _summary(SecretText)),
        "Results": ["## Results", *(line for kind in RESULTS for line in _result(kind))],
        "Errors": _errors(),
        "LocalCluster": [
            *_class(LocalCluster, _doc(LocalCluster), [LOCAL_CLUSTER]),
            *_methods(LocalCluster, _public(LocalCluster)),
        ],
    }
    parts = [HEAD, *(part for section in sections.values() for part in section)]
    return "\n\n".join(part.strip("\n") for part in parts if part.strip()) + "\n"


# --- classes -------------------------------------------------------------------------------------------------------


def _class(cls: type, *about: Section, signature: bool = True) -> Section:
    parts = [f"## {cls.__name__}"]
    if signature:
        parts.append(f"`{_signature(cls.__name__, inspect.signature(cls))}`")
    return parts + [part for section in about for part in section]


def _collection(cls: type) -> Section:
    """Format a kind of collection, without the methods that all kinds have."""
    names = [name for name in _public(cls) if hasattr(cls.__bases__[0], name) and name not in IN_EVERY_COLLECTION]
    return [*_class(cls, _doc(cls), signature=False), *_methods(cls, names)]


def _introduction(cls: type) -> str:
    """Return a client's docstring without the options, which both clients share."""
    return (cls.__doc__ or "").partition("Args:")[0]


def _options(cls: type) -> Section:
    """Format the `Args:` of a class's docstring that the guide omits as a list, with the first sentence of each."""
    arguments = inspect.cleandoc(cls.__doc__ or "").partition("Args:\n")[2].partition("\n\n")[0]
    texts = dict(re.findall(r"(?m)^ {4}(\w+): (.*(?:\n {5,}.*)*)", arguments))
    items = []
    for name in OPTIONS_NOT_IN_GUIDE:
        first_sentence = " ".join(texts[name].split()).partition(". ")[0].removesuffix(".")
        items.append(f"- `{name}`: {first_sentence}.")
    return [OPTIONS, "\n".join(items)]


def _summary(cls: type) -> Section:
    """Return the beginning of a class's docstring, with a link to its guide."""
    paragraphs, link = GUIDES[cls]
    return ["\n".join([*_doc(cls)[:paragraphs], f"See {link}."])]


def _result(cls: type) -> Section:
    """Format a NamedTuple, with the docstrings of its fields."""
    fields = []
    for node, following in _neighbours(_parsed(cls).body):
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            about = following.value.value if _is_text(following) else ""
            fields.append(f"- `{node.target.id}: {ast.unparse(node.annotation)}`" + (f": {about}" if about else ""))
    return [f"### {cls.__name__}", *_doc(cls), "\n".join(fields)]


def _errors() -> Section:
    return ["## Errors", *_doc(errors)[1:2], "### ZkvError", *_doc(errors.ZkvError)]


# --- methods -------------------------------------------------------------------------------------------------------


def _public(cls: type) -> list[str]:
    """Return the public methods and properties in source order."""
    found = []
    for name in dir(cls):
        thing = getattr(cls, name)
        function: Any = thing.fget if isinstance(thing, property) else inspect.unwrap(thing)
        home = getattr(function, "__module__", None) or ""
        if not name.startswith("_") and home.startswith("zkv.") and hasattr(function, "__code__"):
            found.append((home, function.__code__.co_firstlineno, name))
    return [name for _, _, name in sorted(found)]


def _methods(cls: type, names: list[str], shared: Collection[str] = ()) -> Section:
    """Format methods and properties as a list, with the first paragraph of each docstring.

    The signatures omit the `shared` parameters, which the text above the list names.
    """
    items = []
    for name in names:
        thing = getattr(cls, name)
        if isinstance(thing, property):
            signature = f"{name}: {thing.fget.__annotations__['return']}"
        else:
            signature = _signature(name, inspect.signature(thing), shared)
            signature += "" if (result := _result_type(cls, name)) in ("None", "Any") else f" -> {result}"
        about = "" if name in LIKE_BUILT_IN.get(cls, ()) else f": {' '.join(_doc(thing)[0].split())}"
        items.append(f"- `{signature}`{about}")
    return ["\n".join(items)]


def _signature(name: str, signature: inspect.Signature, omitted: Collection[str] = ()) -> str:
    """Format a call without `self` and annotations. A default that is a bare object() means "not given"."""
    parameters = [
        parameter.replace(annotation=parameter.empty)
        for parameter in signature.parameters.values()
        if parameter.name not in ("self", *omitted)
    ]
    return name + re.sub(r"<object object at \w+>", "...", str(inspect.Signature(parameters)))


def _result_type(cls: type, name: str) -> str:
    """Return the result type of a method, or the union of those of its overloads."""
    overloads = [
        part
        for node in ast.walk(_parsed(cls))
        if isinstance(node, ast.FunctionDef) and node.name == name and node.returns
        if "overload" in map(ast.unparse, node.decorator_list)
        for part in re.split(r" \| (?![^\[]*\])", ast.unparse(node.returns))
    ]
    return " | ".join(dict.fromkeys(overloads)) or str(inspect.signature(getattr(cls, name)).return_annotation)


# --- docstrings ----------------------------------------------------------------------------------------------------


def _doc(thing: Any) -> Section:
    return _prose(thing.__doc__ or "")


def _prose(text: str) -> Section:
    """Split a docstring into paragraphs. Omit examples and the text that introduces them, and fence diagrams."""
    parts: Section = []
    for paragraph in re.split(r"\n\s*\n", inspect.cleandoc(text)):
        if "─" in paragraph:
            parts.append(f"```text\n{textwrap.dedent(paragraph)}\n```")
        elif ">>> " not in paragraph and not paragraph.startswith((" ", "with ")):
            parts.append(paragraph)
        elif parts and parts[-1].endswith(":"):
            parts.pop()
    return parts


def _parsed(cls: type) -> ast.ClassDef:
    node = ast.parse(textwrap.dedent(inspect.getsource(cls))).body[0]
    assert isinstance(node, ast.ClassDef)
    return node


def _neighbours(nodes: list[ast.stmt]) -> Iterator[tuple[ast.stmt, Any]]:
    return zip(nodes, [*nodes[1:], None], strict=True)


def _is_text(node: Any) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


if __name__ == "__main__":
    print(to_markdown(), end="")
