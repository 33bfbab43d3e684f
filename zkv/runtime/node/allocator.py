"""Return memory that this process's allocators hold but do not use to the operating system.

Objects of more than 512 bytes come from the C library, whose free pages `trim_heap` releases. Smaller objects come from
CPython's own allocator, pymalloc. It divides arenas of 1 MiB into pools of 16 KiB, and releases an arena only when all
of its pools are free, so one surviving object keeps a whole arena resident. `Pools` releases individual pools.

Both do nothing on a system, interpreter or allocator that they do not recognize.
"""

from __future__ import annotations

import mmap
import sys
from array import array
from collections.abc import Iterator
from itertools import repeat
from typing import Any, Final

POOL_BYTES: Final = 16 * 1024
_HEADER_BYTES: Final = 48
_BLOCK_BYTES: Final = 512
"""The largest size class of pymalloc, which fills a pool with the fewest blocks."""
_BLOCKS: Final = (POOL_BYTES - _HEADER_BYTES) // _BLOCK_BYTES
_NEWEST_PYTHON: Final = (3, 13)
"""The newest version whose pool layout was checked. To raise it, read its Objects/obmalloc.c and run the tests."""
_POOLS_AT_ONCE: Final = 16
_UNUSED_POOLS: Final = 8
"""After this many consecutive pools whose last page is not resident, no previously used pool is assumed to be left."""
_PR_SET_THP_DISABLE: Final = 41
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_MAPPED_FROM_BYTES: Final = 4 * 2**20
_RECYCLED_AT_ONCE: Final = 256
"""Number of pools that are freed together, equal to four arenas."""
_RECYCLED_FROM: Final = 4096
"""No pools are recycled while fewer than this are held."""

try:
    import ctypes
except ImportError:  # CPython can be built without it
    _HAS_CTYPES = False
else:
    _HAS_CTYPES = True


def _function(name: str, result: str | None, *arguments: str) -> Any:
    """Return a C function of this process that is called with the GIL held, or None if there is no such function."""
    if not _HAS_CTYPES or not sys.platform.startswith("linux"):
        return None
    types = [getattr(ctypes, type_name) for type_name in arguments]
    prototype = ctypes.PYFUNCTYPE(getattr(ctypes, result) if result else None, *types)
    try:
        return prototype((name, ctypes.pythonapi))
    except AttributeError:
        return None


_malloc_trim = _function("malloc_trim", "c_int", "c_size_t")
_mallopt = _function("mallopt", "c_int", "c_int", "c_int")
_madvise = _function("madvise", "c_int", "c_void_p", "c_size_t", "c_int")
_mincore = _function("mincore", "c_int", "c_void_p", "c_size_t", "c_char_p")
_prctl = _function("prctl", "c_int", "c_int", *["c_ulong"] * 4)
_allocate = _function("PyObject_Malloc", "c_size_t", "c_size_t")
_free = _function("PyObject_Free", None, "c_void_p")


def trim_heap() -> None:
    """Release the free pages of the C library's heaps. Only glibc has this function."""
    if _malloc_trim is not None:
        _malloc_trim(0)


def map_large_blocks() -> None:
    """Have glibc give each large block its own mapping, so that freeing it releases its memory at once.

    By default glibc moves blocks of up to 32 MiB into its heaps, where the copies of a large value leave holes faster
    than they can be trimmed. The price is that the pages of each such block must be faulted in again.
    """
    if _mallopt is not None and _malloc_trim is not None:
        _mallopt(_M_MMAP_THRESHOLD, _MAPPED_FROM_BYTES)
        _mallopt(_M_TRIM_THRESHOLD, 2 * _MAPPED_FROM_BYTES)  # the ratio that glibc keeps by itself


def disable_huge_pages() -> None:
    """Disable transparent huge pages for this process, because the kernel would make released pages resident again."""
    if _prctl is not None:
        _prctl(_PR_SET_THP_DISABLE, 1, 0, 0, 0)


def _blocks_of(pool: int) -> range:
    return range(pool + _HEADER_BYTES, pool + _HEADER_BYTES + _BLOCKS * _BLOCK_BYTES, _BLOCK_BYTES)


def _is_resident(page: int) -> bool:
    state = ctypes.create_string_buffer(1)
    return _mincore(page, mmap.PAGESIZE, state) == 0 and bool(state.raw[0] & 1)


class Pools:
    """Releases free pymalloc pools, by allocating all of their blocks and then discarding their pages.

    Invariant: a pool's pages are discarded only while this object owns every block of the pool. Such a pool is full,
    so it is on none of pymalloc's lists, and pymalloc uses its header again only when one of its blocks is freed. The
    header is saved, and restored before that happens. A held pool takes address space but no memory.
    """

    def __init__(self) -> None:
        self._held = array("Q")
        """Addresses of the pools whose pages were discarded."""
        self._headers = bytearray()
        """Their headers, in the same order."""
        self._recycle_at = _RECYCLED_FROM
        self.supported = self._is_supported()

    def _is_supported(self) -> bool:
        if sys.implementation.name != "cpython" or sys.version_info[:2] > _NEWEST_PYTHON:
            return False  # the layout of its pools has not been checked
        if sys.maxsize <= 2**32:  # the constants above are those of a 64-bit build
            return False
        if mmap.PAGESIZE >= POOL_BYTES:  # a pool must span several pages
            return False
        if None in (_madvise, _mincore, _allocate, _free):
            return False
        return self._has_known_layout()

    def __len__(self) -> int:
        return len(self._held)

    @staticmethod
    def _has_known_layout() -> bool:
        """Return whether blocks are aligned as pymalloc aligns them. With another allocator or debug hooks they are
        not.
        """
        blocks = list(map(_allocate, repeat(_BLOCK_BYTES, 8 * _BLOCKS)))
        for block in blocks:
            _free(block)
        return all(block in _blocks_of(block & -POOL_BYTES) for block in blocks)

    def release(self, most_bytes: int) -> Iterator[None]:
        """Release up to `most_bytes` of free pools. The generator yields after each short slice, and must be
        exhausted.
        """
        if not self.supported:
            return
        yield from self._take(most_bytes // POOL_BYTES)
        if len(self) >= self._recycle_at:
            yield from self._recycle()
            self._recycle_at = max(_RECYCLED_FROM, 2 * len(self))

    def _take(self, most: int) -> Iterator[None]:
        """Examine at most `most` pools, and take the free ones. Stop when pymalloc hands out unused memory."""
        # Blocks of pools that also contain objects are kept until the end, or they would be handed out again.
        others = array("Q")
        unused = 0
        while most > 0 and unused < _UNUSED_POOLS:
            # No yield in this loop: the caller's objects would be put into the pool that is being filled.
            block = _allocate(_BLOCK_BYTES)
            for _ in range(_POOLS_AT_ONCE):
                if not block:
                    most = 0
                    break
                pool = block & -POOL_BYTES
                blocks = array("Q")
                was_used = _is_resident(pool + POOL_BYTES - mmap.PAGESIZE)
                while block & -POOL_BYTES == pool:
                    blocks.append(block)
                    block = _allocate(_BLOCK_BYTES)
                most -= 1
                if sorted(blocks) == list(_blocks_of(pool)):
                    self._discard(pool)
                    unused = 0 if was_used else unused + 1
                else:
                    others.extend(blocks)
            _free(block)
            yield
        while others:
            for _ in range(min(len(others), _POOLS_AT_ONCE * _BLOCKS)):
                _free(others.pop())
            yield

    def _discard(self, pool: int) -> None:
        self._headers += ctypes.string_at(pool, _HEADER_BYTES)
        self._held.append(pool)
        _madvise(pool, POOL_BYTES, mmap.MADV_DONTNEED)

    def _recycle(self) -> Iterator[None]:
        """Free all held pools and take them again, a few arenas at a time.

        This lets pymalloc unmap the arenas that have no objects left, so the address space does not grow without bound.
        """
        pools = self._held
        headers = self._headers
        self._held = array("Q")
        self._headers = bytearray()
        for count, index in enumerate(sorted(range(len(pools)), key=pools.__getitem__), start=1):
            header = bytes(headers[index * _HEADER_BYTES : (index + 1) * _HEADER_BYTES])
            ctypes.memmove(pools[index], header, _HEADER_BYTES)
            for block in _blocks_of(pools[index]):
                _free(block)
            yield
            if count % _RECYCLED_AT_ONCE == 0 or count == len(pools):
                yield from self._take(2 * _RECYCLED_AT_ONCE)
