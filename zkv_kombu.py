"""Registers the scheme `zkv://` with kombu, without importing the transport.

kombu has no entry points for transports, but it loads those for serializers, as does every program that uses Celery.
setup.cfg names `SERIALIZER` as such an entry point, so that installing zkv is enough to register the scheme.

An entry point that fails makes kombu unusable. This module therefore stands outside the package and imports nothing of
it: it also loads if another version of zkv comes first on the path, and costs programs that do not use zkv no time.
"""

from __future__ import annotations

from typing import Final

from kombu.transport import TRANSPORT_ALIASES

SERIALIZER: Final = (None, None, "application/x-zkv-unused")
"""(encoder, decoder, content type). Without the first two, it accepts and produces no message."""

TRANSPORT_ALIASES.setdefault("zkv", "zkv.integrations.kombu:Transport")
