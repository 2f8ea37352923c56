"""Installation as described in docs/guide/install.md: ``mtaq init``, the systemd units and the first start."""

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
from tests.support.instance import Program, Sink, wait_until
from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs" / "guide" / "install.md"
UNITS = ("mtaq.service", "mtaq-script.service")


def mtaq(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "mtaq", *arguments],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | environment,
    )


@pytest.fixture
def system(tmp_path: Path) -> Path:
    """A root directory with the files that ``mtaq init --script`` writes."""
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "passwd").write_text(f"root:x:0:0::/:/bin/sh\nmtaq:x:{os.getuid()}:{os.getgid()}::/:/bin/sh\n")
    result = mtaq("init", "--script", "--root", str(tmp_path))
    assert result.returncode == exits.OK, result.stderr
    return tmp_path


def test_init_writes_valid_systemd_units(system: Path) -> None:
    directory = system / "etc" / "systemd" / "system"
    for name in UNITS:
        unit = parse_unit(directory / name)
        assert unit["Service"]["User"] == "mtaq"
        assert Path(unit["Service"]["ExecStart"].split()[0]).parent == Path(sysconfig.get_path("scripts"))
    service = dict(parse_unit(directory / "mtaq.service")["Service"])
    assert service["AmbientCapabilities"] == "CAP_NET_BIND_SERVICE"
    assert int(service["TimeoutStopSec"]) > 35
    assert {str(exits.USAGE), str(exits.CONFIG)} <= set(service["RestartPreventExitStatus"].split())
    if program := shutil.which("systemd-analyze"):
        command = [program, "verify", *(str(directory / name) for name in UNITS)]
        result = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | {"MANPATH": "/"})
        complaints = [line for line in result.stderr.splitlines() if "mtaq" in line and "man " not in line]
        assert complaints == []


def parse_unit(path: Path) -> configparser.ConfigParser:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read(path)
    return unit


def test_rerunning_init_keeps_edited_files_and_restores_missing_ones(system: Path) -> None:
    files = [  # skip symlinks: writing through them would overwrite the installed program
        path for path in system.rglob("*") if path.is_file() and not path.is_symlink() and path.name != "passwd"
    ]
    assert {"mtaq.conf", "consumer.py", *UNITS} <= {path.name for path in files}
    for path in files:
        path.write_text("mine")
    (system / "etc" / "systemd" / "system" / "mtaq.service").unlink()
    assert mtaq("init", "--script", "--root", str(system)).returncode == exits.OK
    assert {path.name for path in files if path.read_text() != "mine"} == {"mtaq.service"}


def test_init_keeps_using_the_script_of_an_earlier_version(system: Path) -> None:
    (system / "etc/mtaq/consumer.py").rename(system / "etc/mtaq/inbox_to_outbox.py")
    unit = system / "etc/systemd/system/mtaq-script.service"
    assert parse_unit(unit)["Service"]["ExecStart"].endswith("/mtaq script /etc/mtaq/consumer.py --timeout 120")
    unit.unlink()
    assert mtaq("init", "--script", "--root", str(system)).returncode == exits.OK
    assert parse_unit(unit)["Service"]["ExecStart"].endswith("/python /etc/mtaq/inbox_to_outbox.py")
    assert "MTAQ_RABBITMQ_ADDRESS=embedded:///var/lib/mtaq/queue" in unit.read_text()
    assert not (system / "etc/mtaq/consumer.py").exists()


def test_init_sets_no_timeout_for_the_operators_own_script(system: Path, tmp_path: Path) -> None:
    relay = tmp_path / "relay"
    assert "--timeout 120" in mtaq("init", "--script", str(relay)).stdout
    for directory in (relay, system / "etc/mtaq"):
        (directory / "consumer.py").write_text("def handle(message): ...\n")
    unit = system / "etc/systemd/system/mtaq-script.service"
    unit.unlink()
    mtaq("init", "--script", "--root", str(system))
    assert parse_unit(unit)["Service"]["ExecStart"].endswith("/mtaq script /etc/mtaq/consumer.py")
    assert mtaq("init", "--script", str(relay)).stdout.endswith("consumer.py --reload\n")


def test_commands_that_init_prints_relay_mail_through_the_new_script(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    port, sink = free_port(), Sink(tmp_path)
    output = mtaq("init", "--script", str(tmp_path / "relay")).stdout
    run_arguments, script_arguments = (line.split()[1:] for line in output.splitlines()[-2:])
    ports = (f"--smtp-port={port}", "--smtp-sink-address=127.0.0.1", f"--smtp-sink-port={sink.port}")
    relay, script = Program(tmp_path, "run", *run_arguments, *ports), Program(tmp_path, "script", *script_arguments)
    for program in (sink, relay, script):
        request.addfinalizer(program.cleanup)
        program.start()
    message_id = wait_until(lambda: try_submit(port), "the relay to take a message")
    wait_until(sink.contents, "the delivery")
    assert message_id in script.log.read_text()


def test_init_writes_nothing_and_suggests_useradd_if_mtaq_user_is_missing(tmp_path: Path) -> None:
    result = mtaq("init", "--root", str(tmp_path))
    assert result.returncode == exits.CONFIG
    assert "useradd" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_init_with_directory_creates_self_contained_working_relay(tmp_path: Path) -> None:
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
        message_id = wait_until(lambda: try_submit(port), "the relay to take a message")
        assert mtaq(*settings, "status").returncode == exits.OK
        wait_until(lambda: mtaq(*settings, "trace", message_id).returncode == exits.OK, "the message to be in the log")
    finally:
        process.terminate()
        assert process.wait(60) == exits.OK
    assert {path.name for path in directory.iterdir()} == {"mtaq.conf", "mtaq.log", "queue", "store", "data", "run"}


def try_submit(port: int) -> str:
    """Submit a message and return its ID, or an empty string while the port is closed."""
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


def test_config_check_reports_unwritable_data_and_run_directories() -> None:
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
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == exits.CONFIG
    assert [line.partition(":")[0] for line in result.stderr.splitlines()] == ["run-directory", "data-directory"]


#: Starts the service as systemd would, in a private network namespace: as its own user, on port 25.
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
def test_install_guide_commands_produce_relay_that_delivers_mail(tmp_path: Path) -> None:
    """The commands run as root, on an overlay of this system and in a private network namespace."""
    if os.geteuid() != 0 or subprocess.run(["unshare", "-mn", "true"], check=False, capture_output=True).returncode:
        pytest.skip("needs root and namespaces")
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
        cd {ROOT}
        # Without a network, pip takes the build backend from the test environment. Its 0 turns the isolation off.
        export PYTHONPATH={packages} PIP_NO_BUILD_ISOLATION=0 PIP_IGNORE_INSTALLED=1
        {install}
        unset PYTHONPATH
        cd {tmp_path}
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
    result = subprocess.run(["unshare", "-mn", "bash", str(script)], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    for expected in (
        "the configuration is valid",
        "systemctl enable --now mtaq",
        "user: mtaq",
        "man1/mtaq.1",
        "delivered",
    ):
        assert expected in result.stdout


def test_init_prints_virtualenv_path_when_run_through_symlink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After the first ``init``, mtaq is started through /usr/local/bin, which has no python."""
    program = tmp_path / "venv" / "bin" / "mtaq"
    program.parent.mkdir(parents=True)
    program.touch(0o755)
    (tmp_path / "mtaq").symlink_to("venv/bin/mtaq")
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "mtaq")])
    assert f"{program} --config " in run_cli("init", "--script", str(tmp_path / "relay")).stdout
