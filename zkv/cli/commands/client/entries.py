"""Read keys and print their values or the first items of their collections, for `get` and `mget`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import click

from zkv.cli.common.client_context import ClientContext, exit_missing
from zkv.core.protocol.collections import KIND_NAMES, Header, header_of
from zkv.errors import ZkvError
from zkv.text.key_lines import Key, key_text
from zkv.text.render import as_text, collection_text

TYPE_CHECKING = False
if TYPE_CHECKING:
    from zkv import ReadMode
    from zkv.client import Client, Entry

_ITEM_CHARS: Final = 200
"""The text of an item of a collection is shortened to this length."""

verbose_option = click.option("-v", "--verbose", is_flag=True, help="Also print the value's type and version.")


class _Collection(NamedTuple):
    """What `get` shows of a collection."""

    kind: str
    length: int
    items: list[Any]

    def __repr__(self) -> str:
        more = ["…"] if len(self.items) < self.length else []
        return f"<{collection_text(self.kind, self.length)}: {', '.join([*map(_item_text, self.items), *more])}>"


def _item_text(item: Any) -> str:
    text = as_text([item])[1:-1]  # with quotes, so that the items can be told apart
    return text if len(text) <= _ITEM_CHARS else text[:_ITEM_CHARS] + "…"


def _with_items(kv: Client, key: Key, result: Any, decode: Callable[[Any], Any]) -> Any:
    """If a result is an entry with a `Header`, return it with a `_Collection` instead, or the error of reading that."""
    from zkv.client.internal.items import first_items

    header = getattr(result, "value", None)
    if not isinstance(header, Header):
        return result
    try:
        items = first_items(kv, key, header.kind, decode)
    except ZkvError as error:
        return error
    return result._replace(value=_Collection(KIND_NAMES[header.kind], header.length, items))


def show_entries(context: ClientContext, keys: list[Key], verbose: bool, read: ReadMode | None) -> None:
    """Read the keys and print a line for each. Exit with status 1 if one of them does not exist."""
    results: list[Any]
    found_all = True
    with context.client(each=keys) as kv:
        from zkv.client.internal.clients import codec_of, set_codec  # opening the client has imported it

        codec = codec_of(kv)
        decode = codec.decode
        if not context.raw:  # a collection has no raw value
            set_codec(kv, codec._replace(decode=lambda stored, *default: header_of(stored) or decode(stored, *default)))
        if read in (None, "primary"):
            # mget() does not return the server that replied, which is part of the output.
            with kv.pipeline(return_exceptions=True) as pipeline:
                for key in keys:
                    pipeline.entry(key)
            results = pipeline.results
        else:  # pipelines can only read from primaries
            results = [kv.entry(key, read=read) for key in keys]
        results = [_with_items(kv, key, result, decode) for key, result in zip(keys, results, strict=True)]

    def show(key: Key, entry: Entry | None) -> None:
        nonlocal found_all
        if entry is None:
            found_all = False
            context.show_missing(key)
            return
        kind = type(entry.value).__name__
        fields = {"value": entry.value}
        if isinstance(entry.value, _Collection):
            kind = entry.value.kind
            fields = {"collection": kind, "length": entry.value.length, "items": entry.value.items}
        more = f", {kind}, version {entry.version}" if verbose else ""
        context.show(
            f"{key_text(key)}, {as_text(entry.value)}, {entry.server}{more}",
            key=key,
            found=True,
            **fields,
            server=entry.server,
            version=entry.version,
        )

    context.show_all(keys, results, show)
    if not found_all:
        exit_missing()
