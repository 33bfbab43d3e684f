"""What a cluster leaves in its data directory when it is stopped, and how the next one goes on with it.

    lock          locked (flock) by the launcher of the cluster that uses it
    plan.json     its nodes, and how it was started
    secret        if the launcher has made one
    manager/      the manager's state
    server1/ …    the data of each node

Some settings of a cluster never change, so a start with others is refused.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from zkv.core.placement.initial import natural_order
from zkv.core.settings import CHANGEABLE, ClusterSettings
from zkv.errors import SettingError, ZkvError
from zkv.local.plan import LaunchError, Plan, Traits
from zkv.net.atomic import write_atomically

PLAN_FILE: Final = "plan.json"
PLACES_FILE: Final = "places.json"
"""Instead of the data of nodes, if that is on other machines: where (`zkv.remote.places`)."""
_CLOSED_FILE: Final = ".zkv-closed"
"""Says it a second time, so that the loss of `PLAN_FILE` opens no cluster."""
_LEAST_BYTES: Final = 16 * 1024
"""A lower memory limit for data that is there has lost its unit."""
_SERVER: Final = "server"


REMEMBERED: Final = ("replicas", "settings", "durability", "zones", "weights", "secure", "secret")
"""Fields of a plan that stay as they were, unless the next start gives them."""


def left_in(data_dir: str) -> dict[str, Any] | None:
    """What is `REMEMBERED` of the cluster that left its data there; its "members", each with its `Traits`; and the
    number of its "nodes". None: there is none."""
    names = {logs.parent.name for logs in Path(data_dir).glob(f"{_SERVER}*/*.log")}
    found = {name: Traits() for name in names if name.removeprefix(_SERVER).isdigit()}
    if not found and not all(Path(data_dir, name).exists() for name in (PLAN_FILE, PLACES_FILE)):
        return None
    try:
        told = json.loads((Path(data_dir) / PLAN_FILE).read_text(encoding="utf-8"))
        left = {name: tuple(told[name]) if isinstance(told[name], list) else told[name] for name in REMEMBERED}
        found |= {name: Traits(*traits) for name, traits in told["members"].items()}  # directories may be lost
    except (OSError, ValueError, TypeError, LookupError, AttributeError):
        if not found:
            return None
        secure = any(Path(data_dir, name).exists() for name in ("secret", _CLOSED_FILE))
        left = _known_to(Path(data_dir, name) for name in found) | {"secure": secure}
    return left | {"members": {name: found[name] for name in sorted(found, key=natural_order)}, "nodes": len(found)}


def _known_to(nodes: Iterable[Path]) -> dict[str, Any]:
    """The settings as the log of one of these nodes has them, if `PLAN_FILE` is lost."""
    from zkv.core.node.notes import Began, read_notes
    from zkv.net.log import Log

    for node in nodes:
        with suppress(ZkvError, ValueError), closing(Log(node)) as log:
            if (newest := log.newest()) is None:
                continue
            usual = ClusterSettings().to_wire()
            for _, _, body in log.read(newest[0]):
                for note in read_notes(body):
                    if isinstance(note, Began) and note.cluster:
                        special = {name for name, value in note.settings.items() if value != usual[name]}
                        settings = {name: note.settings[name] for name in special - {"nodes", "replicas"}}
                        return {"replicas": note.settings["replicas"], "settings": settings}
    return {"settings": {}}


def as_before(left: Mapping[str, Any] | None, settings: Mapping[str, Any], **given: Any) -> dict[str, Any]:
    """The fields of a plan: as they are given; where that is None as they were `left`; else as usual."""
    usual = ClusterSettings()
    had = {name: value for name, value in (left or {}).items() if name != "members"}
    fields = {"nodes": usual.nodes} | had | {name: value for name, value in given.items() if value is not None}
    if not isinstance(given.get("secure"), bool | None):
        raise SettingError("secure must be True or False: a file is named with secret=")
    if given.get("secret") and given.get("secure") is False:
        raise SettingError("a secret was named for a cluster that should be open: leave out one of the two")
    if given.get("secret"):
        from zkv.net.secret import checked_secret

        fields |= {"secure": True, "secret": checked_secret(given["secret"], of_member=True)}
    elif not fields.get("secure"):
        fields["secret"] = ""
    if given.get("replicas") is None:
        fields["replicas"] = min(had.get("replicas", usual.replicas), fields["nodes"])
    return fields | {"settings": {**had.get("settings", {}), **settings}}


def remember(plan: Plan, members: Mapping[str, Traits]) -> None:
    """Write down what the next start has to know. Raises OSError."""
    if plan.data_dir is not None:
        about = {name: getattr(plan, name) for name in REMEMBERED} | {"members": members}
        write_atomically(Path(plan.data_dir, PLAN_FILE), json.dumps(about))
        if plan.secure:
            Path(plan.data_dir, _CLOSED_FILE).touch()
        else:
            Path(plan.data_dir, _CLOSED_FILE).unlink(missing_ok=True)


@contextmanager
def kept(plan: Plan) -> Iterator[dict[str, Traits]]:
    """Have the data directory of a plan for oneself. The block gets the nodes of the cluster that it goes on with.
    Raises LaunchError if the plan does not fit that, or the directory cannot be used."""
    if plan.data_dir is None:
        yield {}
        return
    data_dir = Path(plan.data_dir)
    lock = -1
    try:
        try:
            data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = os.open(data_dir / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            _take(lock, data_dir)
            _check_ours(data_dir)
            if plan.fresh:
                delete(data_dir)
            members = _prepared(plan, data_dir)
        except OSError as error:
            raise LaunchError(
                f"the data directory {data_dir} cannot be used ({error.strerror}): name another with --data-dir",
                exit_status=2,
            ) from None
        yield members
    finally:
        if lock >= 0:
            os.close(lock)


def _take(lock: int, data_dir: Path) -> None:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise LaunchError(
            f"another cluster runs on the data in {data_dir}: stop it first, or name another directory with --data-dir",
            exit_status=2,
        ) from None


def _check_ours(data_dir: Path) -> None:
    """Raise LaunchError if a file of somebody else would be overwritten."""
    file, was_used = data_dir / PLAN_FILE, any(data_dir.glob(f"{_SERVER}*/format")) or (data_dir / PLACES_FILE).exists()
    if file.exists() and not was_used and not all(name.encode() in file.read_bytes() for name in REMEMBERED):
        raise LaunchError(f"{file} is not zkv's: name an empty directory with --data-dir", exit_status=2)


def delete(data_dir: Path) -> None:
    """Delete what a cluster has left, and nothing else."""
    for node in data_dir.glob(f"{_SERVER}*/format"):
        if node.parent.name.removeprefix(_SERVER).isdigit():
            shutil.rmtree(node.parent)
    for file in data_dir.glob("manager/manager.sqlite*"):
        file.unlink()
    (data_dir / PLAN_FILE).unlink(missing_ok=True)


def _prepared(plan: Plan, data_dir: Path) -> dict[str, Traits]:
    left = left_in(str(data_dir))
    if left is None:
        return {}
    given = plan.cluster_settings().to_wire()
    limit = int(given["memory_limit_bytes"])
    if 0 < limit < _LEAST_BYTES and limit != left["settings"].get("memory_limit_bytes"):
        raise LaunchError(f"{limit} bytes of memory hold none of the data: do you mean {limit}MiB?", exit_status=2)
    had = ClusterSettings().to_wire() | left["settings"]
    other = [name for name in given if given[name] != had[name] and name not in (*CHANGEABLE, "nodes")]
    if left["nodes"] > plan.nodes:
        what = f"{left['nodes']} nodes, and this start has {plan.nodes}"
    elif other:
        what = "; ".join(f"{name} = {had[name]}, and this start has {given[name]}" for name in other)
    else:
        anew: dict[str, Any] = {"zone": ""} if plan.zones != left.get("zones") else {}
        anew |= {"weight": None} if plan.weights != left.get("weights") else {}
        return {name: traits._replace(**anew) for name, traits in left["members"].items()}
    raise LaunchError(
        f"{data_dir} holds the data of a cluster with {what}: leave these options out to go on with it. "
        "(`zkv-admin dump` and `load` take it into a cluster with others; --fresh deletes it.)",
        exit_status=2,
    )


__all__ = ["as_before", "delete", "kept", "left_in", "remember"]
