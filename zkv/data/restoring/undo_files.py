"""Names and writes the files in which a restore saves the present state.

An undo file is an ordinary dump. Its name also says which namespace was dumped, which a dump does not: restoring the
dump of one namespace as if it had all would delete the others. It is no restore point, so no schedule removes it.
"""

from __future__ import annotations

import re
import secrets
import shutil
import time
from pathlib import Path
from typing import IO, Final

from xxhash import xxh3_64_hexdigest

from zkv.data.atomic_file import AtomicFile
from zkv.data.format import Reader
from zkv.errors import UsageError

_NAME: Final = re.compile(r"zkv-undo-\d{8}T\d{6}Z-[0-9a-f]{8}-(all|[0-9a-f]{16})\.undo")


def _scope_of(namespace: str | None) -> str:
    return "all" if namespace is None else xxh3_64_hexdigest(namespace.encode())


def is_undo_file(path: Path) -> bool:
    """Return whether a path has the name of an undo file."""
    return _NAME.fullmatch(path.name) is not None


def check_scope(path: Path, namespace: str | None) -> None:
    """Raise UsageError unless an undo file has saved all keys of a namespace, or with None all keys."""
    found = _NAME.fullmatch(path.name)
    assert found is not None
    if found[1] not in (_scope_of(None), _scope_of(namespace)):
        raise UsageError(f"{path} has saved only one namespace: pass that as --namespace. `zkv admin verify` shows it")


def save(dump: IO[bytes], directory: Path, namespace: str | None) -> Path:
    """Copy the dump of a namespace to a new undo file, sync it, and read it back. Raises ZkvError or OSError."""
    utc = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    path = directory / f"zkv-undo-{utc}-{secrets.token_hex(4)}-{_scope_of(namespace)}.undo"
    dump.seek(0)
    with AtomicFile(path, leaves_room=True) as file:
        shutil.copyfileobj(dump, file)
        file.commit()
    with path.open("rb") as saved:
        for _ in Reader(saved):
            pass
    return path
