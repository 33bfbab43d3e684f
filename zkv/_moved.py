"""Keeps the import paths of earlier releases working for modules that have moved.

Programs import from these modules the classes that public methods return or raise, such as `Job` and `Watch`.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED: dict[str, str] = {
    "zkv.client.awaiting": "zkv.client.async_client",
    "zkv.client.blocking": "zkv.client.sync_client",
    "zkv.client.caching": "zkv.client.recipes.caching",
    "zkv.client.mapping": "zkv.client.recipes.mapping",
    "zkv.client.mirrors": "zkv.client.recipes.mirrors",
    "zkv.client.queues": "zkv.client.recipes.queues",
    "zkv.client.scanning": "zkv.client.scan",
    "zkv.client.watching": "zkv.client.watch",
    "zkv.core.node.latency_stats": "zkv.core.node.measurements.latency_stats",
    "zkv.core.node.memory_survey": "zkv.core.node.measurements.memory_survey",
    "zkv.core.node.outlier_survey": "zkv.core.node.measurements.outlier_survey",
    "zkv.core.node.stats": "zkv.core.node.measurements.stats",
    "zkv.core.node.traffic": "zkv.core.node.measurements.traffic",
    "zkv.local.cluster": "zkv.launcher.local_cluster",
    "zkv.local.plan": "zkv.launcher.spec",
    "zkv.net": "zkv.runtime",
    "zkv.net.admin": "zkv.runtime.client.admin_link",
    "zkv.net.registers": "zkv.runtime.manager.stores",
    "zkv.net.registers.etcd": "zkv.runtime.manager.stores.etcd",
}
"""Old module name -> current module name."""


class MovedModules:
    """An import hook that creates each old module as a view of the current one."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in MOVED:
            return None
        is_package = any(other.startswith(f"{name}.") for other in MOVED)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]  # importlib.abc is slow to import

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        for source in ("zkv.errors", MOVED[module.__name__]):  # some exceptions have moved to zkv.errors
            names = vars(importlib.import_module(source))
            vars(module).update({name: value for name, value in names.items() if not name.startswith("_")})


def install() -> None:
    """Add the hook behind the standard finders, so that only imports that would fail reach it."""
    sys.meta_path.append(MovedModules())
