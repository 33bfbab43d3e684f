"""Call one etcd member through its JSON gateway, which needs only the standard library."""

from __future__ import annotations

import json
import os
import socket
import ssl
from contextlib import suppress
from http import HTTPStatus
from http.client import BadStatusLine, HTTPConnection, HTTPException
from typing import Any, Final

from zkv.core.settings import join_endpoint
from zkv.errors import SettingError
from zkv.runtime.transport import address_selection, resolver

Message = dict[str, Any]
"""A request or response in the gateway's form: bytes are base64, and a number may be a string."""
_NO_HTTP_RESPONSE: Final = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError)


class EtcdError(Exception):
    """The member responded with an error."""


class NoGateway(OSError):
    """The member's gateway cannot serve this client, but gRPC may."""


class _Connection(HTTPConnection):
    """An HTTP connection that uses cached addresses, so that an election never waits for an unresponsive DNS server."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None) -> None:
        super().__init__(host, port)
        self._tls = tls

    def connect(self) -> None:
        if resolver.is_address(self.host):
            super().connect()
        else:
            self.sock = address_selection.open_connection(join_endpoint(self.host, self.port))
            self.sock.settimeout(self.timeout)
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        if self._tls is not None:
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=self.host)


class Gateway:
    """An HTTP connection to one member."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None) -> None:
        self._connection = _Connection(host, port, tls)

    def probe(self, timeout_s: float) -> None:
        """Send a small request, and raise NoGateway if the member has no usable gateway.

        A large first request would only get its connection reset, which does not show the cause.
        """
        try:
            with suppress(EtcdError):
                self.call("kv/range", {"key": "AA==", "serializable": True}, "", timeout_s)
        except _NO_HTTP_RESPONSE as error:
            # A gRPC server sends its HTTP/2 settings and hangs up. Which error that causes depends on the timing.
            raise NoGateway(
                "it does not respond in HTTP/1.1, so it may speak only gRPC (try its --listen-client-http-urls)"
            ) from error

    def call(self, path: str, request: Message, token: str, timeout_s: float) -> Message:
        """Send a request and return the response. Raises EtcdError, NoGateway or another OSError."""
        connection = self._connection
        connection.timeout = timeout_s
        if connection.sock is not None:
            connection.sock.settimeout(timeout_s)
        headers = {"Authorization": token} if token else {}
        try:
            connection.request("POST", f"/v3/{path}", json.dumps(request).encode(), headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        except BadStatusLine as error:
            raise ConnectionResetError("it closed the connection without an HTTP response") from error
        except (HTTPException, UnicodeError) as error:
            raise OSError(str(error)) from error
        with suppress(ValueError, TypeError, LookupError):
            body: Message = json.loads(text)
            if response.status == HTTPStatus.OK and "header" in body:
                return body
            reason = str(body["message"])
            if response.status == HTTPStatus.SERVICE_UNAVAILABLE and not reason.startswith("etcdserver:"):
                # The gateway is itself an etcd client. It presents the server's certificate, which may not be valid for
                # client authentication.
                raise NoGateway(f"its JSON gateway cannot connect to the member itself ({reason[:80]})")
            raise EtcdError(reason)
        if response.status == HTTPStatus.NOT_FOUND:
            raise NoGateway("this is not a client port, or its JSON gateway is off (enable-grpc-gateway: true)")
        if "CommonName" in text:
            raise NoGateway("its JSON gateway refuses a client certificate that has a CN")
        raise OSError(f"this is not an etcd client port (HTTP {response.status}: {text[:120]!r})")

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()


def tls_context() -> ssl.SSLContext:
    """Return a TLS context that uses the files in etcdctl's environment variables. Raises SettingError."""
    try:
        context = ssl.create_default_context(cafile=os.environ.get("ETCDCTL_CACERT") or None)
        certificate = os.environ.get("ETCDCTL_CERT")
        if certificate:
            context.load_cert_chain(certificate, os.environ.get("ETCDCTL_KEY") or None)
    except OSError as error:
        raise SettingError(f"cannot use ETCDCTL_CACERT, ETCDCTL_CERT or ETCDCTL_KEY: {error}") from None
    # Python 3.13 rejects a CA without the keyUsage extension, such as `openssl req -x509` makes; etcdctl accepts it.
    # The chain, the dates and the host name are still verified.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
