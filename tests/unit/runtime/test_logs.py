"""The formats and levels of logs, and what a client logs."""

import json
import logging
import subprocess
import sys

import pytest

from tests.unit.core.client.harness import A, B, C, ClientHarness, S, map_of
from zkv.core.manager.effects import OperatorEvent
from zkv.core.protocol import wire
from zkv.core.text import CONTROLS
from zkv.launcher.files.logfile import last_line, logger, logging_to, message_of
from zkv.runtime.client.debug_log import log_failovers, log_setbacks
from zkv.runtime.logs.lines import json_line
from zkv.runtime.logs.options import FORMATS, LogOptions
from zkv.runtime.manager.event_levels import level_of

SERVER = r"""
import atexit, click, logging, threading, warnings
from zkv.cli.common.server_command import ServerCommand

TEXT = "text\nFORGED\r\x1b[2J\x9b\u2028\ud800"
def fail(*_):
    raise RuntimeError(TEXT)

@click.command(cls=ServerCommand)
def main():
    logging.getLogger("zkv.node").debug("%s", TEXT)
    logging.getLogger("library").info("a token")
    logging.getLogger("library").warning("%d", TEXT)
    warnings.warn(TEXT)
    atexit.register(warnings.warn, TEXT)
    thread = threading.Thread(target=fail)
    thread.start()
    thread.join()
    type("Doomed", (), {"__del__": fail})()
    fail()
main()
"""


def serve(*flags, **environment):
    done = subprocess.run([sys.executable, "-c", SERVER, *flags], env=environment, capture_output=True, check=False)
    assert not CONTROLS.search(done.stderr.decode())
    return done.returncode, done.stderr.decode().splitlines()


@pytest.mark.extended
@pytest.mark.parametrize(("debug", "status"), [("", 70), ("1", 1)])
def test_everything_that_a_server_reports_is_json(debug, status):
    code, lines = serve("--log-level=DEBUG", ZKV_LOG_FORMAT="json", ZKV_DEBUG=debug)
    records = [json.loads(line) for line in lines]
    assert code == status
    assert [record["level"] for record in records] == ["DEBUG", *["WARNING"] * 2, *["ERROR"] * 3, "WARNING"]
    assert all("RuntimeError" in record["exception"] for record in records[3:6])


def test_level_error_omits_warnings():
    assert [json.loads(line)["level"] for line in serve("--log-level=error", "--log-format=json")[1]] == ["ERROR"] * 3


def test_quoted_text_cannot_begin_a_line_of_a_text_log():
    _, lines = serve("--log-level=debug", ZKV_DEBUG="1")
    assert [line.startswith("FORGED") for line in lines if "FORGED" in line] == [False] * 6


@pytest.mark.parametrize("form", FORMATS)
def test_launcher_reads_the_message_of_either_format(form, tmp_path):
    with logging_to(tmp_path / "log", LogOptions("warning", form)):
        logger.warning('the "reason"')
        logger.info("routine")
    assert last_line(tmp_path / "log").endswith('the "reason"')
    assert message_of((tmp_path / "log").read_text().strip()).removeprefix("launcher: ") == 'the "reason"'


def test_last_line_finds_the_reason_in_the_longest_json_line(tmp_path):
    long = "\U0001f600" * 100_000
    (tmp_path / "log").write_text(json_line("zkv", "ERROR", long, ValueError(f"{long}\nreason")))
    assert last_line(tmp_path / "log").endswith(": reason")


@pytest.mark.parametrize("line", ["7", "[]", "{}", '{"message": 1}', '{"message": "cut', "[" * 4000])
def test_last_line_returns_other_lines_unchanged(line, tmp_path):
    (tmp_path / "log").write_text(line)
    assert last_line(tmp_path / "log") == line


def test_launcher_ignores_a_log_that_cannot_be_written(tmp_path, capsys):
    with logging_to(tmp_path, LogOptions()):
        logger.error("lost")
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("kind", "data", "level"),
    [
        ("join", {}, "INFO"),
        ("lost", {}, "ERROR"),
        ("memory", {"over": True}, "WARNING"),
        ("disk", {"trouble": ""}, "INFO"),
    ],
)
def test_level_of_an_event_depends_on_whether_it_is_a_fault(kind, data, level):
    assert logging.getLevelName(level_of(OperatorEvent(kind, "", data, 1, 0))) == level


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        (lambda harness, sent: harness.reply(sent, [7]), None),
        (lambda harness, sent: harness.reply(sent, [0], statuses=bytes([wire.BUSY])), "busy"),
        (lambda harness, sent: harness.refuse(sent, wire.WRONG_BOOT), "replaced"),
        (lambda harness, sent: harness.core.disconnected(A), "disconnected"),
        (lambda harness, sent: harness.wait(600), "not replied"),
    ],
)
def test_client_logs_each_retry_with_its_cause(fault, cause, caplog):
    caplog.set_level(logging.DEBUG, "zkv.client")
    harness = ClientHarness()
    harness.put(S)
    fault(harness, harness.request())
    log_setbacks(harness.core.state.setbacks, harness.core.map, harness.core.map)
    assert [cause in text and "put" in text for text in caplog.messages] == [True] * bool(cause)


def test_client_logs_a_new_primary_but_not_a_new_backup(caplog):
    caplog.set_level(logging.DEBUG, "zkv.client")
    log_failovers(map_of((A, B), (B, C)), map_of((B,), (B, A), 2))
    assert [(record.name, record.levelno) for record in caplog.records] == [("zkv.client", logging.DEBUG)]
