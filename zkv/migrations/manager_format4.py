"""Convert manager state of format 4, which has one SQLite table for each kind of record, into pages.

Invariant: the file holds either the complete old state or the complete new state. The caller runs `migrate` inside one
transaction, so a crash or a full disk leaves format 4 in place, and the next start repeats the migration.

Format 4 does not record a member's network stack, so the manager cannot prove such a member dead by probing its port
(SAFETY 32). An operator removes it with `zkv admin declare-dead`.
"""

from __future__ import annotations

import json
import sqlite3
from typing import Final

from zkv.core.manager.effects import OperatorEvent, Persist, StoredState
from zkv.core.manager.event_log import EVENTS_KEPT
from zkv.core.manager.state.pages import DamagedState, StatePages
from zkv.core.protocol.wire import UNPARSABLE, unpack_u64
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Member, Shard, ShardMap
from zkv.errors import UsageError
from zkv.migrations.old_formats import chosen_settings

FORMAT: Final = "4"
TABLES: Final = ("meta", "members", "shards", "filled", "events")
_UNPARSABLE: Final[tuple[type[Exception], ...]] = (*UNPARSABLE, LookupError)


def migrate(db: sqlite3.Connection) -> bool:
    """Populate the `pages` table from the old tables, and then drop them. Return whether that was needed.

    Dropping them makes the release that wrote format 4 reject the file instead of using an outdated shard map. Raises
    DamagedState, or SettingError if this version does not accept the stored settings.
    """
    if db.execute("SELECT 1 FROM pages WHERE name = 'cluster'").fetchone():
        return False  # a release that ignored format 4 has stored a newer cluster in the same file
    meta = dict(db.execute("SELECT key, value FROM meta"))
    try:
        pages = {}
        if "cluster" in meta:
            pages = StatePages({}).write([Persist(None, _stored(db, meta)), *_events(db)])
        if "ports" in meta:
            pages["ports"] = b"%d %d" % tuple(map(int, meta["ports"].split()))
    except UsageError:
        raise
    except _UNPARSABLE as error:
        raise DamagedState(f"cannot parse its format {FORMAT} tables ({error!r})") from error
    db.executemany("REPLACE INTO pages VALUES (?, 1, ?)", pages.items())
    for table in TABLES:
        db.execute(f"DROP TABLE {table}")
    return True


def _stored(db: sqlite3.Connection, meta: dict[str, str]) -> StoredState:
    cluster = int(meta["cluster"], 16)
    version = int(meta["version"])
    settings = ClusterSettings.from_wire(chosen_settings(json.loads(meta["settings"])))
    rows = db.execute("SELECT boot, name, endpoint, zone, weight, state, draining FROM members")
    members = {row[0]: Member(*row)._replace(draining=bool(row[6])) for row in rows}
    shards = _shards(db, settings.shards if version else 0)
    filled: dict[int, frozenset[int]] = {}
    for shard, learner in db.execute("SELECT shard, learner FROM filled"):
        filled[shard] = filled.get(shard, frozenset()) | {learner}
    return StoredState(
        cluster,
        settings,
        ShardMap(cluster, version, members, shards),
        layout=meta.get("layout", ""),
        resets=int(meta.get("resets", 0)),
        backfilled=filled,
        factors=json.loads(meta.get("factors", "{}")),
    )


def _shards(db: sqlite3.Connection, expected: int) -> tuple[Shard, ...]:
    shards = {}
    query = "SELECT number, epoch, changed, born, withheld, replicas, learners, wait FROM shards"
    for number, epoch, changed, born, withheld, *boots in db.execute(query):
        replicas, learners, wait = (tuple(unpack_u64(column)) for column in boots)
        shards[number] = Shard(epoch, changed, replicas, learners, wait, born, bool(withheld))
    return tuple(shards[number] for number in range(expected))


def _events(db: sqlite3.Connection) -> list[OperatorEvent]:
    rows = db.execute("SELECT kind, text, data, number, time_ms FROM events ORDER BY number").fetchall()
    return [
        OperatorEvent(kind, text, json.loads(data), number, time_ms)
        for kind, text, data, number, time_ms in rows[-EVENTS_KEPT:]
    ]
