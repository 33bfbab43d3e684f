"""Do the work of one of zkv's bulk commands on Redis, as a short program with redis-py would.

Usage: redis_bulk.py PORT COMMAND FILE KIND, where KIND is "values" or "hashes". It runs as a process of its own, so
that both sides pay for the start of Python. It imports nothing from this repository.
"""

from __future__ import annotations

import json
import pickle
import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any, Final

import redis

BATCH: Final = 1000
REPLICAS: Final = 2


def pages(link: Any) -> Iterator[list[Any]]:
    keys = link.scan_iter("key:*", BATCH)
    while page := list(islice(keys, BATCH)):
        yield page


def read(link: Any, command: str, keys: list[Any]) -> list[Any]:
    pipeline = link.pipeline(transaction=False)
    for key in keys:
        pipeline.execute_command(command, key)
    return list(pipeline.execute())


def export(link: Any, file: Path, kind: str) -> None:
    with file.open("w") as lines:
        for keys in pages(link):
            values = link.mget(keys) if kind == "values" else read(link, "HGETALL", keys)
            for key, value, ttl_ms in zip(keys, values, read(link, "PTTL", keys), strict=True):
                print(json.dumps({"key": key, "value": value, "ttl_ms": ttl_ms}), file=lines)


def import_(link: Any, file: Path, kind: str) -> None:
    with file.open() as lines:
        while entries := list(map(json.loads, islice(lines, BATCH))):
            pipeline = link.pipeline(transaction=False)
            for entry in entries:
                if kind == "values":
                    pipeline.set(entry["key"], entry["value"])
                else:
                    pipeline.hset(entry["key"], mapping=entry["value"])
            pipeline.wait(REPLICAS, 0).execute()


def dump(link: Any, file: Path, _: str) -> None:
    file.write_bytes(pickle.dumps([dict(zip(keys, read(link, "DUMP", keys), strict=True)) for keys in pages(link)]))


def load(link: Any, file: Path, _: str) -> None:
    for page in pickle.loads(file.read_bytes()):
        pipeline = link.pipeline(transaction=False)
        for key, serialized in page.items():
            pipeline.restore(key, 0, serialized, replace=True)
        pipeline.wait(REPLICAS, 0).execute()


def scan(link: Any, _: Path, kind: str) -> None:
    for keys in pages(link):
        values = link.mget(keys) if kind == "values" else read(link, "HLEN", keys)
        for key, value in zip(keys, values, strict=True):
            print(key, value)


def flush(link: Any, _: Path, __: str) -> None:
    for keys in pages(link):
        link.pipeline(transaction=False).unlink(*keys).wait(REPLICAS, 0).execute()


def main(port: str, command: str, file: str, kind: str) -> None:
    functions = {"export": export, "import": import_, "dump": dump, "load": load, "scan": scan, "flush": flush}
    with redis.Redis("127.0.0.1", int(port), decode_responses=command not in ("dump", "load")) as link:
        functions[command](link, Path(file), kind)


if __name__ == "__main__":
    main(*sys.argv[1:])
