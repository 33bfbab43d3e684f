"""The steps of `zkv import`, which stages a file or the keys of Redis as a source, and loads that."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import click

from zkv.cli.common.client_context import ClientContext, decode_argument
from zkv.cli.common.dump_context import STDIO, open_input, read_time
from zkv.cli.common.loads import (
    confirm_load,
    describe_early_trims,
    describe_late_keys,
    describe_skipped,
    eviction_lines,
    reporting_failure,
    warn_of_offset,
)
from zkv.cli.common.output import echo
from zkv.cli.common.progress_line import counter
from zkv.core.settings import ClusterSettings
from zkv.data.csv.rows import read_csv
from zkv.data.dump_source.selection import is_coordination_entry
from zkv.data.importing.records import BadInput, ReadOptions, Record, starts_key, ttl_to_ms
from zkv.data.importing.source import ImportSource
from zkv.data.importing.text_input import TextInput
from zkv.data.json.lines import format_line, read_json
from zkv.data.loading.room import Existing, RoomCheck
from zkv.data.loading.times import ClusterTime
from zkv.data.loading.writing import load
from zkv.data.redis.reader import RedisReader
from zkv.data.staging import temporary_database
from zkv.data.tally import Loaded, LoadTally
from zkv.errors import Unavailable, UsageError, ZkvError
from zkv.runtime.client.admin_link import AdminLink
from zkv.text.render import as_json, counted


class Import:
    """One run of the command, whose arguments are `options`."""

    def __init__(self, context: ClientContext, options: dict[str, Any]) -> None:
        self._context = context
        self._options = options
        self._reading = ReadOptions(*(options[name] for name in ReadOptions._fields))
        self._is_dry_run: bool = options["dry_run"]
        self._redis: RedisReader | None = None
        self._tally = LoadTally()
        self._fields: dict[str, Any] = {"dry_run": self._is_dry_run}
        """The JSON fields that are known so far, which an error has too."""
        self._notes: list[str] = []
        self._lacking = 0
        """The number of the input's keys that the cluster should have afterwards, and does not."""

    def run(self) -> bool:
        """Import the keys or only print them, print the summary, and return whether the import is complete."""
        is_url = bool(re.match(r"\w+://", self._options["source"]))
        check_options(self._options, is_url=is_url)
        with reporting_failure("import", self._tally, self._fields, json_=self._context.json), ExitStack() as stack:
            stack.enter_context(_reporting_input(self._fields))
            if is_url:
                self._redis = self._open_redis()
            self._fields["source"] = self._redis.name if self._redis else self._options["source"]
            if self._is_dry_run:
                source = self._stage(stack, None, date_ms=time.time_ns() // 10**6)
                loaded = _print_unexpired(source)
            else:
                settings, date_ms, offset_s = ask_manager(self._context)
                source = self._stage(stack, settings, date_ms)
                loaded = self._load(source, offset_s)
            self._print_summary(loaded, source.repeated)
        return not self._lacking

    def _open_redis(self) -> RedisReader:
        options = self._options
        timeout_s = redis_timeout_s(options)
        redis = RedisReader(options["source"], match=options["match"], binary=options["binary"], timeout_s=timeout_s)
        self._fields["skipped"] = redis.skipped
        return redis

    def _stage(self, stack: ExitStack, settings: ClusterSettings | None, date_ms: int) -> ImportSource:
        """Read and check the whole input, and return it as a source that is valid until `stack` closes."""
        redis = self._redis
        now_ms = ClusterTime(date_ms).now_ms
        namespace = self._context.named_namespace if self._is_dry_run else self._context.location.namespace
        records = redis.records(now_ms, self._notes) if redis else self._read_file(stack)
        duplicates = "last" if redis else self._options["duplicates"]  # SCAN may return a key twice
        source = ImportSource(stack.enter_context(temporary_database()), settings, now_ms, duplicates)
        adjust = _adjuster(namespace, self._options)
        locks = 0
        with counter("{:,} entries checked") as show:
            for number, record in enumerate(map(adjust, records), 1):
                if is_coordination_entry(record.key, record.value) and not self._options["with_locks"]:
                    locks += 1
                elif redis is None:
                    source.add(record)
                else:
                    cause = source.add_or_skip(record)  # unlike a file, the user cannot correct the input
                    if cause:
                        redis.skip(cause)
                show(number)
        source.finish()
        if redis:
            self._lacking += redis.left_out
        if not (source.keys or locks or self._fields.get("skipped")):
            self._notes.append("the source has no entries")
        if locks:
            self._notes.append(f"keys of locks and other coordination were left out (see --with-locks): {locks:,}")
        return source

    def _read_file(self, stack: ExitStack) -> Iterator[Record]:
        name = self._options["source"]
        text = TextInput(open_input(stack, name), name, self._reading, self._notes)
        read = read_csv if text.format == "csv" else read_json
        return read(text, self._reading, self._notes)

    def _load(self, source: ImportSource, offset_s: int) -> Loaded:
        """Check the room, ask for confirmation, and write. Cluster time is `offset_s` ahead of the date."""
        context = self._context
        if_absent = self._options["if_absent"]
        yes = self._options["yes"]
        self._tally.total = source.keys
        with context.open(subscribe=True) as kv, counter(f"{{:,}} of {source.keys:,} keys imported") as show:
            room = RoomCheck(kv, source, source.namespaces)
            room.require(if_absent=if_absent)
            existing = Existing() if if_absent or yes else room.count_existing()
            losses = describe_early_trims(source, offset_s)
            if self._redis:
                losses += self._redis.losses()
            may_overwrite = confirm_load(
                "import",
                context.manager,
                existing.overwritten,
                losses,
                if_absent=if_absent,
                yes=yes,
                json_=context.json,
            )
            loaded = load(kv, source, if_absent=not may_overwrite, show=show, tally=self._tally)
            evictions = room.evictions()
        self._fields |= evictions._asdict()
        self._notes += eviction_lines(evictions)
        late = 0 if if_absent or may_overwrite else max(0, loaded.kept - existing.spared)
        if late:
            self._notes.append(describe_late_keys(late))
        self._lacking += late + (evictions.missing or 0)
        return loaded

    def _print_summary(self, loaded: Loaded, repeated: int) -> None:
        if self._lacking:
            self._notes.append(f"the import is incomplete: it lacks {counted(self._lacking, 'key')} of the source")
        self._fields.update(
            ok=not self._lacking, keys=loaded.keys, expired=loaded.expired, kept=loaded.kept, duplicates=repeated
        )
        if self._context.json:
            echo(as_json({**self._fields, "notes": self._notes}), err=self._is_dry_run)
            return
        name = "standard input" if self._fields["source"] == STDIO else self._fields["source"]
        verb = "would be imported" if self._is_dry_run else "imported"
        skipped = describe_skipped(
            {"expired": loaded.expired, "already present": loaded.kept, "repeated in the source": repeated}
        )
        summary = f"{counted(loaded.keys, 'key')} {verb} from {name}{skipped}"
        echo("\n  ".join([summary, *self._notes]), err=self._is_dry_run)


@contextmanager
def _reporting_input(fields: dict[str, Any]) -> Iterator[None]:
    """Add the line of refused input to the fields of the JSON error, and explain a lack of memory."""
    try:
        yield
    except BadInput as error:
        fields["line"] = error.line
        raise
    except MemoryError:
        raise ZkvError("an entry of the source needs more memory than is available: split it") from None


def check_options(options: dict[str, Any], *, is_url: bool) -> None:
    """Raise a usage error for an option that does not apply to the kind of source."""
    reading = ReadOptions(*(options[name] for name in ReadOptions._fields))
    for name in reading._fields if is_url else ("match", "binary"):
        if options[name] != reading._field_defaults.get(name) and (is_url or options[name]):
            kind = "a Redis URL" if is_url else "a file"
            raise click.UsageError(f"--{name.replace('_', '-')} does not apply to {kind}: remove it")
    if reading.as_dict and reading.value_column:
        raise click.UsageError("--as-dict and --value-column cannot be used together")


def redis_timeout_s(options: dict[str, Any]) -> float:
    """Return how long to wait for each reply of Redis."""
    return float(min(options["timeout"] or 5.0, 3600.0))


def key_prefix_of(options: dict[str, Any]) -> str:
    """Return --key-prefix. Raises UsageError."""
    prefix = decode_argument(options["key_prefix"])
    if isinstance(prefix, bytes):
        raise UsageError(f"--key-prefix {prefix!r} is not valid text: use UTF-8")
    return prefix


def ask_manager(context: ClientContext) -> tuple[ClusterSettings, int, int]:
    """Return the cluster's settings, the date, and by how many seconds cluster time is ahead of the date.

    A newly started manager must first learn the time from the nodes.
    """
    with AdminLink(context.location.managers, timeout_s=min(context.timeout_s, 60.0)) as link:
        settings = link.settings()
        now = read_time(link, context.timeout_s)
    if not now.cluster_ms:
        raise Unavailable(f"the manager has not learned the cluster time in {context.timeout_s:g} s")
    warn_of_offset(now.offset_s)
    return settings, now.to_date(now.cluster_ms), now.offset_s


def _adjuster(namespace: str | None, options: dict[str, Any]) -> Callable[[Record], Record]:
    """Return a function that applies the namespace, --key-prefix and --ttl to a record."""
    prefix = key_prefix_of(options)
    ttl_ms = 0 if options["ttl_s"] is None else ttl_to_ms(options["ttl_s"])

    def prefixed(key: Any) -> Any:
        if isinstance(key, tuple):
            return (*map(prefixed, key[:1]), *key[1:])
        return prefix + key if isinstance(key, str) else prefix.encode() + key

    def adjust(record: Record) -> Record:
        if namespace and record.namespace not in (None, namespace):
            cause = f"the entry is in the namespace {record.namespace!r}, not {namespace!r}"
            raise BadInput(f"{cause}: import without a namespace, or export only one", record.line)
        return record._replace(
            key=prefixed(record.key),
            namespace=record.namespace or namespace,
            ttl_ms=0 if record.expires_ms else record.ttl_ms or ttl_ms,
        )

    return adjust


def _print_unexpired(source: ImportSource) -> Loaded:
    """Print the records that have not expired, and count the keys as if these had been loaded."""
    now_ms = source.now_ms()
    printed = 0
    for record in source.records():
        if not 0 < record.expires_ms <= now_ms:
            sys.stdout.buffer.write(format_line(record))
            printed += starts_key(record)
    sys.stdout.flush()
    return Loaded(keys=printed, expired=source.keys - printed)
