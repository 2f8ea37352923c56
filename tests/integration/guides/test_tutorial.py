"""Follows docs/tutorial.md: every command and file comes from the page, and every output that it shows must appear."""

from __future__ import annotations

import contextlib
import html
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urljoin
from urllib.request import Request, urlopen

from tests.support.instance import ROOT, wait_until
from tests.support.ports import free_port
from tests.support.quickstart import quickstart_command
from tests.support.waiting import MAX_WAIT_S

PAGE = (ROOT / "docs/tutorial.md").read_text("utf-8")
#: The ports of the stand-in provider and the webhook.
FIXED_PORTS = ("2587", "8099")
#: These change nothing, so a reader who is faster than the relay runs them again.
QUERIES = ("mtaq trace ", "tail ")
PROMPT = "<ready>\n"


class Terminal:
    """One shell session, whose output includes that of its background jobs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._screen = directory / "screen"
        self._command = ""
        self._command_offset = 0
        with self._screen.open("wb") as screen:
            self._shell = subprocess.Popen(
                ["bash"], cwd=directory, stdin=subprocess.PIPE, stdout=screen, stderr=screen, start_new_session=True
            )

    @property
    def output(self) -> str:
        """Everything printed since the last command started."""
        return self._screen.read_bytes()[self._command_offset :].decode(errors="replace")

    def run(self, command: str) -> None:
        self._command, self._command_offset = command, self._screen.stat().st_size
        assert self._shell.stdin is not None
        self._shell.stdin.write(f"trap 'echo \"<failed>\"' ERR\n{command}\nprintf '{PROMPT}'\n".encode())
        self._shell.stdin.flush()
        wait_until(lambda: PROMPT in self.output, command)
        assert command.startswith(QUERIES) or "<failed>" not in self.output, f"{command}\n{self.output}"

    def expect(self, shown: str) -> None:
        """Wait for the lines of *shown*, in order and with any lines between them. ``…`` matches any text."""
        lines = (".*".join(map(re.escape, line.strip().split("…"))) for line in shown.splitlines() if line)
        pattern = re.compile(r"(?s:.*?)".join(f"(?>^ *{line} *$)" for line in lines), re.MULTILINE)

        def has_appeared() -> bool:
            if pattern.search(self.output.replace(PROMPT, "")):
                return True
            if self._command.startswith(QUERIES):
                self.run(self._command)
            return False

        wait_until(has_appeared, shown)

    def close(self) -> None:
        os.killpg(self._shell.pid, signal.SIGKILL)
        self._shell.communicate()
        print(self._screen.read_text())  # shown if the test fails


@contextlib.contextmanager
def run_trial(directory: Path) -> Iterator[str]:
    """Run the quick start with a short wait for alerts, and yield the console's address."""
    path = directory / "first-terminal"
    environment = os.environ | {"MTAQ_ALERT_INTERVAL": "1"}
    with path.open("wb") as output:
        process = subprocess.Popen(quickstart_command(directory / "run"), cwd=ROOT, env=environment, stdout=output)
    try:
        wait_until(lambda: "The relay is running" in path.read_text(), "the trial")
        yield re.findall(r"http://127\.0\.0\.1:\d+", path.read_text())[0]
    finally:
        process.terminate()
        process.wait()


def follow(terminal: Terminal, text: str) -> None:
    """Run the shell blocks of *text*, save its Python blocks in the file named above each, and expect its output."""
    for prose, language, block in re.findall(r"(.*?)^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        if language == "sh":
            terminal.run(block)
        elif language == "text":
            terminal.expect(block)
        elif language == "python":
            (terminal.directory / re.findall(r"`(run/\w+\.py)`", prose)[-1]).write_text(block)


def wait_for_page(url: str, pattern: str) -> str:
    """Reload a console page until it matches *pattern*, and return the pattern's group as plain text."""

    def search() -> re.Match[str] | None:
        with contextlib.suppress(OSError), urlopen(url, timeout=MAX_WAIT_S) as response:
            return re.search(pattern, response.read().decode(), re.DOTALL)
        return None

    return html.unescape(wait_until(search, f"{pattern} at {url}")[1])


def read_and_release_in_console(console: str) -> None:
    """Take the tutorial's numbered steps."""
    trace = wait_for_page(f"{console}/messages?query=alan@example.com", r'href="(/messages/copy\.[^"]+)"')
    wait_for_page(urljoin(console, trace), "(It changed the content)")
    content = wait_for_page(urljoin(console, trace), r'href="([^"]+)">View content<')
    wait_for_page(urljoin(console, content), "(Sent by Example Ltd)")
    held_mail = wait_for_page(f"{console}/queues", r'Held mail.*?href="([^"]+)">Review<')
    form = r'Confidential mail needs approval.*?action="([^"]+)"><button[^>]*>Release<'
    release = wait_for_page(urljoin(console, held_mail), form)
    urlopen(Request(urljoin(console, release), b"", {"Origin": console}), timeout=MAX_WAIT_S).close()


def read_footers(maildir: Path) -> dict[str, bool]:
    """Return whether each recipient's message has the script's footer."""
    messages = [path.read_text() for path in (maildir / "new").iterdir()]
    return {re.findall(r"for <(\w+)@", message)[0]: "Sent by Example Ltd" in message for message in messages}


def test_following_the_tutorial_edits_holds_relays_and_alerts(tmp_path: Path) -> None:
    page = PAGE
    for port in FIXED_PORTS:
        page = page.replace(port, str(free_port()))
    _, after_start = page.split("```sh\n./scripts/quickstart\n```\n")
    before_console, after_console = after_start.split("## 4. Read the result in the console")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    with run_trial(tmp_path) as console, contextlib.closing(Terminal(tmp_path)) as terminal:
        follow(terminal, before_console)
        read_and_release_in_console(console)
        follow(terminal, after_console)
        terminal.run("wait")  # returns only if the page has stopped its background jobs
    assert read_footers(tmp_path / "run/sink") == {"grace": False, "alan": True, "barbara": False}
    assert read_footers(tmp_path / "run/provider") == {"donald": True, "edsger": True}
