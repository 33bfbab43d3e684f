"""Records where the nodes of a remote cluster store their data, so that the next start finds it.

Each cluster has a random name for its directories on the machines. So two clusters never share a directory, and a
launcher deletes only the data of clusters that it was told to discard.
"""

from __future__ import annotations

import json
import secrets
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from zkv.errors import SettingError
from zkv.launcher.files.datadir import LOCATIONS_FILE
from zkv.launcher.spec import Remote
from zkv.runtime.files.atomic import write_atomically
from zkv.runtime.files.format_version import check_version
from zkv.runtime.files.origin import origin_of

VERSION: Final = 2
"""Version 1 has no "version" or "origin"."""
HOME: Final = "~/.zkv/clusters"
RETIRED_LIMIT: Final = 16


@dataclass
class DataLocations:
    """The content of `LOCATIONS_FILE`. The field names are stored."""

    remote: Remote
    name: str = field(default_factory=lambda: secrets.token_hex(4))
    hosts: dict[str, str] = field(default_factory=dict)
    """Node -> the host on which it last ran."""
    retired: list[str] = field(default_factory=list)
    """Directories of discarded clusters, which agents delete wherever they find them."""
    origin: dict[str, Any] | None = None
    """The directory in which the file was written (`zkv.runtime.files.origin`)."""

    @property
    def directory(self) -> str:
        """The cluster's directory on each machine. It has a subdirectory for each node."""
        return f"{self.remote.directory or HOME}/{self.name}"

    def successor(self, remote: Remote) -> DataLocations:
        """Return the locations for a new cluster that replaces this one, whose directory is retired."""
        return DataLocations(remote, retired=[*self.retired, self.directory][-RETIRED_LIMIT:])

    def to_json(self, data_dir: Path) -> bytes:
        """Return the content of the file for this directory. Raises OSError."""
        return json.dumps({"version": VERSION, **asdict(self), "origin": origin_of(data_dir)}).encode()

    def write(self, data_dir: Path) -> None:
        """Write the file. Raises OSError."""
        write_atomically(data_dir / LOCATIONS_FILE, self.to_json(data_dir))

    @classmethod
    def read(cls, data_dir: Path) -> DataLocations | None:
        """Read the file, or return None if it does not exist. Raises SettingError."""
        try:
            found = json.loads((data_dir / LOCATIONS_FILE).read_bytes())
            check_version(found, VERSION, data_dir / LOCATIONS_FILE)
            found.pop("version", None)
            return cls(**found | {"remote": Remote(*found["remote"])})
        except SettingError:
            raise
        except FileNotFoundError:
            return None
        except (OSError, ValueError, TypeError, LookupError, AttributeError) as error:
            raise SettingError(
                f"{data_dir / LOCATIONS_FILE} cannot be read ({error}): restore it. The data is still on the hosts; "
                "give another --run-dir to start a separate cluster"
            ) from None
