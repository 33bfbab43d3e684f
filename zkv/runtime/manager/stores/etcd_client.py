"""A minimal etcd client, which chooses the member and the transport, authenticates, and adapts its timeout.

Each connection starts with the JSON gateway, and falls back to gRPC if the gateway cannot serve this client.

None of these clients serves all the configurations in `docs/operating/managers.md`:

- etcd3gw 2.8 cannot log in with a password, and speaks only to the gateway, which may be off.
- etcd-sdk-python 0.0.7 fails with a password unless there is TLS, and never renews its token.
- etcd3 0.12 cannot be imported with a current protobuf.
- aetcd 1.0 has no TLS, and etcd3aio 0.3 accepts only IPv4 addresses for the members.

All but the first also need grpcio, without which a manager works today unless the gateway is unusable.
"""

from __future__ import annotations

import os
from base64 import b64encode
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final

from zkv.core.settings import join_endpoint
from zkv.runtime.clock import now_s
from zkv.runtime.manager.stores.etcd_gateway import EtcdError, Gateway, Message, NoGateway, tls_context
from zkv.runtime.manager.stores.etcd_grpc import Grpc
from zkv.runtime.manager.stores.interface import StoreUnavailable

TIMEOUT_S: Final = 0.4
TIMEOUT_MAX_S: Final = 3.2
"""Bounds of the request timeout, which grows after each timeout and shrinks while responses are fast."""
_EQUAL: Final = 0
_MOD_REVISION: Final = 2
"""Values of the enumerations in etcd's `Compare`."""

# etcd's own client also identifies these errors by their messages (`api/v3rpc/rpctypes/error.go`).
_LOGIN_NEEDED: Final = ("invalid auth token", "user name is empty", "revision of auth store is old")
_TOO_LARGE: Final = ("request is too large", "larger than max", "too many operations")
_MAKE_ROOM: Final = (
    "run `etcdctl compact REVISION` with the revision in `etcdctl endpoint status -w json`, then "
    "`etcdctl defrag --cluster`, and then `etcdctl alarm disarm`"
)


class PermissionDenied(StoreUnavailable):
    """The user has no permission for a key of the request. Nothing was written."""


class RequestTooLarge(StoreUnavailable):
    """The request exceeds a limit of etcd. Nothing was written."""


class NeedsGrpc(StoreUnavailable):
    """Only gRPC can reach the member, and grpcio is not installed."""


class EtcdClient:
    """A client of the etcd `members` (host, port), with credentials from etcdctl's variables. Raises SettingError."""

    def __init__(self, members: Iterable[tuple[str, int]], *, tls: bool) -> None:
        self._members = deque(members)
        self._tls = tls_context() if tls else None
        self._transport: Gateway | Grpc | None = None
        self._token: str | None = None
        """The authentication token, or None if the next request must log in first."""
        self._timeout_s = TIMEOUT_S
        self.failures = 0
        """Number of calls that have failed."""

    def get(self, key: str, *, end: str = "", revision: int = 0) -> list[Message]:
        """Return the entry of `key`, or those from `key` to `end`, with a linearizable read. Raises
        StoreUnavailable.
        """
        request = {"key": _base64(key.encode()), "revision": revision}
        if end:  # in gRPC, an end that is present but empty means all keys from `key` on
            request["range_end"] = _base64(end.encode())
        return list(self.call("kv/range", request).get("kvs", ()))

    def put_if(self, revisions: Mapping[str, int], values: Mapping[str, bytes]) -> int | None:
        """Write all `values` if each key in `revisions` was last modified at the given revision, where 0 means absent.

        Returns the new revision, or None if a comparison failed. Raises StoreUnavailable.
        """
        compare = [
            {"key": _base64(key.encode()), "target": _MOD_REVISION, "result": _EQUAL, "mod_revision": revision}
            for key, revision in revisions.items()
        ]
        puts = [{"request_put": {"key": _base64(key.encode()), "value": _base64(values[key])}} for key in values]
        response = self.call("kv/txn", {"compare": compare, "success": puts})
        return int(response["header"]["revision"]) if response.get("succeeded") else None

    def call(self, path: str, request: Message) -> Message:
        """Send a request to one member. After a failure, the next call uses the next member. Raises
        StoreUnavailable.
        """
        (host, port) = self._members[0]
        began_s = now_s()
        try:
            try:
                if self._transport is None:
                    self._transport = Gateway(host, port, self._tls)
                    self._transport.probe(self._timeout_s)
                response = self._call_as_user(self._transport, path, request)
            except NoGateway:
                self.close()
                self._transport = Grpc(host, port, tls=self._tls is not None)
                response = self._call_as_user(self._transport, path, request)
        except (OSError, EtcdError, ImportError) as error:
            self.close()
            self.failures += 1
            self._members.rotate(-1)
            if isinstance(error, TimeoutError):
                self._timeout_s = min(TIMEOUT_MAX_S, 1.5 * self._timeout_s)
            raise _translate_error(error, f"etcd at {join_endpoint(host, port).removeprefix('tcp://')}") from error
        self._timeout_s = min(TIMEOUT_MAX_S, max(TIMEOUT_S, 0.9 * self._timeout_s, 2 * (now_s() - began_s)))
        return response

    def close(self) -> None:
        """Close the connection. A later call opens another one."""
        if self._transport is not None:
            self._transport.close()
        self._transport = self._token = None

    def _call_as_user(self, transport: Gateway | Grpc, path: str, request: Message) -> Message:
        if self._token is not None:
            try:
                return transport.call(path, request, self._token, self._timeout_s)
            except EtcdError as refusal:
                # The token has expired, or authentication was enabled after the connection was opened.
                if not any(text in str(refusal) for text in _LOGIN_NEEDED):
                    raise
        self._token = self._log_in(transport)
        return transport.call(path, request, self._token, self._timeout_s)

    def _log_in(self, transport: Gateway | Grpc) -> str:
        """Return a token, or "" if no user is set or etcd has authentication disabled."""
        user = os.environ.get("ETCDCTL_USER")
        if not user:
            return ""
        name, _, password = user.partition(":")
        credentials = {"name": name, "password": os.environ.get("ETCDCTL_PASSWORD") or password}
        try:
            # etcd checks the password with bcrypt, which is slow by design.
            return str(transport.call("auth/authenticate", credentials, "", TIMEOUT_MAX_S).get("token", ""))
        except EtcdError as refusal:
            if "authentication is not enabled" in str(refusal):
                return ""
            raise


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


def _translate_error(error: Exception, member: str) -> StoreUnavailable:
    if isinstance(error, ImportError):
        return NeedsGrpc(f"{member}: {error.__context__}; for gRPC, pip install 'zkv[etcd]'")
    reason = str(getattr(error, "strerror", None) or error)
    if any(text in reason for text in _TOO_LARGE):
        return RequestTooLarge(f"{member}: {reason}")
    if isinstance(error, EtcdError) and "permission denied" in reason:
        return PermissionDenied(f"{member}: {reason}; grant the user readwrite on the prefix /zkv/")
    if "database space exceeded" in reason:
        return StoreUnavailable(f"{member}: {reason}; {_MAKE_ROOM}")
    hint = "; see ETCDCTL_USER" if "user name" in reason or "authentication failed" in reason else ""
    return StoreUnavailable(f"{member}: {reason}{hint}")
