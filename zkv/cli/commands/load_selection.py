"""Which keys of a dump `zkv admin load` writes: parses the options, and checks them against the dump."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

import click

from zkv.cli.common.client_context import decode_argument, decode_tuple
from zkv.cli.common.dump_context import describe_namespaces
from zkv.client.internal.keys import checked_key, checked_prefix, reject_pattern
from zkv.client.internal.queues import QueueKeys
from zkv.core.key_names import name_of
from zkv.data.dump_source.checks import missing_keys
from zkv.data.dump_source.selection import Selection
from zkv.data.dump_source.source import DumpSource
from zkv.data.format.summary import DumpSummary
from zkv.errors import UsageError
from zkv.text.key_lines import Key, is_quoted, parse_key

KEYS_SHOWN: Final = 10


def parse_selection(
    prefix: str, keys: Sequence[str], queues: Sequence[str], *, of_tuples: bool, of_bytes: bool
) -> Selection:
    """Return the selection that the options for keys describe. Raises UsageError."""

    def typed(key: str | bytes) -> str | bytes:
        return key.encode() if of_bytes and isinstance(key, str) else key

    def parse(text: str) -> Key:
        if of_tuples:
            return decode_tuple(text)
        return typed(parse_key(text) if is_quoted(text) else decode_argument(text))

    if prefix and (keys or queues):
        raise click.UsageError("--prefix cannot be combined with --key or --queue: run one load for each")
    has_strings = (prefix or keys) and not of_tuples
    if of_bytes and not has_strings:
        raise click.UsageError("--bytes needs --key or --prefix, and cannot be combined with --tuple")
    if keys or queues:
        named = [checked_key(parse(text)) for text in keys] + [QueueKeys(name).collection for name in queues]
        return Selection(keys=frozenset(named))
    start = checked_prefix(decode_tuple(prefix)) if of_tuples else typed(decode_argument(prefix))
    reject_pattern(start)
    return Selection(start)


def select(file: str, dump: DumpSource, selection: Selection) -> DumpSource:
    """Return the selected part of a dump. Raises UsageError if it lacks a namespace or a key that was named."""
    namespace = _source_namespace(file, dump.contents, selection.namespace, selection.into)
    selected = replace(dump, selection=selection._replace(namespace=namespace))
    if selection.keys:
        missing = missing_keys(selected)
        if missing:
            raise UsageError(f"nothing matches {_describe_keys(missing)}: {describe_search(file, selected)}")
    return selected


def describe_selection(selection: Selection) -> list[str]:
    """Describe a selection for the event log."""
    parts = []
    if selection.into is not None:
        parts.append(f"namespace {selection.namespace!r}")
    if selection.prefix:
        parts.append(f"prefix {name_of(selection.prefix).key!r}")
    if selection.keys:
        parts.append(f"only {_describe_keys(selection.keys)}")
    return parts


def describe_search(file: str, dump: DumpSource) -> str:
    """Say where a selection was looked for, and which namespaces the dump has."""
    if not dump.contents.keys:
        return f"{file} has no keys"
    namespace = dump.selection.namespace
    where = f"the namespace {namespace!r}" if namespace else "the keys outside namespaces"
    text = f"searched {where}; the namespaces in {file} are {describe_namespaces(dump.contents.namespaces)}"
    has_others = dump.contents.namespaces.keys() - {namespace or ""}
    if has_others:
        text += ", of which --namespace selects one"
    return text


def _describe_keys(keys: Collection[str | bytes]) -> str:
    names = sorted(name_of(key).describe() for key in keys)
    text = ", ".join(names[:KEYS_SHOWN])
    if len(names) > KEYS_SHOWN:
        text += f" and {len(names) - KEYS_SHOWN} more"
    return text


def _source_namespace(file: str, contents: DumpSummary, namespace: str | None, into: str | None) -> str | None:
    """Return the namespace to load, or None for all. Raises UsageError."""
    held = describe_namespaces(contents.namespaces)
    if namespace is not None and contents.keys and namespace not in contents.namespaces:
        where = f"in the namespace {namespace!r}" if namespace else "outside namespaces"
        raise UsageError(f"{file} has no keys {where}: it has {held}")
    if namespace is None and into is not None:
        if len(contents.namespaces) > 1:
            raise UsageError(f"--into needs --namespace, because {file} has several: {held}")
        return next(iter(contents.namespaces), "")
    return namespace
