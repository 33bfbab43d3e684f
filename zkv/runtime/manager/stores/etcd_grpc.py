"""Call one etcd member through gRPC, as etcdctl does. This needs grpcio, from the `etcd` extra.

zkv uses only three methods and a few of their fields, so this module encodes them directly instead of using generated
code. The field numbers are those of etcd's `api/etcdserverpb/rpc.proto` and `api/mvccpb/kv.proto`.
"""

from __future__ import annotations

import os
import ssl
from base64 import b64decode, b64encode
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from zkv.core.settings import join_endpoint
from zkv.runtime.manager.stores.etcd_gateway import EtcdError, Message

Schema = dict[str, tuple[int, Any]]
"""Field name -> (number, type). A type is int, str, bytes, a schema, or a list of one schema for a repeated field."""

_HEADER: Final[Schema] = {"header": (1, {"revision": (3, int)})}
_PAIR: Final[Schema] = {"key": (1, bytes), "mod_revision": (3, int), "value": (5, bytes)}
_COMPARE: Final[Schema] = {"result": (1, int), "target": (2, int), "key": (3, bytes), "mod_revision": (6, int)}
_OPERATION: Final[Schema] = {"request_put": (2, {"key": (1, bytes), "value": (2, bytes)})}
_METHODS: Final[dict[str, tuple[str, Schema, Schema]]] = {
    "kv/range": (
        "KV/Range",
        {"key": (1, bytes), "range_end": (2, bytes), "revision": (4, int)},
        _HEADER | {"kvs": (2, [_PAIR])},
    ),
    "kv/txn": ("KV/Txn", {"compare": (1, [_COMPARE]), "success": (2, [_OPERATION])}, _HEADER | {"succeeded": (2, int)}),
    "auth/authenticate": ("Auth/Authenticate", {"name": (1, str), "password": (2, str)}, _HEADER | {"token": (2, str)}),
}
"""The gateway's path -> (gRPC method, request, response)."""
_VARINT: Final = 0
_LENGTH_PREFIXED: Final = 2
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", -1),  # one read returns all pages
    ("grpc.enable_http_proxy", 0),  # ignore proxies, as the gateway transport does
    ("grpc.use_local_subchannel_pool", 1),  # a new channel must not inherit the backoff of a failed one
)


class Grpc:
    """A gRPC channel to one member. Raises ImportError without grpcio, or OSError if a TLS file is unreadable."""

    def __init__(self, host: str, port: int, *, tls: bool) -> None:
        self._grpc = grpc = import_module("grpc")
        target = "dns:///" + join_endpoint(host, port).removeprefix("tcp://")
        if not tls:
            self._channel = grpc.insecure_channel(target, _OPTIONS)
            return
        authority = os.environ.get("ETCDCTL_CACERT") or ssl.get_default_verify_paths().cafile
        certificate = os.environ.get("ETCDCTL_CERT")
        key = None
        if certificate:
            key = os.environ.get("ETCDCTL_KEY") or certificate
        files = [Path(path).read_bytes() if path else None for path in (authority, key, certificate)]
        self._channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(*files), _OPTIONS)

    def call(self, path: str, request: Message, token: str, timeout_s: float) -> Message:
        """Send a request and return the response. Raises EtcdError or OSError."""
        name, request_schema, response_schema = _METHODS[path]
        method = self._channel.unary_unary(f"/etcdserverpb.{name}")
        metadata = [("token", token)] if token else None
        try:
            response = method(encode(request, request_schema), timeout_s, metadata)
        except self._grpc.RpcError as error:
            if error.code() == self._grpc.StatusCode.DEADLINE_EXCEEDED:
                raise TimeoutError("timed out") from error
            raise EtcdError(error.details() or error.code().name) from error
        try:
            return decode(response, response_schema)
        except (ValueError, TypeError, IndexError) as error:
            raise OSError(f"cannot parse its gRPC response ({error})") from error

    def close(self) -> None:
        """Close the channel."""
        self._channel.close()


def encode(message: Message, schema: Schema) -> bytes:
    """Return `message` in the Protocol Buffers wire format. Zeros are written too, which members of a oneof require."""
    parts = []
    for name, given in message.items():
        number, kind = schema[name]
        if isinstance(kind, list):  # a repeated field
            values = given
            kind = kind[0]
        else:
            values = [given]
        for value in values:
            if kind is int:
                parts += [_varint(number << 3 | _VARINT), _varint(value)]
                continue
            if kind is bytes:
                body = b64decode(value)
            elif kind is str:
                body = value.encode()
            else:
                body = encode(value, kind)
            parts += [_varint(number << 3 | _LENGTH_PREFIXED), _varint(len(body)), body]
    return b"".join(parts)


def decode(data: bytes, schema: Schema) -> Message:
    """Decode the fields of `schema` from `data`, skipping unknown ones. Raises ValueError, TypeError or IndexError."""
    fields = {number: (name, kind) for name, (number, kind) in schema.items()}
    message: Message = {}
    position = 0
    while position < len(data):
        tag, position = _read_varint(data, position)
        value: Any
        value, position = _read_varint(data, position)
        number = tag >> 3
        wire_type = tag & 7
        if wire_type == _LENGTH_PREFIXED and position + value <= len(data):
            end = position + value
            value = data[position:end]
            position = end
        elif wire_type != _VARINT:
            raise ValueError(f"field {number} is truncated or has an unexpected wire type")
        if number not in fields:
            continue
        name, kind = fields[number]
        if isinstance(kind, list):
            message.setdefault(name, []).append(decode(value, kind[0]))
        elif isinstance(kind, dict):
            message[name] = decode(value, kind)
        elif kind is int:
            message[name] = int(value)
        elif kind is bytes:
            message[name] = str(b64encode(value), "utf-8")
        else:
            message[name] = str(value, "utf-8")
    return message


def _varint(number: int) -> bytes:
    groups = bytearray()
    while number > 0x7F:
        groups.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*groups, number))


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    number = 0
    for index in range(10):
        byte = data[position + index]
        number |= (byte & 0x7F) << 7 * index
        if byte <= 0x7F:
            return number, position + index + 1
    raise ValueError("a number is longer than 64 bits")
