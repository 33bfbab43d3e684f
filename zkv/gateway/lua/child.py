"""The program of a child process. Its arguments are the folder that contains lupa, and its limit of memory.

It ends when the gateway closes its socket. If a script is running then, the timer of that script ends it.
"""

from __future__ import annotations

import importlib
import os
import resource
import signal
import struct
import sys
from hashlib import sha1
from typing import Final, NoReturn

HEADER: Final = struct.Struct(">If")
"""The length of a message. From the gateway also the seconds of processor time that begin with it, or 0."""
OUT_OF_MEMORY: Final = 3
"""An exit status."""
OUT_OF_TIME: Final = signal.SIGPROF
_SOCKET: Final = 0


def _source_of(name: str) -> bytes:
    return os.environb[f"SOURCE_{name}".encode()]


def _refuse_attribute(*access: object) -> NoReturn:
    raise AttributeError


def main(lupa_folder: str, memory_bytes: int) -> None:
    """Answer the messages of the gateway until it closes the socket."""
    sys.path.append(lupa_folder)
    lua = importlib.import_module("lupa.lua51").LuaRuntime(
        encoding=None,
        register_eval=False,
        register_builtins=False,
        attribute_filter=_refuse_attribute,
        max_memory=memory_bytes,
    )
    incoming = os.fdopen(_SOCKET, "rb")
    outgoing = os.fdopen(_SOCKET, "wb")

    def receive() -> bytes:
        header = incoming.read(HEADER.size)
        if len(header) < HEADER.size:
            os._exit(0)
        length, limit_s = HEADER.unpack(header)
        if limit_s:
            signal.setitimer(signal.ITIMER_PROF, limit_s)
        return incoming.read(length)

    def exchange(message: bytes) -> bytes:
        outgoing.write(HEADER.pack(len(message), 0) + message)
        outgoing.flush()
        return receive()

    host = {
        b"exchange": exchange,
        b"sha1hex": lambda text: sha1(text, usedforsecurity=False).hexdigest().encode(),
        b"out_of_memory": OUT_OF_MEMORY,
    }
    sources = {name.encode(): _source_of(name) for name in ("bit", "bytecode", "cjson", "cmsgpack", "struct")}
    answer = lua.execute(_source_of("sandbox"), lua.table_from(host), lua.table_from(sources))

    signal.signal(OUT_OF_TIME, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [OUT_OF_TIME])
    # A second line of defence, against a fault in Lua itself.
    for limit in (resource.RLIMIT_CORE, resource.RLIMIT_FSIZE, resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC):
        resource.setrlimit(limit, (0, 0))
    try:
        message = receive()
        while True:
            message = exchange(answer(message))
    except MemoryError:
        os._exit(OUT_OF_MEMORY)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
