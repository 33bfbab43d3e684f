"""`zkv admin user`, the commands of a user, and how the status, the logs and the web page show users."""

import json
import shlex
import shutil
import time
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.process.cli.web_page import fetch, in_browser
from tests.process.support import STEADY, WAIT_S, eventually, run, succeed
from tests.support.browser import browsing
from tests.support.wording import check_wording
from zkv import AccessDenied, LocalCluster, ManagerUnreachable
from zkv.runtime.client.admin_link import AdminLink, AdminRefused
from zkv.runtime.client.admin_users import UserAdmin
from zkv.runtime.transport.auth import LOG_INTERVAL_MS
from zkv.runtime.transport.secret import MEMBER, Keyring, read_secrets

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(2, 2, shards=8, web=True, secure=True, **STEADY) as cluster:
        fetch(cluster, "/metrics")  # the server has now started all its processes
        yield cluster


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def attempt(cluster, line):
    return run(*shlex.split(line), ZKV_RUN_DIR=str(cluster.run_dir), ZKV_TIMEOUT=str(WAIT_S))


def execute(cluster, line):
    output = succeed(*shlex.split(line), ZKV_RUN_DIR=str(cluster.run_dir), ZKV_TIMEOUT=str(WAIT_S))
    return json.loads(output) if "--json" in line else output


def refusal(cluster, line, status):
    done = attempt(cluster, line)
    assert done.returncode == status, done.stderr
    check_wording(done.stderr.splitlines()[-1].partition(" (shard ")[0])


def names(cluster):
    return [user["name"] for user in execute(cluster, "admin user list --json")["users"]]


def test_user_is_added_changed_and_removed(cluster):
    check_wording(execute(cluster, "admin user add shop --write shop --read catalog --output shop.secret"))
    assert Path("shop.secret").stat().st_mode & 0o777 == 0o600
    execute(cluster, "client put cart:1 lamp --namespace shop --secret shop.secret")
    refusal(cluster, "client put cart:1 lamp --namespace catalog --secret shop.secret", 77)
    refusal(cluster, "client put cart:1 lamp --secret shop.secret", 77)
    refusal(cluster, "admin user grant shop --write catalog --secret shop.secret", 77)
    check_wording(execute(cluster, "admin user grant shop --write '' --read shop"))
    execute(cluster, "client put cart:1 lamp --secret shop.secret")
    check_wording(execute(cluster, "admin user show shop"))
    assert "shop" in execute(cluster, "admin user list")
    changed = execute(cluster, "admin user revoke shop --write shop --read catalog --write catalog --json")
    assert changed == {"name": "shop", "grants": {"": "write", "shop": "read"}, "unconfirmed": []}
    refusal(cluster, "client delete cart:1 --namespace shop --secret shop.secret", 77)
    refusal(cluster, "admin user revoke shop --read mistyped", 0)
    check_wording(execute(cluster, "admin user remove shop"))
    assert "shop" not in names(cluster)
    refusal(cluster, "client get cart:1 --secret shop.secret", 77)
    events = map(json.loads, attempt(cluster, "admin events --json --limit 1000").stdout.splitlines())
    changes = [event for event in events if event.get("user") == "shop"]
    assert [event["kind"] for event in changes] == ["users"] * 4
    check_wording("\n".join(event["text"] for event in changes))


def test_mistakes_change_no_user_and_no_file(cluster):
    execute(cluster, "admin user add first --output first.secret")
    execute(cluster, "admin user add second --output second.secret")
    execute(cluster, "admin secret client app.secret")
    shutil.copy(cluster.secret, "cluster.secret")
    Path("notes.txt").write_text("text")
    before = names(cluster), {file: file.read_bytes() for file in Path().glob("*.*")}
    for line in (
        "user add new --output absent/new.secret",
        "user add new --output first.secret",
        "user add new --output -",
        "user add new --write a/b --output new.secret",
        "user add 'a b' --output new.secret",
        "user add first --output new.secret",
        "user grant first",
        "user grant absent --read shop",
        "user remove absent",
        "user show absent",
        "user export absent --output new.secret",
        *(
            f"user export first --output {file}"
            for file in ("second.secret", "app.secret", "cluster.secret", "notes.txt")
        ),
        "secret client first.secret",
        "secret client new.secret --secret first.secret",
        "secret add first.secret",
    ):
        refusal(cluster, f"admin {line}", 2)
    assert (names(cluster), {file: file.read_bytes() for file in Path().glob("*.*")}) == before


@pytest.mark.parametrize(
    ("error", "may_exist"),
    [
        (AdminRefused("no"), False),
        (ManagerUnreachable("gone", outcome_unknown=True), True),
        (KeyboardInterrupt(), True),
    ],
)
def test_failed_add_keeps_the_file_only_if_the_user_may_exist(cluster, monkeypatch, error, may_exist):
    def fail(self, user):
        raise error

    monkeypatch.setattr(UserAdmin, "register", fail)
    done = attempt(cluster, "admin user add doubtful --output user.secret --json")
    assert done.returncode
    assert json.loads(done.stdout)["outcome_unknown"] == Path("user.secret").exists() == may_exist


READING = ("get a", "mget a b", "keys", "scan", "count", "range events", "hash list cart", "stream read log", "export")
READING += ("wait a", "queue list", "queue jobs mail")
WRITING = ("put a 1", "mput b=2 c=3", "incr n", "put --tuple '[\"events\", 1]' x", "hash put cart lamp 1")
WRITING += ("stream add log a", "queue put mail hello", "import keys.jsonl --yes", "flush c --yes")


def test_commands_work_with_the_right_and_name_user_and_namespace_without(cluster):
    Path("keys.jsonl").write_text('{"key": "imported", "value": 1}\n')
    execute(cluster, "admin user add writer --write orders --output writer.secret")
    execute(cluster, "admin user add reader --read orders --output reader.secret")
    dumping = ("admin dump orders.zkv --yes", "admin load orders.zkv --yes")
    lines = [*(f"client {line}" for line in WRITING + READING), *dumping]
    for line in lines:
        done = attempt(cluster, f"{line} --namespace orders --secret reader.secret")
        if line.removeprefix("client ") in WRITING or "load" in line:
            assert done.returncode == 77, line
            assert "reader may not write the namespace 'orders'" in done.stderr
        else:
            assert done.returncode == 0, (line, done.stderr)
        done = attempt(cluster, f"{line} --namespace orders --secret writer.secret")
        assert done.returncode == 0, (line, done.stderr)
    exported = attempt(cluster, "client export").stdout.splitlines(keepends=True)
    Path("named.jsonl").write_text("".join(line for line in exported if '"namespace": "orders"' in line))
    execute(cluster, "admin user revoke reader --read orders")
    for line in lines:
        done = attempt(cluster, f"{line} --namespace orders --secret reader.secret")
        assert (done.returncode, "user reader" in done.stderr, "'orders'" in done.stderr) == (77, True, True), line
    for line in ("admin load orders.zkv --yes", "client import named.jsonl --yes"):  # the files name the namespace
        execute(cluster, f"{line} --secret writer.secret")
    assert "writer" not in execute(cluster, "admin status --json")["denied"]
    execute(cluster, "client queue put hidden job --namespace private")
    assert execute(cluster, "client queue --secret writer.secret --json")["namespace"] == "orders"


def be_refused(kv, times):
    for _ in range(times):
        with pytest.raises(AccessDenied):
            kv.put("key", 1)


def test_refusals_are_counted_by_user_and_logged_at_a_bounded_rate():
    with LocalCluster(1, shards=4, secure=True, **STEADY) as cluster:
        began_s = time.monotonic()
        with cluster.client(secret=cluster.add_user("noisy"), namespace="shop", timeout_s=WAIT_S) as kv:
            be_refused(kv, 300)
        eventually(lambda: execute(cluster, "admin status --json")["denied"] == {"noisy": 300}, "they are counted")
        eventually(lambda: "denied, by user: noisy 300" in execute(cluster, "admin status"), "they are shown")
        log = cluster.run_dir / "server1.log"
        lines = eventually(
            lambda: [line for line in log.read_text().splitlines() if "noisy" in line], "they are logged"
        )
        assert len(lines) <= 1 + (time.monotonic() - began_s) * 1000 / LOG_INTERVAL_MS
        assert "'shop'" in lines[0]

        with cluster.client(secret=cluster.add_user("busy", write="shop"), namespace="shop", timeout_s=WAIT_S) as kv:

            def is_named():
                kv.mput(dict.fromkeys(map(str, range(2000)), 1))
                slow, top = (attempt(cluster, f"admin {name} --json").stdout for name in ("slow", "top"))
                busiest = [row["user"] for row in json.loads(top or "{}").get("users", ())][:1]
                return "busy" in [row["user"] for row in json.loads(slow)] and busiest == ["busy"]

            eventually(is_named, "the slow log and top name the user")
            for name in ("slow", "top"):
                eventually(lambda name=name: kv.get("1") and "busy" in attempt(cluster, f"admin {name}").stdout, name)


def test_metrics_count_refusals_by_user(cluster):
    def counted():
        families = text_string_to_metric_families(fetch(cluster, "/metrics")[1])
        samples = [sample for family in families for sample in family.samples if sample.labels.get("user") == "counted"]
        return {sample.name: sample.value for sample in samples}

    with cluster.client(secret=cluster.add_user("counted"), timeout_s=WAIT_S) as kv:
        be_refused(kv, 3)
    eventually(lambda: counted() == {"zkv_denied_requests_total": 3}, "they are exported")


@pytest.mark.slow
@in_browser
def test_page_shows_changes_refusals_and_rates_of_users(cluster):
    secret = cluster.add_user("visible", read="")
    with cluster.client(secret=secret, timeout_s=WAIT_S) as kv, browsing(cluster.dashboard) as (page, errors):
        be_refused(kv, 77)
        for text in ("visible 77", "added the user visible"):
            eventually(lambda text=text: text in page.inner_text("body"), text)
        rows = page.locator('table[aria-label="Users"] td')
        eventually(lambda: not kv.get("absent") and "visible" in rows.all_inner_texts(), "top names the user")
        assert errors == []


def test_exported_file_follows_a_rotation_and_shared_secrets_are_turned_off():
    def is_reloaded():
        health = cluster.health()
        expected = Keyring(cluster.secret, MEMBER).fingerprint()
        return all(process["secrets"] == expected for process in (health, *health["nodes"]))

    with LocalCluster(1, shards=4, secure=True, **STEADY) as cluster:
        execute(cluster, "admin user add shop --write '' --output shop.secret")
        shutil.copy("shop.secret", "old.secret")
        for step, count in (("add", 2), ("switch", 2), ("retire", 1)):
            execute(cluster, f"admin secret {step} {cluster.secret}")
            eventually(is_reloaded, step)
            execute(cluster, "client put key 1 --secret shop.secret")
            assert execute(cluster, "admin user export shop --output shop.secret --json")["replaced"]
            assert (len(read_secrets("shop.secret")), Path("shop.secret").stat().st_mode & 0o777) == (count, 0o600)
        refusal(cluster, "client get key --secret old.secret", 77)
        execute(cluster, "admin secret client app.secret")
        check_wording(execute(cluster, "admin secret shared off"))
        check_wording(execute(cluster, "admin user list"))
        assert "users: 1; the shared client secrets are off" in attempt(cluster, "admin status").stdout
        refusal(cluster, "client get key --secret app.secret", 77)
        execute(cluster, "client get key --secret shop.secret")
        execute(cluster, "client get key")
        assert execute(cluster, "admin secret shared on --json") == {"shared_secrets": True, "unconfirmed": []}
        execute(cluster, "client get key --secret app.secret")


def test_changes_name_the_node_that_has_not_confirmed(cluster, monkeypatch):
    create = UserAdmin.__init__
    monkeypatch.setattr(UserAdmin, "__init__", lambda self, link, _: create(self, link, 0.2))  # only this wait is short
    cluster.pause("server2")
    try:
        added = attempt(cluster, "admin user add late --output late.secret --json")
        removed = attempt(cluster, "admin user remove late --json")
        listed = attempt(cluster, "admin user list --json")
    finally:
        cluster.resume("server2")
    assert [done.returncode for done in (added, removed, listed)] == [0, 4, 0]
    for done in (added, removed, listed):
        assert "server2" in json.loads(done.stdout)["unconfirmed"]
        assert "server2" in done.stderr
    eventually(lambda: not attempt(cluster, "admin user list").stderr, "the node confirms")


def test_cluster_without_a_secret_has_no_users():
    with LocalCluster(1, shards=4) as cluster:
        refusal(cluster, "admin user add shop --output shop.secret", 2)
    assert not Path("shop.secret").exists()


def test_list_warns_while_the_manager_waits_for_its_nodes(cluster, monkeypatch):
    assert "stale" not in attempt(cluster, "admin user list").stderr
    monkeypatch.setattr(AdminLink, "status", lambda _: {"recovery": "RECOVERY"})
    assert "stale" in attempt(cluster, "admin user list").stderr
