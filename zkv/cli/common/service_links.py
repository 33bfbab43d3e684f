"""Recognizes the variables that Kubernetes and Docker's links set for a service whose name starts with `zkv`.

Some have the names of settings, such as ZKV_PORT=tcp://10.0.0.1:5550 and ZKV_NODE_NAME=/app/zkv-node.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

_LINK: Final = (
    r"\w+_PORT=(tcp|udp|sctp)://.*"
    r"|\w+_PORT_\d+_(TCP|UDP|SCTP)\w*=.*"
    r"|\w+_SERVICE_(HOST|PORT\w*)=.*"
    r"|\w+_NAME=/[^/]+/[^/]+"
    r"|\w+_ENV_\w+=.*"
)


def is_service_link(name: str) -> bool:
    """Return whether a variable is set, and describes a service."""
    return name in os.environ and re.fullmatch(_LINK, f"{name}={os.environ[name]}", re.DOTALL) is not None


@contextmanager
def hidden_service_links(names: Iterable[str]) -> Iterator[None]:
    """Unset those of the variables that describe a service. They return after the block, for the programs of users."""
    hidden = {name: os.environ.pop(name) for name in names if is_service_link(name)}
    try:
        yield
    finally:
        os.environ.update(hidden)
