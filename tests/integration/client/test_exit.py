"""A program that exits while a synchronous connection is open."""

import subprocess
import sys

from mtaq.client.sync import connect
from tests.support.waiting import MAX_WAIT_S

PROGRAM = """
import atexit, contextlib, sys, threading

def say_goodbye():
    print([thread.name for thread in threading.enumerate()].count("mtaq.client"), "loop threads")
    queues.publish("notes", {"text": "goodbye"})
    stack.close()
    print("closed")

atexit.register(say_goodbye)  # runs after the client's own exit handler

from mtaq.client.sync import connect

stack = contextlib.ExitStack()
queues = stack.enter_context(connect(sys.argv[1]))
queues.declare("notes")
"""


def test_loop_thread_stops_before_the_interpreter_and_later_exit_handlers_can_still_publish(tmp_path):
    address = f"embedded://{tmp_path}/queue"
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, address], capture_output=True, text=True, timeout=MAX_WAIT_S, check=False
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, "0 loop threads\nclosed\n", "")
    with connect(address) as queues:
        assert next(iter(queues.consume("notes")))["text"] == "goodbye"
