"""A self-signed certificate for a server on loopback."""

import shutil
import subprocess

import pytest


def write_certificate(certificate, key):
    if not shutil.which("openssl"):
        pytest.skip("openssl is not installed (apt install openssl)")
    subject = "-subj /CN=zkv -addext subjectAltName=IP:127.0.0.1"
    request = f"openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 {subject}"
    subprocess.run([*request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
