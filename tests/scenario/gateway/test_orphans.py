"""Which orphans a gateway keeps, and which of them a later write waits for (SAFETY 69)."""

import asyncio

import pytest

from tests.sim.test_call_costs import QuietPrograms
from tests.support.hosts import on_host
from zkv.gateway import limits, server  # noqa: F401 - importing the server fills the table of commands
from zkv.gateway.orphans import Orphans, writes_of_pipeline

WRITE = [b"SET", b"a", b"x" * 1000]
ALICE, BOB = object(), object()
in_loop = on_host(QuietPrograms)


@in_loop
async def test_write_waits_for_every_orphan_that_shares_one_of_its_keys(part):
    orphans = Orphans()
    earlier = [orphans.add(ALICE, None, {key, "other"}, [WRITE]) for key in "ab"]
    orphans.add(ALICE, None, {"other"}, [WRITE])
    waiting = asyncio.create_task(orphans.wait_for_earlier(ALICE, None, {"a", "b"}, None))
    for orphan in reversed(earlier):
        await asyncio.sleep(0.01)
        assert not waiting.done()
        orphans.remove(orphan)
    await asyncio.wait_for(waiting, 1)


@in_loop
async def test_orphan_delays_no_write_of_another_account(part):
    orphans = Orphans()
    flush = orphans.add(ALICE, None, set(), [[b"FLUSHDB"]])
    assert [orphans.earlier(account, {"a"}, None) for account in (ALICE, BOB)] == [[flush], []]


@in_loop
async def test_orphan_that_takes_items_is_not_kept(part):
    for name in b"LPOP RPOPLPUSH LMOVE GETDEL XREADGROUP XCLAIM XAUTOCLAIM".split():
        assert not Orphans().add(ALICE, "fingerprint", {"a"}, [WRITE, [name, b"a"]]).is_kept, name


@in_loop
async def test_only_kept_orphans_count_towards_the_limit_of_bytes(part, monkeypatch):
    monkeypatch.setattr(limits, "ORPHANS_BYTES", 2000)
    orphans, writes = Orphans(), [WRITE, WRITE, [b"INCR", b"a"]]
    assert [orphans.add(ALICE, None, {"a"}, [write]).is_kept for write in writes] == [True, False, True]


@pytest.mark.parametrize("text", [b"AUTH bob secret", b"HELLO 2 AUTH bob secret", b"RESET"])
def test_pipeline_that_changes_its_user_does_not_become_an_orphan(text):
    assert writes_of_pipeline([WRITE, [b"PING"], WRITE]) == [WRITE, WRITE]
    assert writes_of_pipeline([WRITE, text.split(), WRITE]) == []
