"""Real spam filters, each private to a test: spamd with its local rules, and Rspamd with three test rules.

Both listen on a free loopback port, make no network queries, and keep their files in a directory that the test gives.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path

from tests.support.ports import free_port
from tests.support.processes import running, wait_for_tcp
from tests.support.programs import program_path
from tests.support.waiting import MAX_WAIT_S

SPAMD = program_path("spamd")
RSPAMD = program_path("rspamd")

#: The test string that every filter classifies as spam (https://spamassassin.apache.org/gtube/).
GTUBE = b"XJS*C4JDBQADN1.NSBN3*2IDNEN*GTUBE-STANDARD-ANTI-UBE-TEST-EMAIL*C.34X"


@contextlib.contextmanager
def running_spamd(directory: Path) -> Iterator[int]:
    """Run SpamAssassin's spamd with local rules only, and yield its port."""
    port = free_port()
    options = ["--local", "--nouser-config", "--max-children=2", f"--helper-home-dir={directory}", "--syslog=stderr"]
    if os.geteuid() == 0:
        options.append("--username=nobody")
    with _running([SPAMD, *options, "--listen=127.0.0.1", f"--port={port}"], port):
        # spamd listens before it has loaded its rules, which can take longer than mtaq waits for a verdict.
        with socket.create_connection(("127.0.0.1", port), MAX_WAIT_S) as client:
            client.sendall(b"PING SPAMC/1.5\r\n\r\n")
            assert b"PONG" in client.recv(100)
        yield port


_RSPAMD_CONF = """\
options {{
  disable_hyperscan = true;
  url_tld = "{directory}/tlds.dat";
  pidfile = "{directory}/rspamd.pid";
  filters = "";
  dns {{ nameserver = ["127.0.0.1:9"]; timeout = 0.1s; retransmits = 1; }}
}}
logging {{ type = "console"; level = "error"; }}
metric {{ name = "default"; actions {{ reject = 15; add_header = 6; greylist = 4; }} }}
worker "normal" {{ bind_socket = "127.0.0.1:{port}"; count = 1; }}
lua = "{directory}/rules.lua";
"""

#: One rule echoes the request's envelope, another matches a word, and the third defers like the ratelimit module.
_RSPAMD_RULES = """\
rspamd_config:register_symbol{
  name = 'ASKED', score = 0.5, callback = function(task)
    local recipients = {}
    for _, one in ipairs(task:get_recipients('smtp') or {}) do recipients[#recipients + 1] = one.addr end
    local from = (task:get_from('smtp') or {{}})[1]
    local asked = table.concat({
      table.concat(recipients, '+'), from.addr or '', tostring(task:get_from_ip()), task:get_helo() or '',
      task:get_user() or '', task:get_queue_id() or ''}, '|')
    task:insert_result('ASKED', 1.0)
    task:insert_result('ASKED_' .. string.gsub(asked, '[^%w.@|+-]', '?'), 1.0)
  end}
rspamd_config:register_symbol{
  name = 'WORD', score = 7.0, callback = function(task)
    return string.find(tostring(task:get_content()), 'bargain') ~= nil
  end}
rspamd_config:register_symbol{
  name = 'DEFER', type = 'prefilter', callback = function(task)
    if string.find(tostring(task:get_content()), 'ratelimited') then task:set_pre_result('soft reject', 'later') end
  end}
"""


@contextlib.contextmanager
def running_rspamd(directory: Path) -> Iterator[int]:
    """Run Rspamd and yield the port of its normal worker."""
    port = free_port()
    (directory / "rspamd.conf").write_text(_RSPAMD_CONF.format(directory=directory, port=port))
    (directory / "tlds.dat").write_text("com\nnet\norg\n")  # compiling the full list can take minutes on a busy machine
    (directory / "rules.lua").write_text(_RSPAMD_RULES)
    with _running([RSPAMD, "-f", "-i", "-c", str(directory / "rspamd.conf")], port):
        yield port


@contextlib.contextmanager
def _running(command: list[str], port: int) -> Iterator[None]:
    with running(command) as process:
        wait_for_tcp(port, process, seconds=MAX_WAIT_S)
        yield
