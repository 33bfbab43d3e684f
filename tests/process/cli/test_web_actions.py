"""The web page does only what the visitor has chosen, and shows only what is current. One browser serves all tests."""

import re
import uuid
from datetime import datetime, timedelta, timezone
from decimal import Decimal

import pytest

from tests.process.cli.web_page import button, confirm, in_browser
from tests.process.support import WAIT_S, cluster_of_module, eventually
from tests.support.browser import browsing
from tests.support.wording import check_wording

pytestmark = [pytest.mark.process, pytest.mark.lowest("nicegui", "playwright"), in_browser]
MARKUP = "<img src=x onerror=alert(1)>"
VALUE = "Value (Python literal)"
SERVER_ZONE = timezone(timedelta(hours=5, minutes=30))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "IST-5:30")
        with cluster_of_module(tmp_path_factory, nodes=1, replicas=1, shards=4, allow_changes=True) as cluster:
            patch.undo()
            yield cluster


@pytest.fixture(scope="module")
def tab(cluster):
    with browsing(cluster.dashboard, viewport={"width": 1280, "height": 800}, timezone_id="America/Lima") as opened:
        yield opened


@pytest.fixture
def page(tab, kv):
    page, errors = tab
    errors.clear()
    yield page
    found = page.locator("img").count(), list(errors)
    kv._flush_all()
    page.reload()
    page.wait_for_function("window.did_handshake")
    assert found == (0, [])


@pytest.fixture
def shop(cluster):
    with cluster.client(namespace="shop", timeout_s=WAIT_S) as shop:
        yield shop


def list_keys(page, prefix):
    page.get_by_label("Key prefix").fill(prefix)
    button(page, "List").click()


def open_key(page, name):
    """List a key, and return its details."""
    list_keys(page, name)
    return page.locator(".grow.details", has_text=re.compile(f"{re.escape(name)}: .* · ")).inner_text()


def wait_for_texts(locator, expected):
    eventually(lambda: locator.all_text_contents() == expected, f"the page shows {expected}")


def shown_value(page):
    return page.get_by_role("region", name="Keys", exact=True).locator(".value").first


def check_refusal(page, verb, word):
    button(page.get_by_role("dialog"), verb).click()
    check_wording(page.locator(".q-notification__message", has_text=word).first.inner_text())


def cancel(page):
    button(page, "Cancel").click()
    page.get_by_role("dialog").wait_for(state="detached")


def add_dead_letters(kv, count):
    """Fill the queue "mail", and return the ids in the order of the page."""
    queue = kv.queue("mail", tries=1)
    for number in range(count):
        queue.put({"number": number, "text": "x" * 300}, id=str(uuid.uuid4()))
    while jobs := queue.take_many(count, 0):
        queue.release(*jobs, error=ValueError(MARKUP + " long" * 60))
    return [job.id for job in queue.dead(count)]


def test_double_click_revives_one_job_although_the_rows_move(page, kv):
    ids = add_dead_letters(kv, 5)
    queue = kv.queue("mail", tries=1)
    button(page, "mail").click()
    rows = page.locator(".jobs tbody tr")
    revive = button(rows.filter(has_text=ids[1]), "Revive")
    revive.wait_for()
    assert page.locator(".jobs").evaluate("table => table.scrollWidth <= table.clientWidth")
    assert page.evaluate("document.documentElement.scrollWidth") <= 1280

    revive.dblclick()
    page.get_by_role("dialog").get_by_text(ids[1]).wait_for()
    queue.done(queue.dead()[0])
    rows.nth(4).wait_for(state="detached")
    confirm(page, "Revive")
    assert [job.id for job in queue.dead()] == ids[2:]
    assert queue.get(ids[1]).state == "ready"

    queue.done(queue.take())
    button(rows.filter(has_text=ids[2]), "Revive").click()
    page.get_by_role("dialog").get_by_text(ids[2]).wait_for()
    queue.revive(queue.dead()[0])
    queue.release(queue.take())
    check_refusal(page, "Revive", "no longer")
    assert queue.counts()["dead"] == 3


def test_all_dead_letters_are_reached_and_a_traceback_opens_in_view(page, kv):
    ids = add_dead_letters(kv, 200)
    button(page, "mail").click()
    shown = page.locator(".jobs tbody td:first-child")
    for start in range(0, 200, 20):
        if start:
            button(page, "Next jobs").click()
        wait_for_texts(shown, ids[start : start + 20])
    assert button(page, "Next jobs").is_disabled()
    button(page, "Previous jobs").click()
    wait_for_texts(shown, ids[160:180])
    page.locator(".jobs button", has_text="ValueError").first.click()
    box = page.get_by_role("dialog").locator(".value", has_text=f"ValueError: {MARKUP}").bounding_box()
    assert 0 <= box["y"] <= 800 - box["height"]


def test_edit_of_a_name_from_the_list_changes_that_key_and_keeps_its_type_and_ttl(page, kv, shop):
    shop.put("user:50", {"name": MARKUP}, ttl_s=2 * 3600 + 29 * 60 + 59)
    expires_ms = shop._expires_ms("user:50")
    assert re.search(r"expires in 2 h 2\d min \d+ s", open_key(page, "[shop] user:50"))
    button(page, "Edit").dblclick()
    page.get_by_label(VALUE).fill("'Ada'")
    check_refusal(page, "Save", "type")
    page.get_by_label(VALUE).fill("{'name': 'Ada'}")
    confirm(page, "Save")
    assert (shop.get("user:50"), shop._expires_ms("user:50"), kv._count_all()) == ({"name": "Ada"}, expires_ms, 1)
    page.locator(".value", has_text=f"before: {{'name': '{MARKUP}'}}").wait_for()


@pytest.mark.parametrize(("action", "verb"), [("Edit", "Save"), ("Delete", "Delete")])
def test_change_is_refused_if_the_key_has_changed_or_is_gone(page, kv, action, verb):
    kv.put("color", "green")
    open_key(page, "color")
    button(page, action).click()
    page.get_by_role("dialog").wait_for()
    kv.put("color", "blue")
    wait_for_texts(page.locator("section .value").first, ["'blue'"])
    check_refusal(page, verb, "changed")
    assert kv.get("color") == "blue"
    cancel(page)
    page.locator(".q-notification").wait_for(state="detached")

    button(page, action).click()
    page.get_by_role("dialog").wait_for()
    kv.delete("color")
    check_refusal(page, verb, "changed")
    assert not kv.exists("color")


def test_details_belong_to_the_last_listing(page, kv, shop):
    kv.put("first", 1)
    shop.put("second", 2)
    open_key(page, "first")
    assert open_key(page, "second").startswith("[shop] second: int")
    button(page, "Delete").dblclick()
    confirm(page, "Delete")
    assert (kv.get("first"), shop.exists("second")) == (1, False)
    open_key(page, "first")
    list_keys(page, "absent")
    page.get_by_text("no keys, ").wait_for()
    assert (page.locator(".grow.details").text_content(), button(page, "Edit").count()) == ("", 0)


def test_chosen_namespace_selects_keys_and_queues_and_gets_new_keys(page, kv, shop):
    for client in (kv, shop):
        client.mput({"event": 1, b"every": 2, ("events", MARKUP): 3, ("other",): 4})
    kv.queue("outside").put(1)
    shop.queue("inside").put(1)
    queues = page.locator(".counts tbody button", has_text="side")
    wait_for_texts(queues, ["outside", "inside"])
    names = ["event", "b'every'", f"('events', '{MARKUP}')"]
    keys = page.locator(".keys button")
    list_keys(page, "eve")
    keys.nth(5).wait_for()
    for label, start, queue in (("(none)", "", "outside"), ("shop", "[shop] ", "inside")):
        page.get_by_label("Namespace", exact=True).click()
        page.get_by_role("option", name=label).click()
        wait_for_texts(keys, [start + name for name in names])
        wait_for_texts(queues, [queue])
        page.get_by_text("5 in total").wait_for()
    for prefix in ("('events',)", "()", ""):
        list_keys(page, prefix)
        eventually(lambda prefix=prefix: keys.count() == {"()": 2, "": 5}.get(prefix, 1), f"{prefix} is listed")

    button(page, "New key").click()
    page.get_by_label(VALUE).fill("'new'")
    page.get_by_label("Name", exact=True).fill("event")
    check_refusal(page, "Create", "exists")
    page.get_by_label("Name", exact=True).fill("[other] event")
    check_refusal(page, "Create", "namespace")
    page.get_by_label("Name", exact=True).fill("('events', 2)")
    confirm(page, "Create")
    assert (shop.get(("events", 2)), kv._count_all()) == ("new", 11)

    page.get_by_label("Namespace", exact=True).fill("empty")
    page.keyboard.press("Enter")
    wait_for_texts(page.get_by_text("in total"), ["0 in total"])


def test_total_and_rows_follow_the_cluster(page, kv):
    page.get_by_text(re.compile("^0 in total")).wait_for()
    kv.mput({f"key:{number}": number for number in range(10_000)})
    page.get_by_text("10,000 in total").wait_for()
    kv.mput({f"user:{number:02}": number for number in range(12)}, ttl_s=600)
    list_keys(page, "user:")
    ttl = page.locator(".keys tr", has_text="user:03").locator("td").last
    first = ttl.inner_text()
    eventually(lambda: ttl.inner_text() != first, "the TTL of a row that is not selected runs")
    button(page, "Next keys").click()
    wait_for_texts(page.locator(".keys button"), ["user:10", "user:11"])
    kv.delete("user:10")
    wait_for_texts(page.locator(".keys td:nth-child(2)"), ["gone", "int"])


def test_every_kind_of_collection_is_paged_to_its_end(page, kv):
    names = [f"{number:02}{MARKUP}" for number in range(40)]
    kv.hash("a hash").update(dict.fromkeys(names, 1))
    kv.set("a set").update(names)
    kv.sorted_set("a sorted set").update({name: number for number, name in enumerate(names)})
    kv.deque("a deque").extend(names)
    ids = kv.stream("a stream").add_many(names)
    expected = {
        "a hash": [f"{name!r}: 1" for name in names],
        "a set": list(map(repr, names)),
        "a sorted set": [f"{name!r}: {number}" for number, name in enumerate(names)],
        "a deque": list(map(repr, names)),
        "a stream": [f"{entry_id}: {name!r}" for entry_id, name in zip(ids, names, strict=True)],
    }

    def check_pages(lines):
        wait_for_texts(shown_value(page), ["\n".join(lines[:20])])
        button(page, "Next items").click()
        wait_for_texts(shown_value(page), ["\n".join(lines[20:])])
        assert button(page, "Next items").is_disabled()

    for key, lines in expected.items():
        open_key(page, key)
        assert button(page, "Edit").count() == 0
        check_pages(lines)
        if key not in ("a hash", "a set"):
            page.get_by_text("From the end").click()
            check_pages(lines[::-1])
            page.get_by_text("From the end").click()


def test_cut_value_has_no_false_ending_and_only_an_exact_literal_can_be_edited(page, kv):
    kv.mput({"text": "a" * 20_000 + "end", "list": list(range(5000)), "decimal": Decimal(1), "int": 10**1_000_000})
    for key in ("text", "list", "decimal", "int"):
        open_key(page, key)
        assert (button(page, "Edit").count(), button(page, "Delete").count()) == (0, 1)
        if key in ("text", "list"):
            assert shown_value(page).text_content().splitlines()[0] == repr(kv.get(key))[:10_000] + "…"
    kv.deque("items").append("a" * 1000)
    open_key(page, "items")
    assert shown_value(page).text_content() == "'" + "a" * 198 + "…"


def test_long_name_stays_text_on_one_line_of_a_small_screen(page, kv):
    name = "long:" + 'a" title="b ' * 300 + "end"
    kv.put(name, 1)
    list_keys(page, "long:")
    link = page.locator(".keys button")
    assert link.get_attribute("title") == link.text_content() == name
    link.click()
    page.locator(".details", has_text=name).wait_for()
    page.set_viewport_size({"width": 360, "height": 740})
    page.wait_for_function("document.documentElement.scrollWidth <= 360")
    assert link.evaluate("link => link.offsetHeight < 2 * parseFloat(getComputedStyle(link).fontSize)")
    page.set_viewport_size({"width": 1280, "height": 800})


def test_events_and_chart_have_the_labelled_zone_of_the_server(page, cluster):
    def clock(unix_s):
        return f"{datetime.fromtimestamp(unix_s, SERVER_ZONE):%H:%M:%S}"

    page.locator(".about", has_text="UTC+05:30").wait_for()
    (formed_s,) = (event["time_ms"] // 1000 for event in cluster.events() if event["kind"] == "formed")
    assert page.locator(".timeline time").last.inner_text().endswith(clock(formed_s))
    label = page.locator(".chart text", has_text=re.compile(r"^\d\d:\d\d:\d\d$")).first.text_content()
    assert label in map(clock, range(formed_s - 3600, formed_s + 3600))
