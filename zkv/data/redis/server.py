"""Connects to a Redis server or a Redis Cluster, and finds out about it with whatever commands the user may send.

The usual read-only user (`+@read +@connection`) has no INFO, so every use of that command has a substitute.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final
from urllib.parse import urlsplit

from zkv.errors import UsageError, ZkvError

_DATABASES: Final = 256
"""The number of databases that are looked at without INFO. Redis has 16 by default."""
_ADVICE: Final = {
    "Hostname mismatch|address mismatch": "use the name in the certificate, or add ssl_check_hostname=false to the URL",
    "CERTIFICATE_VERIFY_FAILED": "add ?ssl_ca_certs=FILE to the URL, with the certificate of the server or its issuer",
    "certificate required": "add ssl_certfile=FILE and ssl_keyfile=FILE to the URL, with the client's certificate",
    "no permissions": "the user needs +@read +@connection",
    "Cluster mode is not enabled": "the user needs +cluster|slots",  # redis-py's words for any refusal of that command
    "": "check the address, and the password in the URL or in REDISCLI_AUTH",
}
"""By a pattern in the text of an error, what to do about it."""

Command = Sequence[Any]


class RedisServer:
    """An open connection. Its methods raise the errors of redis-py, which `connect` converts."""

    def __init__(
        self, client: Any, pool: Any, *, has_field_ttls: bool | None, other_databases: dict[int, int] | None
    ) -> None:
        self._client = client
        self.pool = pool
        """The pool of redis-py for the server that the URL names."""
        self.has_field_ttls = has_field_ttls
        """Whether the fields of hashes can expire; None if the user may not ask."""
        self.other_databases = other_databases
        """The number of keys in each other database that has some; None if the user may not ask."""

    def keys(self, pattern: str | None, count: int) -> Iterator[bytes]:
        """Yield the keys that match, some of them perhaps twice."""
        yield from self._client.scan_iter(match=pattern, count=count)

    def ask(self, commands: Sequence[Command]) -> list[Any]:
        """Send commands of the form (method of redis-py, key, …) in one round trip, and return their replies.

        A reply is None if the key has another type or XINFO misses it or its group, and a PermissionError if the user
        may not read that key. MEMORY USAGE gives None for any error, because many providers disable it.
        """
        pipeline = self._client.pipeline(transaction=False)
        for method, *arguments in commands:
            getattr(pipeline, method)(*arguments)
        replies: list[Any] = pipeline.execute(raise_on_error=False) if commands else []
        for index, reply in enumerate(replies):
            if not isinstance(reply, Exception):
                continue
            if re.search("WRONGTYPE|NOGROUP|no such key", str(reply)) or commands[index][0] == "memory_usage":
                replies[index] = None
            elif "permissions to access" in str(reply):
                replies[index] = PermissionError()
            else:
                raise reply
        return replies


@contextmanager
def connect(url: str, timeout_s: float, *, failure: type[ZkvError] = ZkvError) -> Iterator[RedisServer]:
    """Yield the server at a URL. The errors of redis-py, also within the block, are raised as `failure`."""
    with open_client(url, timeout_s, "read from", failure) as (client, is_cluster), ExitStack() as stack:
        from redis import RedisCluster

        has_field_ttls = _has_field_ttls(client)
        others = {} if is_cluster else _other_databases(client)
        reader = stack.enter_context(RedisCluster.from_url(url, **_options(timeout_s))) if is_cluster else client
        # redis-py would return the fields of an entry as a dict, although their names can repeat.
        for server in [reader.get_redis_connection(node) for node in reader.get_nodes()] if is_cluster else [reader]:
            server.set_response_callback("XRANGE", lambda reply, **_: reply)
        yield RedisServer(reader, client.connection_pool, has_field_ttls=has_field_ttls, other_databases=others)


@contextmanager
def open_client(
    url: str, timeout_s: float, action: str, failure: type[ZkvError] = ZkvError
) -> Iterator[tuple[Any, bool]]:
    """Yield a client of redis-py for one server, and whether that belongs to a cluster.

    The errors of redis-py, also within the block, are raised as `failure`. `action` is "read from" or "write to".
    """
    name = without_credentials(url)
    try:
        import redis
    except ImportError:
        raise UsageError(f"to {action} Redis, zkv needs redis-py: pip install 'zkv[redis]'") from None
    try:
        with ExitStack() as stack:
            try:
                client = stack.enter_context(redis.Redis.from_url(url, **_options(timeout_s)))
                is_cluster = _is_cluster(client)
            except (TypeError, ValueError):
                raise UsageError(f"the URL of {name} has an invalid option: see redis.from_url") from None
            if client.get_encoder().decode_responses:
                raise UsageError("decode_responses in the URL would prevent copying binary data: remove it")
            yield client, is_cluster
    except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
        advice = next(advice for pattern, advice in _ADVICE.items() if re.search(pattern, str(error)))
        raise failure(f"cannot {action} {name} ({str(error).rstrip('.')}): {advice}") from None


def _options(timeout_s: float) -> dict[str, Any]:
    return {
        "socket_timeout": timeout_s,
        "socket_connect_timeout": timeout_s,
        "password": os.environ.get("REDISCLI_AUTH"),  # the URL's password takes precedence
        "protocol": 2,  # supported by all versions of Redis
    }


def _is_cluster(client: Any) -> bool:
    from redis import ResponseError

    with suppress(ResponseError):
        return bool(client.info("cluster").get("cluster_enabled"))
    with suppress(ResponseError):
        return b"cluster" in client.execute_command("HELLO", 2)  # every user may send this, since Redis 6
    return False


def _has_field_ttls(client: Any) -> bool | None:
    from redis import ResponseError

    try:
        client.execute_command("HPTTL", "key", "FIELDS", 1, "field")
    except ResponseError as error:  # errors about the key itself show that the command exists
        if re.search("unknown|unsupported", str(error), re.IGNORECASE):
            return False
        if "permissions to run" in str(error):
            return None
    return True


def _other_databases(client: Any) -> dict[int, int] | None:
    from redis import ResponseError

    own = int(client.get_connection_kwargs().get("db", 0))
    try:
        sizes = {int(name[2:]): about["keys"] for name, about in client.info("keyspace").items() if name[:2] == "db"}
    except ResponseError:
        pipeline = client.pipeline(transaction=False)
        for number in range(_DATABASES):
            pipeline.execute_command("SELECT", number).dbsize()
        replies = pipeline.execute(raise_on_error=False)
        client.connection_pool.disconnect()  # a new connection selects the URL's database again
        if any(isinstance(reply, Exception) for reply in replies[:2]):
            return None
        pairs = enumerate(zip(replies[::2], replies[1::2], strict=True))
        sizes = {number: size for number, (selected, size) in pairs if not isinstance(selected, Exception)}
    return {number: size for number, size in sizes.items() if size and number != own}


def without_credentials(url: str) -> str:
    """Validate a URL, and return it without user, password and options."""
    with suppress(ValueError):
        parts = urlsplit(url)
        is_tcp = parts.scheme in ("redis", "rediss") and parts.hostname and parts.port != 0
        # An @ after the host means that a password contains a character that ends the host part.
        is_valid = re.fullmatch(r"(/[0-9]*)?", parts.path) if is_tcp else parts.scheme == "unix"
        if is_valid and "@" not in parts.path + parts.query + parts.fragment:
            return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
    raise UsageError(
        "the URL is invalid: use redis://[USER:PASSWORD@]HOST[:PORT][/DB], rediss://… or unix://PATH, and "
        "percent-encode special characters in the password"
    )
