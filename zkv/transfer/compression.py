"""Reads a file or a pipe once, from start to end, and decompresses it on the way in bounded memory."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterator
from itertools import chain
from typing import IO, Any, Final

from zkv.transfer.records import BadInput

START_BYTES: Final = 2**16
"""The size of the chunks, of which the first shows the format."""
SUFFIXES: Final = (".gz", ".bz2", ".xz")
_XZ_MEMORY_BYTES: Final = 256 * 2**20
"""A file states how much memory its decompression needs. `xz -9` asks for 65 MiB."""


def open_decompressed(file: IO[bytes]) -> tuple[bytes, IO[bytes]]:
    """Return the start of a file's content, and a stream of all of it. Reading raises BadInput for damaged data."""
    start, stream = _with_start(file)
    for name, (signature, decompress) in _FORMATS.items():
        if re.match(signature, start):
            return _with_start(_stream_of(_checked(name, decompress(stream))))
    return start, stream


def _with_start(file: IO[bytes]) -> tuple[bytes, IO[bytes]]:
    start = file.read(START_BYTES)
    # A terminal would wait for a second end of input.
    return start, _stream_of(chain([start], _chunks(file) if len(start) == START_BYTES else ()))


def _chunks(file: IO[bytes] | io.BufferedIOBase) -> Iterator[bytes]:
    return iter(lambda: file.read(START_BYTES), b"")


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(rest))
        buffer[:size] = rest[:size]
        self._rest = rest[size:]
        return size


def _stream_of(chunks: Iterator[bytes]) -> IO[bytes]:
    return io.BufferedReader(_ChunkReader(chunks), START_BYTES)


def _checked(name: str, chunks: Iterator[bytes]) -> Iterator[bytes]:
    try:
        yield from chunks
    except ImportError:
        raise BadInput(f"this Python cannot read {name} files: use `{name} -dc FILE | zkv import -`") from None
    except (EOFError, OSError, ValueError) as error:
        raise BadInput(f"the file cannot be decompressed ({error}): check it with `{name} -t FILE`") from None


def _gzip(file: IO[bytes]) -> Iterator[bytes]:
    import gzip
    import zlib

    try:
        yield from _chunks(gzip.GzipFile(fileobj=file))
    except zlib.error as error:
        raise ValueError(error) from None


def _bzip2(file: IO[bytes]) -> Iterator[bytes]:
    import bz2

    yield from _streams(file, bz2.BZ2Decompressor)


def _xz(file: IO[bytes]) -> Iterator[bytes]:
    import lzma

    try:
        yield from _streams(file, lambda: lzma.LZMADecompressor(lzma.FORMAT_XZ, _XZ_MEMORY_BYTES))
    except lzma.LZMAError as error:
        raise ValueError(error) from None


def _streams(file: IO[bytes], make_decompressor: Callable[[], Any]) -> Iterator[bytes]:
    """Decompress consecutive streams. `BZ2File` and `LZMAFile` would silently stop at a later one that is damaged."""
    decompressor = None
    for data in _chunks(file):
        while data := data if decompressor else data.lstrip(b"\0"):  # xz allows padding between streams
            decompressor = decompressor or make_decompressor()
            yield decompressor.decompress(data, START_BYTES)
            while not (decompressor.eof or decompressor.needs_input):
                yield decompressor.decompress(b"", START_BYTES)
            data, decompressor = (decompressor.unused_data, None) if decompressor.eof else (b"", decompressor)
    if decompressor is not None:
        raise EOFError("it ends too early")


_FORMATS: Final = {
    "gzip": (rb"\x1f\x8b", _gzip),
    "bzip2": (rb"BZh[1-9](?:1AY&SY|\x17rE8P\x90)", _bzip2),
    "xz": (rb"\xfd7zXZ\0", _xz),
}
"""The signature and the decompressor of each format."""
