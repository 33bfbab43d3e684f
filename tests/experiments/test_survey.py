"""The survey leaves out no command of the gateway and no method of a client, and each of its cases runs."""

from contextlib import ExitStack

import pytest

import zkv
from experiments.shared import redis_servers
from experiments.speed import survey
from experiments.speed.surveyed import bulk, commands, methods
from experiments.speed.surveyed.data import Inputs, datasets_of, requests_of
from experiments.speed.surveyed.sides import Data, round_trips
from zkv.client.operations.hints import MisnamedMethod
from zkv.gateway import table

INPUTS = Inputs.of_size(10)


def public_methods(owner):
    names = [name for name in dir(owner) if not name.startswith("_")]
    names = [name for name in names if not isinstance(getattr(owner, name), MisnamedMethod)]
    return {f"{owner.__name__.removeprefix('Async')}.{name}" for name in names}


def test_each_command_of_the_gateway_is_timed_or_excluded_with_a_reason():
    requests = [request for case in survey.cases_of("gateway") for request in requests_of(case.script, INPUTS)]
    timed = {table.find(request).name for request in requests}
    assert {command.name for command in table.COMMANDS.values()} - timed == commands.EXCLUDED.keys()
    assert all(commands.EXCLUDED.values())


@pytest.mark.parametrize("client", ["Client", "AsyncClient"])
def test_each_method_of_a_client_is_timed_or_excluded_with_a_reason(client):
    names = [name for name in zkv.__all__ if name.startswith("Async")]
    if client == "Client":
        names = ["Map", *(name.removeprefix("Async") for name in names)]
    public = {method for name in names for method in public_methods(getattr(zkv, name))}
    timed = set()
    for case in survey.cases_of(client):
        timed.update(case.name.partition(",")[0].split())
    assert timed <= public
    assert public - timed == methods.EXCLUDED.keys()
    assert all(methods.EXCLUDED.values())


def test_only_a_round_trip_that_writes_waits_for_the_replicas_of_redis():
    read, write = round_trips("GET string | DEL string", INPUTS, 2)
    assert read == [[b"GET", b"string"]]
    assert write == [[b"DEL", b"string"], [b"WAIT", b"2", b"0"]]


def test_data_is_stored_again_only_after_a_write_or_for_another_size():
    stored = []
    data = Data(lambda name, inputs: stored.append((name, inputs.size)))
    for script, size in (("HLEN hash", 10), ("DEL hash", 10), ("HLEN hash", 10), ("HLEN hash", 20)):
        data.provide(methods.Case(script, print, script), Inputs.of_size(size))
    assert stored == [("hash", 10), ("hash", 10), ("hash", 20)]
    assert datasets_of(requests_of("MGET $keys; SUNION set set2", INPUTS)) == ["key:0", "set", "set2"]


@pytest.mark.process
@pytest.mark.slow
def test_each_case_runs_on_zkv():
    """Redis 7.0 lacks some of the gateway's commands, so only the bulk commands run on Redis too."""
    if missing := redis_servers.missing():
        pytest.skip(f"needs {missing}")
    with ExitStack() as stack:
        stores = survey.Stores(stack, shards=1)
        for interface, (ours, _) in stores.sides.items():
            for case in survey.cases_of(interface):
                survey.measure(case, INPUTS, [ours], seconds=0)
        assert len(list(stores.measure_bulk("hashes", INPUTS.size))) == len(bulk.COMMANDS)
