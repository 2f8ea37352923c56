"""From installed to running, as docs/guide/install.md says: ``mtaq init``, its unit, its first configuration."""

from __future__ import annotations

import configparser
import os
import re
import shutil
import smtplib
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from mtaq.runtime import exits
from tests.support.cli import run_cli
from tests.support.instance import wait_until
from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs" / "guide" / "install.md"
UNITS = ("mtaq.service", "mtaq-script.service")


def mtaq(*arguments: str, **more: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "mtaq", *arguments], capture_output=True, text=True, check=False, env=os.environ | more
    )


@pytest.fixture
def system(tmp_path: Path) -> Path:
    """A folder with what ``mtaq init --script`` writes for a system."""
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "passwd").write_text(f"root:x:0:0::/:/bin/sh\nmtaq:x:{os.getuid()}:{os.getgid()}::/:/bin/sh\n")
    done = mtaq("init", "--script", "--root", str(tmp_path))
    assert done.returncode == exits.OK, done.stderr
    return tmp_path


def test_units(system: Path) -> None:
    """systemd understands both units; they give what an instance needs and end it with patience."""
    directory = system / "etc" / "systemd" / "system"
    for name in UNITS:
        unit = configparser_of(directory / name)
        assert unit["Service"]["User"] == "mtaq"
        assert Path(unit["Service"]["ExecStart"].split()[0]).parent == Path(sysconfig.get_path("scripts"))
    service = dict(configparser_of(directory / "mtaq.service")["Service"])
    assert service["AmbientCapabilities"] == "CAP_NET_BIND_SERVICE"
    assert int(service["TimeoutStopSec"]) > 35
    assert {str(exits.USAGE), str(exits.CONFIG)} <= set(service["RestartPreventExitStatus"].split())
    if program := shutil.which("systemd-analyze"):
        command = [program, "verify", *(str(directory / name) for name in UNITS)]
        done = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | {"MANPATH": "/"})
        about_ours = [line for line in done.stderr.splitlines() if "mtaq" in line and "man " not in line]
        assert about_ours == []


def configparser_of(path: Path) -> configparser.ConfigParser:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read(path)
    return unit


def test_nothing_is_overwritten(system: Path) -> None:
    """A second run leaves every file as its owner has changed it, and adds what is missing."""
    files = [  # not the links to the program itself: writing to them would break the installation that runs this
        path for path in system.rglob("*") if path.is_file() and not path.is_symlink() and path.name != "passwd"
    ]
    assert {"mtaq.conf", "inbox_to_outbox.py", *UNITS} <= {path.name for path in files}
    for path in files:
        path.write_text("mine")
    (system / "etc" / "systemd" / "system" / "mtaq.service").unlink()
    assert mtaq("init", "--script", "--root", str(system)).returncode == exits.OK
    assert {path.name for path in files if path.read_text() != "mine"} == {"mtaq.service"}


def test_without_the_user_nothing_is_written(tmp_path: Path) -> None:
    """Without a user mtaq the program says how to make one."""
    done = mtaq("init", "--root", str(tmp_path))
    assert done.returncode == exits.CONFIG
    assert "useradd" in done.stderr
    assert list(tmp_path.iterdir()) == []


def test_a_relay_of_ones_own(tmp_path: Path) -> None:
    """``mtaq init FOLDER``, and mail goes through, is found by ``mtaq trace``, and all files are in that folder."""
    directory = tmp_path / "relay"
    assert mtaq("init", str(directory)).returncode == exits.OK
    configuration, port = str(directory / "mtaq.conf"), free_port()
    settings = ("--config", configuration, f"--smtp-port={port}")
    checked = mtaq(*settings, "config", "check")
    assert checked.returncode == exits.OK, checked.stderr
    assert mtaq(*settings, "status").returncode == exits.UNAVAILABLE
    process = subprocess.Popen([sys.executable, "-m", "mtaq", *settings, "--smtp-sink-address=127.0.0.1",
                                f"--smtp-sink-port={free_port()}", "run"])  # fmt: skip
    try:
        found = wait_until(lambda: submitted(port), "the relay to take a message")
        assert mtaq(*settings, "status").returncode == exits.OK
        wait_until(lambda: mtaq(*settings, "trace", found).returncode == exits.OK, "the message to be in the log")
    finally:
        process.terminate()
        assert process.wait(60) == exits.OK
    assert {path.name for path in directory.iterdir()} == {"mtaq.conf", "mtaq.log", "queue", "data", "run"}


def submitted(port: int) -> str:
    """Hand a message over and return its id, or nothing while the port is closed."""
    try:
        with smtplib.SMTP("127.0.0.1", port, timeout=30) as client:
            client.ehlo("client.test")
            client.mail("a@example.org")
            client.rcpt("b@example.com")
            code, text = client.data(b"Subject: hello\r\n\r\nhello\r\n")
    except OSError:
        return ""
    assert code == 250, text
    return text.decode().splitlines()[-1].split()[1]  # "2.6.0 ID for b@example.com"


def test_folders_that_cannot_be_used_are_found_before_the_start() -> None:
    """``config check`` names the keys of folders that belong to somebody else; ``run`` does as well."""
    program = """if True:
        import contextlib, io, os, sys
        from mtaq.cli.main import main
        if os.geteuid() == 0:
            with contextlib.redirect_stderr(io.StringIO()):
                main(sys.argv[1:])  # import everything now: other users may be unable to read this Python
            os.setgroups([])
            os.setresgid(65534, 65534, 65534)
            os.setresuid(65534, 65534, 65534)
        sys.exit(main(sys.argv[1:]))
    """
    directories = ("--run-directory=/usr/run", "--data-directory=/usr/data/mtaq")
    command = [sys.executable, "-c", program, "config", "check", "--config", os.devnull, *directories]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == exits.CONFIG
    assert [line.partition(":")[0] for line in done.stderr.splitlines()] == ["run-directory", "data-directory"]


#: What systemd does with the unit, on a network of its own: the service runs as its user and takes mail on port 25.
SERVICE = """
systemd-analyze verify /etc/systemd/system/mtaq.service 2>&1 | grep mtaq.service && exit 1
ip link set lo up
printf 'smtp-sink-address: 127.0.0.1\nsmtp-sink-port: 2600\n' >> /etc/mtaq/mtaq.conf
mtaq sink --listen 127.0.0.1:2600 & sink=$!
install -d -o mtaq -g mtaq -m 0750 /run/mtaq
setpriv --reuid mtaq --regid mtaq --init-groups --inh-caps +net_bind_service --ambient-caps +net_bind_service \
  $(sed -n 's/^ExecStart=//p' /etc/systemd/system/mtaq.service) & service=$!
trap 'kill $sink $service; wait' EXIT
patiently() { for try in $(seq 300); do if "$@"; then return; fi; kill -0 $service; sleep 1; done; false; }
patiently mtaq status
patiently python3 -c "import socket; assert socket.create_connection(('127.0.0.1', 25)).recv(9)"
"""


@pytest.mark.peers("unshare", "man")
@pytest.mark.slow
def test_page_from_the_first_command_to_the_last(tmp_path: Path) -> None:
    """The commands of the page do what it says, as root, on a copy of this system and a network that nobody else sees.

    In the end a message is taken on port 25, relayed, and found.
    """
    if os.geteuid() != 0 or subprocess.run(["unshare", "-mn", "true"], check=False, capture_output=True).returncode:
        pytest.skip("needs root and namespaces")
    wheel = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation", "--wheel-dir"]
    subprocess.run([*wheel, str(tmp_path), str(ROOT)], check=True, capture_output=True)
    blocks = re.findall(r"^```sh\n(.*?)^```$", PAGE.read_text(), flags=re.MULTILINE | re.DOTALL)
    install, start, first_message = blocks[0], blocks[1].replace("mtaq status", ""), blocks[2]
    packages = sysconfig.get_path("purelib")
    script = tmp_path / "script"
    script.write_text(f"""set -eu
        mount -t tmpfs tmpfs /mnt
        for folder in etc opt usr/local var run; do
            mkdir -p /mnt/$folder/upper /mnt/$folder/work
            mount -t overlay overlay -o lowerdir=/$folder,upperdir=/mnt/$folder/upper,workdir=/mnt/$folder/work /$folder
        done
        rm -rf /opt/mtaq* /etc/mtaq /var/lib/mtaq /usr/local/bin/mtaq
        systemctl() {{ echo "systemctl $*"; }}
        export PIP_NO_DEPS=1 PIP_NO_INDEX=1 PIP_DISABLE_PIP_VERSION_CHECK=1
        export MAN_DISABLE_SECCOMP=1  # else man does not run under faketime
        PATH=/usr/bin:$PATH  # a Python that other users may run as well
        cd {tmp_path}
        {install}
        mkdir /mnt/packages
        mount --bind {packages} /mnt/packages
        echo /mnt/packages > "$(echo /opt/mtaq/lib/python3*/site-packages)/test.pth"
        {start}
        mtaq config show | grep '^user: mtaq'
        man -w mtaq
        {SERVICE}
        {first_message}
        found() {{ mtaq trace you@example.com | grep delivered; }}
        patiently found
    """)
    done = subprocess.run(["unshare", "-mn", "bash", str(script)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    for said in ("the configuration is valid", "systemctl enable --now mtaq", "user: mtaq", "man1/mtaq.1", "delivered"):
        assert said in done.stdout


def test_units_name_the_environment_behind_a_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After the first ``init``, mtaq is started through /usr/local/bin, which has no python."""
    program = tmp_path / "venv" / "bin" / "mtaq"
    program.parent.mkdir(parents=True)
    program.touch(0o755)
    (tmp_path / "mtaq").symlink_to("venv/bin/mtaq")
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "mtaq")])
    assert f"{program.with_name('python')} " in run_cli("init", "--script", str(tmp_path / "relay")).stdout
