"""Version check for the JSON files that a launcher writes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zkv.errors import SettingError


def check_version(record: Mapping[str, Any], supported: int, file: object, key: str = "version") -> None:
    """Raise SettingError unless the record has a readable version. A record without a version has version 1.

    `supported` is the newest readable version, `key` is the field that holds the version, and `file` names the file in
    the error message.
    """
    version = record.get(key, 1)
    if type(version) is not int or version > supported:
        raise SettingError(
            f"{file} has version {version!r}, but this zkv reads only up to version {supported}: "
            "use the newer zkv that wrote it"
        )
