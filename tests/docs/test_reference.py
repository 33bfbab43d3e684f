"""The pages in docs/reference/ are current, short, and lack nothing that zkv exports."""

import inspect
import re
from pathlib import Path

import pytest

import zkv
from docs import gateway_table, reference, settings
from zkv.cli.commands.start import start
from zkv.cli.common import options

PAGES = Path(__file__).parents[2] / "docs/reference"


def api_page():
    """Return the page as it is stored. Generating it takes seconds, and one test checks that it is current."""
    return (PAGES / "api.md").read_text(encoding="utf-8")


def section_of(heading):
    return api_page().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


@pytest.mark.parametrize(
    ("name", "generator", "limit"), [("api.md", reference, 35_000), ("settings.md", settings, 15_000)]
)
def test_page_is_current_and_short(name, generator, limit):
    text = generator.to_markdown()
    assert (PAGES / name).read_text(encoding="utf-8") == text, "run `make reference settings`"
    assert len(text.encode()) <= limit


def test_table_of_gateway_commands_is_current():
    page = gateway_table.PAGE.read_text(encoding="utf-8")
    assert page == gateway_table.updated(page), "run `make reference`"


def test_every_exported_name_is_described():
    """A name has a heading, is in the tree of errors, or is the asyncio counterpart of a class that has a heading."""
    page = api_page()
    described = re.findall(r"(?m)^(?:#{2,3} |.*── )(\w+)", page)
    described += [f"Async{name}" for name in described if f"`Async{name}`" in page]
    assert set(zkv.__all__) - set(described) == {"__version__"}


@pytest.mark.parametrize("cls", [zkv.Client, zkv.LocalCluster, zkv.Deque, zkv.SortedSet])
def test_every_public_method_is_listed(cls):
    section = section_of(cls.__name__) + (section_of("Collections") if cls in (zkv.Deque, zkv.SortedSet) else "")
    hints = {"set", "expire"}  # Redis's names, which only point to ours
    assert {name for name in dir(cls) if not name.startswith("_")} - hints <= set(re.findall(r"(?m)^- `(\w+)", section))


def test_every_method_of_a_transaction_queue_is_named():
    methods = {name for name in dir(zkv.TransactionQueue) if not name.startswith("_")}
    assert methods <= set(re.findall(r"`(\w+)`", section_of("TransactionQueue")))


def test_every_link_within_the_page_has_a_target():
    page = api_page()
    assert set(re.findall(r"\]\(#([\w-]+)\)", page)) <= set(re.findall(r"(?m)^## (\w+)$", page.lower()))


def test_signatures_show_what_calls_return():
    page = api_page()
    assert "`locate(key, *, timeout_s=None) -> str`" in page
    assert "`exists(key) -> bool`" in page
    assert re.search(r"`put\(.*\) -> PutResult \| None`", page)
    assert not re.search(r"(One|Many|Generator|Coroutine)\[", page)


def test_settings_page_has_all_flags_of_start_and_all_exit_statuses():
    page = settings.to_markdown()
    assert [
        parameter.name
        for parameter in start.params
        if not parameter.hidden and not any(f"`{x}" in page for x in parameter.opts)
    ] == []
    statuses = {value for name, value in vars(options).items() if name.startswith("EXIT_")}
    assert statuses <= set(map(int, re.findall(r"(?m)^\|(\d+)\|", page)))


def test_methods_take_the_arguments_that_their_section_names_once():
    one_key, many_keys = (re.findall(r"(?m)^- `(\w+)", part) for part in section_of("Client").split("\n### ")[1:3])
    parameters = {name: inspect.signature(getattr(zkv.Client, name)).parameters for name in one_key + many_keys}
    assert all("timeout_s" in names for names in parameters.values())
    reads = ["get", "entry", "exists", "version", "kind", "ttl"]
    assert [name for name in one_key if "ack" not in parameters[name]] == reads
