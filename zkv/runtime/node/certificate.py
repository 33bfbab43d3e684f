"""Create the key and the self-signed certificate with which a node accepts encrypted direct connections.

Both last as long as the process. Peers receive the certificate over CURVE and trust no other, so its name and dates
mean nothing. It is valid from 1970 to 9999, so that neither a wrong clock nor a long uptime can invalidate it.
"""

from __future__ import annotations

import ssl
from datetime import UTC, datetime
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from zkv.runtime.system import private_file


class Credentials(NamedTuple):
    """What the listener needs for TLS."""

    context: ssl.SSLContext
    certificate: bytes
    """In DER format."""


def new_credentials() -> Credentials:
    """Return a context with a new key. The key exists nowhere else afterwards."""
    key = Ed25519PrivateKey.generate()
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "zkv node")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
        .sign(key, None)
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # sessions are never resumed
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    with private_file(private + certificate.public_bytes(Encoding.PEM)) as path:  # `ssl` loads keys only from files
        context.load_cert_chain(path)
    return Credentials(context, certificate.public_bytes(Encoding.DER))
