"""The default log never passes a publisher's text on to a terminal."""

import subprocess
import sys

PROGRAM = r"""
from tidings.instance import _default_logging, log

with _default_logging():
    log.error("Zoë %s", "a\x1b[2J\r\u202e", exc_info=ValueError("b\x9b"))
"""


def test_control_characters_are_escaped_in_messages_and_traces():
    ended = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=True)
    assert ended.stderr.decode().endswith("Zoë a\\x1b[2J\\r\\u202e\nValueError: b\\x9b\n")
