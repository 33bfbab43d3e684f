"""Load a gateway's certificate, and load it again when its files change."""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
import stat
from typing import Final

from zkv.errors import SettingError
from zkv.gateway import limits

_LOG: Final = logging.getLogger("zkv.gateway")
_Stamps = tuple[tuple[int, ...], ...]


def tls_context(certificate: str, key: str | None = None) -> ssl.SSLContext:
    """Return the context for a certificate and its key, in PEM files or both in one. Raises SettingError."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.options |= ssl.OP_NO_RENEGOTIATION  # otherwise sending a reply may have to wait for the client
    files = f"the certificate {certificate} with the key {key or certificate}"
    try:
        context.load_cert_chain(certificate, key, password="")  # never prompt
    except ssl.SSLError:
        raise SettingError(f"cannot use {files}: they must match, be in PEM format, and have no passphrase") from None
    except OSError as error:
        raise SettingError(f"cannot read {files}: {error.strerror}") from None
    return context


class Certificate:
    """The files of a certificate and its key. Raises SettingError if they cannot be used at first."""

    def __init__(self, certificate: str, key: str | None = None) -> None:
        self._paths = certificate, key or certificate
        self._loaded = self._seen = self._stamps()
        self._reported: _Stamps | None = None
        self.context = tls_context(*self._paths)
        """The context of the last pair of files that could be used."""

    async def follow(self) -> None:
        """Call `refresh` regularly. It runs in a thread, because the files may be on a slow disk."""
        while True:
            await asyncio.sleep(limits.CERTIFICATE_CHECK_S)
            await asyncio.to_thread(self.refresh)

    def refresh(self) -> None:
        """Load the files if they have changed, but not since the previous call, since a renewal takes several steps."""
        before = self._seen
        self._seen = self._stamps()
        if self._seen != before:  # a renewal may be under way
            return
        if self._seen == self._loaded:
            return
        try:
            if any(map(_is_pipe, self._paths)):
                raise SettingError(f"cannot load the certificate {self._paths[0]} again, because a file is a pipe")
            context = tls_context(*self._paths)
        except SettingError as error:  # the next call tries again, because the cause may lie outside the files
            if self._reported != self._seen:
                self._reported = self._seen
                _LOG.error("%s; continuing with the previous certificate", error)
            return
        if self._stamps() == self._seen:
            self.context = context
            self._loaded = self._seen
            _LOG.info("new connections get the renewed certificate %s", self._paths[0])

    def _stamps(self) -> _Stamps:
        return tuple(map(_stamp_of, self._paths))


def _stamp_of(path: str) -> tuple[int, ...]:
    """Return a value that changes when a file is written or replaced, or when a link on its path is changed."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    if not stat.S_ISREG(status.st_mode):
        return (status.st_mode,)
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _is_pipe(path: str) -> bool:
    """Return whether a file is a pipe. Opening one would wait for a writer."""
    try:
        return stat.S_ISFIFO(os.stat(path).st_mode)
    except OSError:
        return False
