"""Create the secrets that kustomization.yaml names, beside that file. Existing ones are kept. Needs zkv.

    python launch/kubernetes/create_secrets.py [DIRECTORY]

The members of etcd and the managers share one certificate, which is its own authority. They trust no other, so only a
pod that mounts its key can use etcd. It does not expire, because that would stop the managers.
"""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from zkv.runtime.files.atomic import write_atomically
from zkv.runtime.transport.secret import CLIENT, Secret, read_secrets, write_secrets

ETCD_MEMBERS: Final = [f"zkv-etcd-{number}.zkv-etcd" for number in range(3)]


def create_cluster_secrets(directory: Path) -> None:
    cluster = directory / "cluster.secret"
    client = directory / "client.secret"
    if not cluster.exists():
        write_secrets(str(cluster), [Secret.new()], replace=False)
    derived = [secret.for_role(CLIENT) for secret in read_secrets(str(cluster), of_member=True)]
    write_secrets(str(client), derived, replace=True)


def create_etcd_certificate(directory: Path) -> None:
    if (directory / "etcd.crt").exists():
        return
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "zkv-etcd")])
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, ETCD_MEMBERS)), critical=False)
        .sign(key, SHA256())
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write_atomically(directory / "etcd.key", private.decode())
    write_atomically(directory / "etcd.crt", certificate.public_bytes(Encoding.PEM).decode())


def main(arguments: list[str]) -> None:
    directory = Path(arguments[0]) if arguments else Path(__file__).parent
    create_cluster_secrets(directory)
    create_etcd_certificate(directory)
    print(f"{directory} has cluster.secret, client.secret, etcd.crt and etcd.key. Keep a copy of them in a safe place.")


if __name__ == "__main__":
    main(sys.argv[1:])
