"""The library's messages go through `logging`, and reach standard error unless the script configures logging."""

import logging
import subprocess
import sys

import pytest

from hvd_gossip.utils.logs import get_logger

SCRIPT = """
import logging, logging.config, sys
{before}
from hvd_gossip.utils.logs import get_logger, with_prefix
logger = get_logger("hvd_gossip.example")
{after}
logger.debug("a detail")
logger.info("a choice, 100 %")
logger.warning("a stall", extra=with_prefix(""))
"""


def run(script: str) -> subprocess.CompletedProcess[str]:
    """Run a script in a new process, because pytest has added handlers to the root logger of this one."""
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)


def run_configured(configuration: str, when: str) -> subprocess.CompletedProcess[str]:
    """Run `SCRIPT` with a configuration "before" or "after" the import."""
    return run(SCRIPT.format_map({"before": "", "after": "", when: configuration}))


def test_without_configuration_messages_go_to_standard_error():
    result = run_configured("", "before")
    assert (result.stdout, result.stderr) == ("", "hvd_gossip: a choice, 100 %\na stall\n")


def test_each_message_is_one_flushed_write_to_the_current_standard_error():
    replace_stream = """
class Stream:
    def write(self, text): print(repr(text))
    def flush(self): print("flush")
sys.stderr = Stream()
"""
    calls = run_configured(replace_stream, "after").stdout.splitlines()
    assert calls[:4] == [r"'hvd_gossip: a choice, 100 %\n'", "flush", r"'a stall\n'", "flush"]


@pytest.mark.parametrize("stream", ["None", "open('/dev/null', 'w'); sys.stderr.close()"])
def test_a_missing_or_closed_standard_error_is_no_error(stream):
    assert run_configured(f"sys.stderr = {stream}", "after").stderr == ""


@pytest.mark.parametrize("when", ["before", "after"])
def test_the_level_warning_silences_informational_messages(when):
    assert run_configured("logging.getLogger('hvd_gossip').setLevel(logging.WARNING)", when).stderr == "a stall\n"


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(
    "configuration",
    [
        "logging.basicConfig(stream=sys.stdout, format='%(message)s')",
        "logging.getLogger('hvd_gossip').addHandler(logging.StreamHandler(sys.stdout))",
    ],
    ids=["root", "package"],
)
def test_the_handlers_of_the_script_receive_each_record_once(configuration, when):
    result = run_configured(configuration, when)
    assert (result.stdout, result.stderr) == ("a choice, 100 %\na stall\n", "")


def test_a_root_handler_does_not_count_if_records_do_not_propagate():
    configuration = "logging.basicConfig(stream=sys.stdout); logging.getLogger('hvd_gossip').propagate = False"
    result = run_configured(configuration, "after")
    assert (result.stdout, result.stderr) == ("", "hvd_gossip: a choice, 100 %\na stall\n")


def test_caplog_receives_records(caplog, capsys):
    get_logger("hvd_gossip.example").info("a choice")
    assert caplog.record_tuples == [("hvd_gossip.example", logging.INFO, "a choice")]
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("configuration", "expected"),
    [
        ("", "\na deadlock\n"),
        ("logging.basicConfig(format='%(levelname)s %(message)s')", "ERROR a deadlock\n"),
        ("logging.config.dictConfig({'version': 1})", "\na deadlock\n"),
    ],
    ids=["default", "configured", "loggers disabled"],
)
def test_the_reason_why_a_job_ends_is_never_lost(configuration, expected):
    imports = "import logging.config; from hvd_gossip.comm.runtime import shutdown"
    assert run(f"{imports}\n{configuration}\nshutdown.log_reason('a deadlock')").stderr == expected
