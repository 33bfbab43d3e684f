"""Create the users and the certificate with which a chaos test's Redis clients reach a cluster that has a secret."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.chaos.gateways.caller import NAMESPACES
from zkv.launcher.local_cluster import LocalCluster
from zkv.launcher.ports import HOST
from zkv.runtime.transport.secret import one_line_of, read_secrets

OPENSSL_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True)
class Access:
    """How clients reach the gateways. By default they use neither passwords nor TLS."""

    writer_password: str = field(default="", repr=False)
    reader_password: str = field(default="", repr=False)
    certificate: str = ""
    key: str = ""
    """The paths of the gateways' certificate and of its key."""
    problem: str = ""
    """Why there is no certificate, although the cluster has a secret."""


def secure_access(cluster: LocalCluster, directory: Path) -> Access:
    """Add a user that may write and one that may only read, and write a self-signed certificate into `directory`."""
    writer = one_line_of(read_secrets(cluster.add_user("writer", write=NAMESPACES)))
    reader = one_line_of(read_secrets(cluster.add_user("reader", read=NAMESPACES)))
    certificate = str(directory / "gateway.crt")
    key = str(directory / "gateway.key")
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-days", "365", "-subj", "/CN=gateway"]
    command += ["-addext", f"subjectAltName=IP:{HOST}", "-keyout", key, "-out", certificate]
    try:
        subprocess.run(command, check=True, capture_output=True, timeout=OPENSSL_TIMEOUT_S)
    except (OSError, subprocess.SubprocessError) as error:
        problem = f"Redis clients did not use TLS. Install openssl 1.1.1 or later to create a certificate: {error}"
        return Access(writer, reader, problem=problem)
    return Access(writer, reader, certificate, key)
