"""A register in etcd: one key for each page, and the head's revision as the version of all.

It takes three calls of etcd's JSON gateway, so the standard library does. (Of the clients on PyPI only etcd3gw is kept
up. It speaks to one member, and what matters here is when to give one up and turn to the next.)
"""

from __future__ import annotations

import json
import logging
import os
import re
import ssl
from base64 import b64decode, b64encode
from collections import deque
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, Final

from zkv.core.manager.election import HEAD
from zkv.core.manager.pages import Pages
from zkv.core.settings import split_endpoint
from zkv.errors import SettingError
from zkv.net.clock import now_s
from zkv.net.registers import Unanswered

logger = logging.getLogger("zkv.manager")

TRY_S: Final = 0.4
TRY_MOST_S: Final = 3.2
"""How long a member may take. That grows with each time-out, and shrinks again while answers are quick."""
HISTORY_SWAPS: Final = 100_000
"""If etcd remembers so many of our swaps, those of seven hours, nobody seems to compact it."""


class Etcd:
    """At `etcd://HOST:PORT,HOST:PORT/NAME`. Credentials are those of etcdctl's variables. Raises SettingError."""

    def __init__(self, url: str) -> None:
        found = re.fullmatch(r"etcd(s?)://([^/@\s]+)/([\w./-]+)", url)
        try:
            if found is None:
                raise SettingError(url)
            self._members = deque(split_endpoint(f"tcp://{member}") for member in found[2].split(","))
        except SettingError:
            hint = ", and a password belongs in ETCDCTL_USER=NAME:PASSWORD" * ("@" in url)
            raise SettingError(f"state must be etcd://HOST:PORT,HOST:PORT/NAME, with any NAME you like{hint}") from None
        self._prefix = f"/zkv/{found[3]}:"
        self._tls = _tls() if found[1] else None
        self._connection: HTTPConnection | None = None
        self._token = ""
        self._try_s = TRY_S
        self._swaps = self._old_revision = 0

    def read(self, *, whole: bool = True) -> tuple[int, Pages]:
        keys = {"key": self._key(""), "range_end": self._key("~")} if whole else {"key": self._key(HEAD)}
        rows = self._call("kv/range", keys).get("kvs", ())
        named = {b64decode(row["key"]).decode(errors="replace").removeprefix(self._prefix): row for row in rows}
        version = int(named[HEAD]["mod_revision"]) if HEAD in named else 0
        return version, {name: b64decode(row.get("value", "")) for name, row in named.items()}

    def swap(self, version: int, pages: Pages) -> int | None:
        assert HEAD in pages
        unchanged = {"key": self._key(HEAD), "target": "MOD", "result": "EQUAL", "mod_revision": version}
        puts = [{"request_put": {"key": self._key(name), "value": b64encode(pages[name]).decode()}} for name in pages]
        answer = self._call("kv/txn", {"compare": [unchanged], "success": puts})
        if not answer.get("succeeded"):
            return None
        revision = int(answer["header"]["revision"])
        if self._swaps % HISTORY_SWAPS == 0:
            self._check_history(revision)
        self._swaps += 1
        return revision

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def _check_history(self, revision: int) -> None:
        old, self._old_revision = self._old_revision, revision
        if old:
            with suppress(Unanswered):
                self._call("kv/range", {"key": self._key(HEAD), "revision": old})
                logger.warning("etcd keeps all its history, and fills up: give it --auto-compaction-retention 1h")

    def _key(self, name: str) -> str:
        return b64encode((self._prefix + name).encode()).decode()

    def _call(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Ask one member. After a failure the next call goes to the next one, and logs in anew: tokens end."""
        (host, port), began_s = self._members[0], now_s()
        try:
            if self._connection is None:
                self._connection = (
                    HTTPSConnection(host, port, timeout=self._try_s, context=self._tls)
                    if self._tls
                    else HTTPConnection(host, port, timeout=self._try_s)
                )
                self._log_in()
            elif self._connection.sock is not None:
                self._connection.sock.settimeout(self._try_s)
            answer = self._post(path, body)
        except (OSError, HTTPException, UnicodeError) as error:
            self.close()
            self._members.rotate(-1)
            if isinstance(error, TimeoutError):
                self._try_s = min(TRY_MOST_S, 1.5 * self._try_s)
            raise Unanswered(f"etcd at {host}:{port}: {getattr(error, 'strerror', None) or error}") from error
        self._try_s = min(TRY_MOST_S, max(TRY_S, 0.9 * self._try_s, 2 * (now_s() - began_s)))
        return answer

    def _log_in(self) -> None:
        self._token = ""
        if user := os.environ.get("ETCDCTL_USER"):
            name, _, password = user.partition(":")
            credentials = {"name": name, "password": os.environ.get("ETCDCTL_PASSWORD", password)}
            self._token = self._post("auth/authenticate", credentials)["token"]

    def _post(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        assert self._connection is not None
        headers = {"Authorization": self._token} if self._token else {}
        self._connection.request("POST", f"/v3/{path}", json.dumps(body).encode(), headers)
        response = self._connection.getresponse()
        text = response.read().decode(errors="replace")
        with suppress(ValueError, TypeError, LookupError):
            answer: dict[str, Any] = json.loads(text)
            if response.status == HTTPStatus.OK and "header" in answer:
                return answer
            raise HTTPException(answer["message"] + "; see ETCDCTL_USER" * ("user name" in answer["message"]))
        raise HTTPException(f"what answers there is not its client port (HTTP {response.status}: {text[:120]!r})")


def _tls() -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=os.environ.get("ETCDCTL_CACERT"))
        if certificate := os.environ.get("ETCDCTL_CERT"):
            context.load_cert_chain(certificate, os.environ.get("ETCDCTL_KEY"))
    except OSError as error:
        raise SettingError(f"ETCDCTL_CACERT, ETCDCTL_CERT or ETCDCTL_KEY cannot be used: {error}") from None
    return context
