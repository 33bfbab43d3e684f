"""The faces of the client (`Client` and `AsyncClient`, `Lock` and `AsyncLock`, …) have the same methods, arguments
and documentation. They are made from one source (`zkv.client.plans`), not kept in step by hand."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import pytest

from zkv import AsyncClient, Client
from zkv.client.operations import KeyOperations
from zkv.client.pipelines import AsyncPipeline, Pipeline
from zkv.client.plans import Operation
from zkv.client.recipes.locks import AsyncLock, Lock
from zkv.client.watch import AsyncWatch, Watch

PAIRS = [(Client, AsyncClient), (Pipeline, AsyncPipeline), (Lock, AsyncLock), (Watch, AsyncWatch)]
CONTEXT = {"__enter__": "__aenter__", "__exit__": "__aexit__"}


def methods(face: type) -> dict[str, Callable[..., Any]]:
    """The public methods of a class, its constructor, and what makes it a context manager."""
    names = [name for name in dir(face) if not name.startswith("_") or name in ("__init__", *CONTEXT)]
    return {name: getattr(face, name) for name in names if callable(getattr(face, name))}


def parameters(method: Callable[..., Any]) -> list[inspect.Parameter]:
    return list(inspect.signature(method).parameters.values())


@pytest.mark.parametrize(("blocking", "awaiting"), PAIRS)
def test_the_same_methods(blocking: type, awaiting: type) -> None:
    ours, theirs = methods(blocking), methods(awaiting)
    assert {name for name in ours if name not in CONTEXT} == set(theirs)
    for name, method in theirs.items():
        assert parameters(ours[name]) == parameters(method), name
    for name, async_name in CONTEXT.items():
        assert parameters(ours[name]) == parameters(getattr(awaiting, async_name)), name


@pytest.mark.parametrize(("blocking", "awaiting"), PAIRS)
def test_the_same_documentation(blocking: type, awaiting: type) -> None:
    for name, method in methods(awaiting).items():
        if name == "__init__":
            continue
        ours, theirs = (inspect.getdoc(of) or "" for of in (getattr(blocking, name), method))
        assert ours, name
        if isinstance(_operations(blocking).get(name), Operation):
            assert ours == theirs, name
        else:  # written for each face: only the first sentence must be the same
            assert _gist(ours) == _gist(theirs), name


def _operations(face: type) -> dict[str, object]:
    """The attributes of a face's base classes: operations, from which the methods of the face are made."""
    found: dict[str, object] = {}
    for base in reversed(face.__mro__[1:]):
        found |= vars(base)
    return found


def _gist(text: str) -> str:
    """The first sentence, whether it is for `with` or for `async with`."""
    return text.partition(".")[0].replace("an `async with`", "a `with`")


@pytest.mark.parametrize(("blocking", "awaiting"), PAIRS)
def test_the_same_documentation_of_classes(blocking: type, awaiting: type) -> None:
    for face in (blocking, awaiting):
        assert inspect.getdoc(face)
    for part in ("Args:", "Raises (all calls):"):
        assert (part in (blocking.__doc__ or "")) == (part in (awaiting.__doc__ or ""))
    arguments = [(face.__doc__ or "").partition("Args:")[2] for face in (blocking, awaiting)]
    assert arguments[0] == arguments[1]


@pytest.mark.parametrize("face", [face for pair in PAIRS for face in pair])
def test_every_operation_has_become_a_method(face: type) -> None:
    for name in dir(face):
        assert not isinstance(inspect.getattr_static(face, name), Operation), name


@pytest.mark.parametrize("pipeline", [Pipeline, AsyncPipeline])
def test_a_pipeline_queues_what_a_client_does_with_one_key(pipeline: type) -> None:
    names = {name for name, found in vars(KeyOperations).items() if isinstance(found, Operation)}
    assert names == {
        "get",
        "entry",
        "exists",
        "put",
        "cas",
        "getset",
        "delete",
        "incr",
        "append",
        "touch",
        "persist",
        "ttl",
    }
    for name in names:
        assert parameters(getattr(pipeline, name)) == parameters(getattr(Client, name)), name
        assert inspect.getdoc(getattr(pipeline, name)) == inspect.getdoc(getattr(Client, name)), name


@pytest.mark.parametrize("face", [face for pair in PAIRS[:2] for face in pair])
def test_what_introspection_says_of_methods(face: type) -> None:
    """`help()` and editors must show a method's own name and the type of its result, not those of its plan."""
    for name, method in methods(face).items():
        if name.startswith("__"):
            continue
        assert method.__name__ == name
        returns = str(inspect.signature(method).return_annotation)
        assert not returns.startswith(("One[", "Many[", "Generator[Step")), f"{name} -> {returns}"


@pytest.mark.parametrize("face", [face for pair in PAIRS[:2] for face in pair])
def test_errors_about_arguments_name_what_was_called(face: Any) -> None:
    with pytest.raises(TypeError) as caught:
        face.put(object.__new__(face), "key", 1, ttl=5)
    assert str(caught.value) == f"{face.__name__}.put() got an unexpected keyword argument 'ttl'"
    assert "ttl_s" in caught.value.__notes__[0]


def test_faces_say_what_they_are() -> None:
    with Client("tcp://127.0.0.1:1") as kv:
        pipeline = kv.pipeline()
        pipeline.incr("visits")
        assert repr([kv.lock("job"), pipeline]) == "[<Lock 'job': not held>, <Pipeline: 1 queued>]"
        lock = kv.lock("job")
        lock.token, lock._state.until_s = 7, float("inf")
        assert repr(lock) == "<Lock 'job': held, token 7>"
