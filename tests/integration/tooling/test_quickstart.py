"""``./scripts/quickstart`` as a first-time user sees it."""

from __future__ import annotations

import re
import smtplib
import subprocess
import urllib.request
from pathlib import Path

from tests.support.instance import ROOT, wait_until
from tests.support.quickstart import quickstart_command


def test_quickstart_prints_working_console_url_and_reloads_the_script_that_it_names(tmp_path: Path) -> None:
    output_path = tmp_path / "said"
    with output_path.open("wb") as output:
        process = subprocess.Popen(quickstart_command(tmp_path / "run"), cwd=ROOT, stdout=output)
    try:
        url = wait_until(lambda: re.search(r"http://127\.0\.0\.1:\d+", output_path.read_text()), "the address")[0]

        def opens() -> bool:
            try:
                with urllib.request.urlopen(url, timeout=20) as response:
                    return bool(response.status == 200)
            except OSError:
                return False

        wait_until(opens, f"the console at {url}")
        output_text = output_path.read_text()
        Path(output_text.split()[-1]).write_text("def handle(message):\n    message.subject = 'edited'\n")
        wait_until(lambda: "reloaded" in (tmp_path / "run/logs/script.log").read_text(), "the reload")
        with smtplib.SMTP("127.0.0.1", int(re.findall(r"--server 127\.0\.0\.1:(\d+)", output_text)[0])) as client:
            client.sendmail("me@example.org", "you@example.com", "Subject: hello\r\n\r\nit works\r\n")
        [delivered] = wait_until(lambda: list((tmp_path / "run/sink/new").iterdir()), "the delivery")
        assert "Subject: edited" in delivered.read_text()
    finally:
        process.terminate()
        process.wait()


def run_quickstart(directory: Path, option: str) -> subprocess.CompletedProcess[str]:
    command = [*quickstart_command(directory), option]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    print(result.stdout, result.stderr)  # shown if the test fails
    return result


def test_quickstart_prints_json_on_request_and_ends_with_the_file_to_edit(tmp_path: Path) -> None:
    result = run_quickstart(tmp_path, "--json")
    assert result.returncode == 0
    assert "✓ The message was delivered" in result.stdout
    assert result.stdout.split()[-1] == str(tmp_path / "consumer.py")
    for name in ("extracted", "forward-paths", "results"):
        assert f'"{name}": ' in result.stdout


def test_quickstart_shows_what_stopped_the_message_in_an_edited_script(tmp_path: Path) -> None:
    for body, expected in [
        ("message.hold('Ask Ann')", "Ask Ann"),
        ("1 / 0", "ZeroDivisionError"),
        ("(", "SyntaxError"),
    ]:
        (tmp_path / "consumer.py").write_text(f"def handle(message):\n    {body}\n")
        result = run_quickstart(tmp_path, "--once")
        assert expected in result.stdout + result.stderr
        assert "✓ The message was delivered" not in result.stdout
        assert "{" not in result.stdout  # no JSON
