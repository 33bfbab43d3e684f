"""`inspect`, `unittest.mock` and annotations see the public classes as what they are."""

import asyncio
import inspect
import pickle
import re
from typing import get_args, get_origin, get_overloads, get_type_hints
from unittest.mock import AsyncMock, Mock, create_autospec, patch

import pytest

import zkv
from zkv.client import signatures
from zkv.client.arguments import READ_OPS
from zkv.core.protocol import collections, wire

OPENERS = {"hash", "deque", "set", "sorted_set", "stream", "queue"}
NOT_AWAITED = {
    "AsyncClient": {*OPENERS, "cached", "ephemeral", "lock", "mirror", "pipeline", "scan", "stats", "watch"},
    "AsyncTransaction": {*OPENERS, "evaluate_writes"},
    "AsyncPipeline": set(dir(zkv.AsyncPipeline)) - {"execute"},
    "AsyncStream": {"follow", "group"},
    "AsyncMirror": {"close", "get", "items", "keys", "values"},
}
GENERIC = "WorkQueue TransactionQueue Job JobStatus Stream StreamEntry Follower Group TransactionGroup Hash Deque Set"
GENERIC += " SortedSet Mirror Map Entry Watch Event Handle"


def methods(cls, predicate=inspect.isfunction):
    return {name for name, _ in inspect.getmembers(cls, predicate) if not name.startswith("_")}


@pytest.mark.parametrize("name", [name for name in zkv.__all__ if name.startswith("Async")])
def test_exactly_the_awaited_methods_are_coroutine_functions(name):
    cls = getattr(zkv, name)
    awaited, mock = methods(cls) - NOT_AWAITED.get(name, set()), Mock(spec=cls)
    assert methods(cls, inspect.iscoroutinefunction) == awaited
    assert {method for method in methods(cls) if isinstance(getattr(mock, method), AsyncMock)} == awaited
    assert not methods(getattr(zkv, name.removeprefix("Async")), inspect.iscoroutinefunction)


@pytest.mark.parametrize(("cls", "finish"), [(zkv.Client, int), (zkv.AsyncClient, asyncio.run)])
def test_autospec_returns_results_and_checks_arguments(cls, finish):
    kv = create_autospec(cls, instance=True)
    for method in (kv.get, kv.incr, kv.delete):
        method.return_value = 7
        assert finish(method("visits")) == 7
        method.assert_called_once_with(key="visits")
        with pytest.raises(TypeError):
            finish(method("visits", ttl=5))
    with patch.object(cls, "incr", autospec=True, return_value=8):
        assert finish(cls("tcp://127.0.0.1:1").incr("visits")) == 8


@pytest.mark.parametrize("name", ["get", "incr"])
def test_async_method_checks_arguments_at_once_and_returns_native_coroutine(name):
    method = getattr(zkv.AsyncClient("tcp://127.0.0.1:1"), name)
    with pytest.raises(zkv.UsageError):
        method(None)
    coroutine = method("visits")
    assert inspect.iscoroutine(coroutine)
    coroutine.close()


def test_generic_classes_take_arguments_at_run_time():
    for cls in [getattr(zkv, name) for name in zkv.__all__ if name.removeprefix("Async") in GENERIC.split()]:
        assert get_origin(cls[str]) is cls
    for cls in (zkv.Hash, zkv.AsyncHash, zkv.Map):
        assert get_args(pickle.loads(pickle.dumps(cls[str, int]))) == (str, int)


def test_literals_list_the_valid_values():
    assert set(get_args(zkv.ReadMode)) == set(READ_OPS)
    assert set(get_args(zkv.AckLevel)) == set(wire.ACK_LEVELS)
    assert get_args(get_type_hints(zkv.JobStatus)["state"]) == collections.STATES


@pytest.mark.parametrize(
    "alias", re.findall(r"class _(?!Async)(\w+)\((?:Protocol|Generic)", inspect.getsource(signatures))
)
def test_overloads_have_the_parameters_of_their_operation(alias):
    owner, name = re.fullmatch("(Hash|Deque)?(.*)", alias).groups("Follower" if alias == "Poll" else "Client")
    method = getattr(getattr(zkv, owner), re.sub(r"\B(?=[A-Z])", "_", name).lower())
    call = Mock(__module__=signatures.__name__, __qualname__=f"_{alias}.__call__")
    last = (get_overloads(call) or [getattr(signatures, f"_{alias}").__call__])[-1]
    declared = {parameter.name: parameter.kind for parameter in inspect.signature(last).parameters.values()}
    if declared.pop("options", None):
        (options,) = get_args(get_type_hints(last)["options"])
        declared |= dict.fromkeys(options.__annotations__, inspect.Parameter.KEYWORD_ONLY)
    assert declared == {parameter.name: parameter.kind for parameter in inspect.signature(method).parameters.values()}
