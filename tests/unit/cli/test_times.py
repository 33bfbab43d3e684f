"""Every option for a time accepts units, and plain numbers in its own unit."""

import math
import re

import click
import pytest
from click.testing import CliRunner

from docs.tools.commands import all_commands
from tests.support.wording import check_wording
from zkv.cli.common.times import SlurmTime, Time
from zkv.core.locations import parse_location

PARAMETERS = [(name, parameter) for name, command in all_commands() for parameter in command.params]
TIMES = [(name, parameter) for name, parameter in PARAMETERS if type(parameter.type) is Time]
TIME_NAME = r"(?<!per)_(s|ms)$|(^|_)(seconds|minutes|hours|time|timeout|ttl|interval|every|delay|wait|age|grace)$"
OTHER_FLOATS = {"drift_margin", "weight", "reads_percent", "per_s", "zipf"}


def parse(parameter, *arguments, **variables):
    command = click.Command("parse", params=[parameter])
    with CliRunner().isolation(env=variables):
        return command.make_context("parse", list(arguments)).params[parameter.name]


def test_every_parameter_for_a_time_has_the_time_type():
    for name, parameter in PARAMETERS:
        is_time = (
            re.search(TIME_NAME, parameter.name)
            or re.match(r"How long|Duration|Time |Interval", getattr(parameter, "help", None) or "")
            or parameter.metavar in ("SECONDS", "MS", "MINUTES")
            or (isinstance(parameter.type, click.types.FloatParamType) and parameter.name not in OTHER_FLOATS)
        ) and not getattr(parameter, "is_flag", False)
        assert isinstance(parameter.type, Time) == bool(is_time), (name, parameter.name)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("text", "ms"), [("1500ms", 1500), ("30s", 30e3), ("5m", 300e3), ("1h", 3600e3), ("1d", 86400e3), ("7", None)]
)
def test_every_flag_and_variable_is_converted_to_its_unit(text, ms):
    assert len(TIMES) > 100
    for name, parameter in TIMES:
        flag = parameter.opts[0]
        unit_ms = 1 if flag.endswith("-ms") else 60_000 if flag == "--minutes" else 1000
        expected = 7 if ms is None else ms / unit_ms
        found = parse(parameter, flag, text)
        assert (found, type(found)) == (expected, int if unit_ms == 1 else float), (name, flag)
        if parameter.envvar:
            assert parse(parameter, **{parameter.envvar: text}) == expected, (name, flag)


@pytest.mark.parametrize("text", ["soon", "", "5M", "5x", "s", "-5s", "1h30", "nan"])
def test_every_flag_refuses_a_malformed_time(text):
    for _, parameter in TIMES:
        with pytest.raises(click.BadParameter, match=repr(text)):
            parse(parameter, parameter.opts[0], text)


@pytest.mark.parametrize(("text", "seconds"), [(".5", 0.5), ("1e3", 1000), ("+2", 2), ("inf", math.inf)])
def test_plain_number_may_have_any_form_of_a_float(text, seconds):
    assert Time(min=0)(text) == seconds


def test_milliseconds_have_no_rounding_error():
    for ms in (*range(3000), *range(86_399_000, 86_400_000)):
        assert Time(unit="ms")(f"{ms}ms") == Time(unit="ms")(f"{ms / 1000}s") == ms


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        pytest.param(Time(), "soon", id="malformed"),
        pytest.param(Time(min=1), "999ms", id="short"),
        pytest.param(Time(min=0, min_open=True), "0s", id="zero"),
        pytest.param(Time(max=60), "2m", id="long"),
        pytest.param(Time(unit="ms"), "0.5ms", id="fraction"),
        pytest.param(Time(unit="ms"), "inf", id="infinite"),
        pytest.param(SlurmTime(), "soon", id="slurm"),
    ],
)
def test_bad_time_is_explained(kind, text):
    with pytest.raises(click.BadParameter, match=text) as raised:
        kind(text)
    check_wording(raised.value.message)


def test_slurm_time_converts_units_and_keeps_the_forms_of_sbatch():
    expected = {"1ms": "0:00:01", "40s": "0:00:40", "1h30m": "1:30:00", "2d": "48:00:00"}
    expected |= {text: text for text in ("", "90", "2:00:00", "1-12", "UNLIMITED")}
    assert {text: SlurmTime()(text) for text in expected} == expected


def test_timeout_in_a_url_may_have_a_unit():
    assert parse_location("zkv://db:1?timeout_s=5m").timeout_s == 300
