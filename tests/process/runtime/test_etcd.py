"""The etcd state store against a real etcd: credentials, addresses, NAMEs and size limits."""

import json
import logging
import os
import random
import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress

import pytest

from tests.process.support import WAIT_S, run
from tests.support.processes import Children, free_ports
from tests.support.services import QUICK_ETCD, missing, recent_etcd, start_etcd, until
from zkv import Client
from zkv.core.manager.effects import Persist, StoredState
from zkv.core.manager.state.election import HEAD
from zkv.core.manager.state.pages import RING_PAGES, StatePages
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, Member, Shard, ShardMap
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.manager.stores import etcd_client, etcd_owner
from zkv.runtime.manager.stores.etcd import REQUEST_BYTES, Etcd
from zkv.runtime.manager.stores.etcd_client import NeedsGrpc, RequestTooLarge
from zkv.runtime.manager.stores.etcd_owner import NameConflict
from zkv.runtime.manager.stores.interface import StoreUnavailable

pytestmark = [pytest.mark.process, pytest.mark.skipif(bool(missing("etcd")), reason=str(missing("etcd")))]

CERTIFICATES = """set -e
new="openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
$new -x509 -subj /CN=ca -keyout ca.key -out ca.crt
sign() {
    printf 'subjectAltName=IP:127.0.0.1,IP:::1,DNS:localhost\\nextendedKeyUsage=%s\\n' $2 > ext
    $new -subj /CN=$1 -keyout $1.key |
        openssl x509 -req -CA ca.crt -CAkey ca.key -CAcreateserial -extfile ext -out $1.crt
}
sign both serverAuth,clientAuth; sign server serverAuth; sign root clientAuth
"""


@pytest.fixture
def children(monkeypatch):
    for name in ("TIMEOUT_S", "TIMEOUT_MAX_S"):  # a manager retries after a timeout, but most of these tests call once
        monkeypatch.setattr(etcd_client, name, WAIT_S)
    for name in [name for name in os.environ if name.startswith("ETCDCTL_")]:
        monkeypatch.delenv(name)
    with Children() as children:
        yield children


@pytest.fixture
def connect():
    with ExitStack() as stack:
        yield lambda url: stack.enter_context(closing(Etcd(url)))


@pytest.fixture
def url(children):
    return start_etcd(children, 1, flags=QUICK_ETCD)[0]


@pytest.fixture
def clock(monkeypatch):
    """Replace the clock, in seconds, with which a store observes the owner of its cluster."""
    seconds = [100.0]
    monkeypatch.setattr(etcd_owner, "now_s", lambda: seconds[0])
    return seconds


def etcdctl(url, *commands):
    endpoint = url.replace("etcd", "http", 1).rpartition("/")[0]
    for command in commands:
        subprocess.run(["etcdctl", f"--endpoints={endpoint}", *command.split()], check=True, capture_output=True)


def enable_auth(url):
    etcdctl(url, "user add root:sesame", "user grant-role root root", "auth enable")


def use_certificates(children, monkeypatch):
    subprocess.run(["sh", "-c", CERTIFICATES], cwd=children.directory, check=True, capture_output=True)
    for variable, file in {"CACERT": "ca.crt", "CERT": "root.crt", "KEY": "root.key"}.items():
        monkeypatch.setenv(f"ETCDCTL_{variable}", str(children.directory / file))


def tls_flags(server="both"):
    return [f"--cert-file={server}.crt", f"--key-file={server}.key", "--client-cert-auth", "--trusted-ca-file=ca.crt"]


def start_tls(children, monkeypatch, server="both", host="127.0.0.1"):
    use_certificates(children, monkeypatch)
    return start_etcd(children, 1, host, "https", [*QUICK_ETCD, *tls_flags(server)])[0]


def start_without_gateway(children, host="127.0.0.1"):
    port, peer = free_ports(2)
    settings = {f"{kind}-client-urls": f"http://{host}:{port}" for kind in ("listen", "advertise")}
    settings |= {"listen-peer-urls": f"http://127.0.0.1:{peer}", "heartbeat-interval": 20, "election-timeout": 200}
    settings |= {"bcrypt-cost": 4, "enable-grpc-gateway": False}
    (children.directory / "etcd.yaml").write_text(json.dumps(settings))
    children.start("etcd", ["env", "ETCD_UNSUPPORTED_ARCH=arm64", "etcd", "--config-file=etcd.yaml"])
    url = f"etcd://{host}:{port}/test"
    with closing(Etcd(url)) as store:
        until(lambda: try_read(store), "etcd replies")
    return url


def try_read(store):
    with suppress(StoreUnavailable):
        return store.read()
    return None


def check_store(store):
    version, _ = store.read()
    pages = {HEAD: b"1", "shards/0": bytes(range(256)) * 2, "empty": b""}
    newer = store.swap(version, pages)
    assert newer > version
    assert store.swap(version, {HEAD: b"2"}) is None
    assert store.read() == (newer, pages)
    assert store.read(whole=False) == (newer, {HEAD: b"1"})


def state(cluster=7, nodes=3, shards=4, replicas=3, moving=False):
    """Return the pages of a cluster whose shards have random replicas, which is the worst case for compression."""
    rng = random.Random(1)
    boots = [rng.getrandbits(63) for _ in range(nodes)]
    members = {
        boot: Member(boot, f"server{n}", f"tcp://10.0.{n // 256}.{n % 256}:5551", "", 1.0, UP, stack=boot // 3)
        for n, boot in enumerate(boots)
    }
    replica_sets = (tuple(rng.sample(boots, replicas + moving)) for _ in range(shards))
    entries = tuple(
        Shard(rng.randint(1, 99), rng.randint(1, 999), replica_set[:replicas], replica_set[replicas:])
        for replica_set in replica_sets
    )
    settings = ClusterSettings(nodes=nodes, shards=shards, replicas=replicas)
    stored = StoredState(cluster, settings, ShardMap(cluster, 999, members, entries))
    return {HEAD: b"head", **StatePages({}).write([Persist(None, stored)])}


# --- credentials and addresses ----------------------------------------------------------------------------------------


@pytest.mark.lowest("grpcio")
@pytest.mark.parametrize("server", ["both", "server"])
def test_certificate_with_cn_is_the_user_before_and_after_auth_is_enabled(children, monkeypatch, connect, server):
    url = start_tls(children, monkeypatch, server)
    store = connect(url)
    check_store(store)
    enable_auth(url)
    check_store(store)
    monkeypatch.setenv("ETCDCTL_USER", "root:sesame")
    check_store(connect(url))
    monkeypatch.setenv("ETCDCTL_USER", "root:wrong")
    with pytest.raises(StoreUnavailable, match="ETCDCTL_USER"):
        connect(url).read()


@pytest.mark.parametrize("gateway", [True, False])
def test_user_works_before_and_after_auth_is_enabled(children, monkeypatch, connect, gateway):
    url = start_etcd(children, 1, flags=QUICK_ETCD)[0] if gateway else start_without_gateway(children)
    monkeypatch.setenv("ETCDCTL_USER", "root:sesame")
    store = connect(url)
    check_store(store)
    enable_auth(url)
    assert store.read(whole=False)[1] == {HEAD: b"1"}
    etcdctl(url, "auth disable", "auth enable")  # revokes all tokens
    assert store.read(whole=False)[1] == {HEAD: b"1"}


def test_store_without_grpcio_uses_the_gateway_or_names_the_extra(children, url, monkeypatch, connect):
    with Children() as others:
        closed = start_without_gateway(others)
        monkeypatch.setitem(sys.modules, "grpc", None)
        check_store(connect(url))
        with pytest.raises(NeedsGrpc, match=r"enable-grpc-gateway.*zkv\[etcd\]"):
            connect(closed).read()


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_recent_etcd_works_on_its_grpc_only_port_and_on_its_http_port(children, monkeypatch, connect, scheme):
    if not (program := recent_etcd()):
        pytest.skip("there is no etcd 3.5 or later here (apt install etcd-server, or .ci/unpack-etcd build/etcd)")
    if scheme == "https":
        use_certificates(children, monkeypatch)
    http_url = f"{scheme}://127.0.0.1:{free_ports(1)[0]}"
    flags = [*QUICK_ETCD, f"--listen-client-http-urls={http_url}", *(tls_flags() if scheme == "https" else ())]
    url = start_etcd(children, 1, scheme=scheme, flags=flags, program=program)[0]
    check_store(connect(url))
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "grpc", None)
        check_store(connect(f"{http_url.replace('http', 'etcd')}/test"))
        with pytest.raises(NeedsGrpc, match=r"listen-client-http-urls.*zkv\[etcd\]"):
            connect(url).read()
    enable_auth(url)
    monkeypatch.setenv("ETCDCTL_USER", "root:sesame")
    check_store(connect(url))


@pytest.mark.lowest("grpcio")
def test_server_certificate_of_another_ca_is_refused(children, monkeypatch, connect):
    url = start_tls(children, monkeypatch)
    with Children() as others:
        use_certificates(others, monkeypatch)
        with pytest.raises(StoreUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
            connect(url).read()


@pytest.mark.lowest("grpcio")
@pytest.mark.parametrize(("listens", "host"), [("[::1]", "[::1]"), ("127.0.0.1", "localhost")])
def test_ipv6_literal_and_name_work_with_gateway_and_grpc(children, monkeypatch, connect, listens, host):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback address")
    url = start_tls(children, monkeypatch, host=listens).replace(listens, host)
    check_store(connect(url))
    enable_auth(url)  # from now on the gateway refuses the certificate
    check_store(connect(url))


# --- NAMEs ------------------------------------------------------------------------------------------------------------


def test_second_name_is_refused_while_the_owner_writes(url, connect, clock):
    owner, other = connect(url), connect(url + "2")
    version = owner.swap(0, state())
    with pytest.raises(StoreUnavailable):
        other.swap(0, state())
    version = owner.swap(version, {HEAD: b"pulse"})
    with pytest.raises(NameConflict):
        other.swap(0, state())
    assert other.read() == (0, {})
    assert owner.swap(version, {HEAD: b"pulse"})
    assert other.swap(0, state(cluster=8))


def test_unresponsive_owner_is_replaced_and_then_fenced(url, connect, clock):
    former, new = connect(url), connect(url + "2")
    stale = former.swap(former.swap(0, state()), {HEAD: b"pulse"})
    for seconds in (0, 4.9):
        clock[0] += seconds
        with pytest.raises(StoreUnavailable):
            new.swap(0, state())
    clock[0] += 0.2
    version = new.swap(0, state())
    assert former.swap(stale, {HEAD: b"late"}) is None
    with pytest.raises(StoreUnavailable):
        former.swap(stale, {HEAD: b"late"})
    assert new.swap(version, {HEAD: b"pulse"})
    with pytest.raises(NameConflict):
        former.swap(stale, {HEAD: b"late"})


def test_name_reused_for_another_cluster_releases_the_first(url, connect):
    first = connect(url)
    assert first.swap(first.swap(0, state()), state(cluster=8))
    assert connect(url + "2").swap(0, state())


@pytest.mark.parametrize("grants", [[], ["role grant-permission app --prefix read /"]])
def test_user_limited_to_its_name_works_with_a_warning(url, connect, monkeypatch, caplog, grants):
    etcdctl(url, "user add app:pw", "role add app", "user grant-role app app", *grants)
    etcdctl(url, "role grant-permission app --prefix readwrite /zkv/test")
    enable_auth(url)
    monkeypatch.setenv("ETCDCTL_USER", "app:pw")
    store = connect(url)
    assert store.swap(store.swap(0, state()), {HEAD: b"pulse"})
    assert [record.levelno for record in caplog.records] == [logging.WARNING]


@pytest.mark.slow
def test_manager_with_another_name_exits_and_renaming_all_managers_keeps_the_cluster(children, url):
    endpoints = [f"tcp://127.0.0.1:{port}" for port in free_ports(3)]
    managers = ",".join(endpoints)

    def manager(index, name):
        flags = [f"--state={url}{name}", f"--bind={endpoints[index]}", "--nodes=2", "--replicas=2", "--shards=4"]
        return children.start_ready(f"manager{index}{name}", python_command("zkv.cli.manager", *flags))[0]

    def healthy_under(leaders):
        with AdminLink(",".join(leaders), WAIT_S) as link:
            until(lambda: link.status()["health"] == "healthy", "the cluster is healthy")
            assert link.status()["leader"] in leaders

    leader = manager(0, "a")
    for name in ("server1", "server2"):
        children.start_ready(name, python_command("zkv.cli.node", f"--name={name}", f"--manager={managers}"))
    healthy_under(endpoints[:1])
    with Client(endpoints[0]) as kv:
        kv.put("key", 1)
    standby, wrong = manager(1, "a"), manager(2, "b")
    standby.send_signal(signal.SIGSTOP)  # so that the nodes find the manager with the wrong NAME first
    leader.kill()
    until(lambda: "'testa'" in (children.directory / "manager2b.log").read_text(), "it watches the owner")
    standby.send_signal(signal.SIGCONT)
    assert wrong.wait(WAIT_S) == 2
    healthy_under(endpoints[1:2])
    assert standby.poll() is None

    standby.kill()
    standby.wait()
    renamed = [manager(0, "c"), manager(1, "c")]
    healthy_under(endpoints[:2])
    assert manager(2, "a").wait(WAIT_S) == 2
    assert [process.poll() for process in renamed] == [None, None]
    with Client(managers) as kv:
        assert kv.incr("key") == 2


# --- sizes ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("gateway", [True, False])
def test_swap_up_to_the_request_limit_fits_and_a_larger_one_changes_nothing(children, connect, gateway):
    store = connect(start_etcd(children, 1, flags=QUICK_ETCD)[0] if gateway else start_without_gateway(children))
    fits = {HEAD: b"1", "members": bytes(REQUEST_BYTES - 1024)}
    version = store.swap(0, fits)
    for count, size in ((1, REQUEST_BYTES), (4, REQUEST_BYTES // 2), (128, 0)):
        with pytest.raises(RequestTooLarge):
            store.swap(version, {HEAD: b"2"} | {f"shards/{n}": bytes(size) for n in range(count)})
    assert store.read() == (version, fits)


@pytest.mark.parametrize(("nodes", "shards"), [(256, 65536), (4096, 32768)])
def test_largest_documented_map_fits_into_one_transaction_with_a_warning(url, connect, caplog, nodes, shards):
    pages = state(nodes=nodes, shards=shards, moving=True)
    pages |= {f"events/{page}": b"" for page in range(RING_PAGES)}
    store = connect(url)
    assert store.swap(0, pages)
    assert store.read()[1] == pages
    assert [record.levelno for record in caplog.records] == [logging.WARNING]


def test_cluster_whose_map_does_not_fit_stays_unformed_and_admin_names_the_flag(children, connect):
    url, _ = start_etcd(children, 1, flags=[*QUICK_ETCD, "--max-request-bytes=1500"])
    flags = [f"--state={url}", "--bind=tcp://127.0.0.1:0", "--nodes=1", "--replicas=1", "--shards=16384", "--founding"]
    _, endpoint = children.start_ready("manager", python_command("zkv.cli.manager", *flags))
    children.start("node", python_command("zkv.cli.node", "--name=server1", f"--manager={endpoint}"))
    until(
        lambda: "--max-request-bytes" in run("admin", "status", "--timeout=1", f"--manager={endpoint}").stderr,
        "zkv-admin gives the reason",
    )
    assert not [name for name in connect(url).read()[1] if name.startswith("shards/")]


def test_full_etcd_accepts_writes_after_the_commands_in_the_error(children, connect):
    url = start_etcd(children, 1, flags=[*QUICK_ETCD, f"--quota-backend-bytes={2**21}"])[0]
    store = connect(url)

    def write():
        return store.swap(store.read(whole=False)[0], {HEAD: os.urandom(2**17)})

    def refusal():
        try:
            write()
        except StoreUnavailable as error:
            return str(error)
        return ""

    advice = re.findall("`etcdctl (.*?)`", until(refusal, "etcd is full"))
    revision = store.read()[0]
    *making_room, last = (command.replace("REVISION", str(revision)) for command in advice)
    etcdctl(url, *making_room)
    assert refusal()
    etcdctl(url, last)
    assert write()


def test_only_a_very_long_history_draws_a_warning(url, connect, monkeypatch, caplog):
    monkeypatch.setattr("zkv.runtime.manager.stores.etcd.HISTORY_CHECK_SWAPS", 1)
    monkeypatch.setattr("zkv.runtime.manager.stores.etcd.HISTORY_REVISIONS", 10)
    store = connect(url)

    def write(times):
        for _ in range(times):
            revision = store.swap(store.read()[0], {HEAD: b"1"})
        return revision

    for _ in range(3):  # each retention spans several checks
        etcdctl(url, f"compact {write(6)}")
    assert not caplog.records
    write(12)
    assert {record.levelno for record in caplog.records} == {logging.WARNING}
