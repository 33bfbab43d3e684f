"""Name the keys in the slow requests of nodes before zkv 0.3, which report the text of the stored key."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from zkv.core.key_names import KeyName

_NAMESPACED: Final = re.compile(r"""(\(?b?['"]|)(?:\0|\\x00)zkv:ns:([^:]*):(.*)""", re.DOTALL)
"""A str key itself, or the `repr` of a bytes key or a tuple."""


def with_namespace(request: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a slow request with the fields `key`, `namespace` and `label` as current nodes report them."""
    if "label" in request:
        return request
    key = request["key"]
    namespace = None
    found = _NAMESPACED.fullmatch(key)
    if found:
        namespace = found[2] or None
        key = found[1] + found[3] if namespace else ""  # the empty name holds the keys of transactions
    return {**request, "key": key, "namespace": namespace, "label": KeyName(namespace, key).recipe or key}
