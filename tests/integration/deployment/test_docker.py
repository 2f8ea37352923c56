"""The image and the compose files, as far as they can be checked without a container engine."""

from __future__ import annotations

import fnmatch
import ipaddress
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mtaq.cli.main import build_full_parser
from mtaq.cli.prepare_volume import SERVER_ID, create_console_user
from mtaq.cli.sink.certificates import SinkAuthority
from mtaq.config import Settings, changed_keys
from mtaq.config import load as load_settings
from mtaq.receive.auth.crypt import hash_password
from tests.support import compose
from tests.support.haproxy import PROGRAM as HAPROXY
from tests.support.instance import Program, free_port, wait_until
from tests.support.waiting import MAX_WAIT_S

ROOT = Path(__file__).resolve().parents[3]
IMAGE_CONFIGURATION = ROOT / "docker" / "image.conf"
COMPOSE_FILE = ROOT / "docker-compose.yml"
BASE = compose.load(COMPOSE_FILE)
TRIAL = compose.load(COMPOSE_FILE, ROOT / "docker" / "compose.trial.yml")
HOST = compose.load(COMPOSE_FILE, ROOT / "docker" / "compose.host.yml")
EXAMPLE = compose.load(COMPOSE_FILE, ROOT / "docker" / "compose.example.yml")
CLUSTER = compose.load(COMPOSE_FILE, ROOT / "docker" / "compose.cluster.yml")
RELAY_SERVICES = ("receive", "deliver", "consumer", "console")
UID = 10001

projects = pytest.mark.parametrize("project", [BASE, TRIAL, HOST, CLUSTER], ids=["base", "trial", "host", "cluster"])


def settings_of(project: dict[str, Any], name: str) -> Settings:
    """Load the configuration that a service sees."""
    secrets = {f"/run/secrets/{secret}": str(ROOT / row["file"]) for secret, row in project["secrets"].items()}
    environment = {key: secrets.get(value, value) for key, value in project["services"][name]["environment"].items()}
    return load_settings(path=str(ROOT / "docker" / "mtaq.conf"), environ=environment, overrides=())


def clean_environment(**more: str) -> dict[str, str]:
    return {key: value for key, value in os.environ.items() if not key.startswith("MTAQ_")} | more


def mtaq(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "mtaq", *arguments],
        cwd=ROOT, env=clean_environment(**environment), capture_output=True, text=True, timeout=MAX_WAIT_S,
    )  # fmt: skip


# The compose files.


@projects
def test_compose_services_share_configuration_and_volumes(project: dict[str, Any]) -> None:
    """Only the metrics port may differ."""
    expected = dict(settings_of(project, "receive").raw_values) | {"metrics-port": None}
    for name in RELAY_SERVICES:
        settings = settings_of(project, name)
        assert settings.warnings == ()
        assert dict(settings.raw_values) | {"metrics-port": None} == expected
        assert project["services"][name]["volumes"] == project["services"]["receive"]["volumes"]


def test_compose_smtp_variables_override_config_file_only_when_set() -> None:
    """SMTP_HOSTNAME, SMTP_RANGE and SMTP_PUBLISH work as they did in older releases."""
    project = compose.load(COMPOSE_FILE, SMTP_HOSTNAME="mx.example.net", SMTP_RANGE="192.0.2.0/24", SMTP_PUBLISH="25")
    options = settings_of(project, "receive").reception
    assert options.smtp_hostname == "mx.example.net"
    assert options.smtp_range.contains("192.0.2.1")
    assert not options.smtp_range.contains("172.17.0.1")
    assert project["services"]["receive"]["ports"] == ["25:2525"]
    assert "mtaq.conf" in settings_of(BASE, "receive").origins["smtp-hostname"]


def test_inbound_ip_is_reused_as_source_ip_only_with_host_networking() -> None:
    """On the host's network, the console and the metrics stay on loopback, each on its own port."""
    assert not settings_of(BASE, "receive").reception.smtp_mappable_ips.contains("172.18.0.2")
    assert settings_of(HOST, "receive").reception.smtp_mappable_ips.contains("192.0.2.10")
    assert {HOST["services"][name]["network_mode"] for name in RELAY_SERVICES} == {"host"}
    metrics = {settings_of(HOST, name).process.metrics_port for name in ("receive", "deliver")}
    assert [address.host for address in metrics] == ["127.0.0.1"] * 2
    assert settings_of(HOST, "console").console.listen_ip == "127.0.0.1"


@pytest.mark.parametrize("name", [name for name in TRIAL["services"] if name not in ("rabbitmq", "init")])
def test_compose_service_has_valid_references_no_privileges_and_stop_grace_period(name: str) -> None:
    service = TRIAL["services"][name]
    if "command" in service and "entrypoint" not in service:
        build_full_parser().parse_args(service["command"])
    for source in [volume.partition(":")[0] for volume in service.get("volumes", [])]:
        assert source in TRIAL["volumes"] or (ROOT / source).is_dir()
    for other, wait in service.get("depends_on", {}).items():
        has_health_check = TRIAL["services"][other].get("healthcheck") != {"disable": True}
        assert wait["condition"] == ("service_healthy" if has_health_check else "service_completed_successfully")
    assert (service["cap_drop"], service["read_only"]) == (["ALL"], True)
    if name != "sink":
        assert (service["stop_grace_period"], service["init"]) == ("60s", True)


def test_compose_rabbitmq_address_matches_broker_credentials() -> None:
    address = (ROOT / "docker/secrets/rabbitmq-address").read_text().strip()
    credentials = dict(
        re.findall(r"^(\w+) = (.+)$", (ROOT / "docker/secrets/rabbitmq-user.conf").read_text(), re.MULTILINE)
    )
    assert address == f"amqp://{credentials['default_user']}:{credentials['default_pass']}@rabbitmq/"
    assert BASE["services"]["rabbitmq"]["hostname"] == "rabbitmq"


def test_cluster_compose_addresses_match_its_rabbitmq_nodes_and_credentials() -> None:
    secrets = {name: (ROOT / secret["file"]).read_text() for name, secret in CLUSTER["secrets"].items()}
    nodes = [service["hostname"] for name, service in CLUSTER["services"].items() if name.startswith("rabbitmq")]
    assert re.findall(r"rabbit@(\w+)", (ROOT / "docker/cluster/rabbitmq.conf").read_text()) == nodes
    single = (ROOT / BASE["secrets"]["rabbitmq-address"]["file"]).read_text().strip()
    assert secrets["rabbitmq-address"].strip() == ",".join(single.replace("@rabbitmq", f"@{node}") for node in nodes)
    [(user, password)] = re.findall(r"CREATE USER (\w+) PASSWORD '(.+)'", secrets["postgresql-user.sql"])
    assert settings_of(CLUSTER, "deliver").database_address == f"postgresql://{user}:{password}@postgresql/mtaq"


def test_cluster_compose_accepts_proxy_protocol_only_from_haproxy() -> None:
    """No other container can get the proxy's address, and no client can bypass the proxy."""
    address = CLUSTER["services"]["haproxy"]["networks"]["default"]["ipv4_address"]
    [network] = CLUSTER["networks"]["default"]["ipam"]["config"]
    proxies = settings_of(CLUSTER, "receive").reception.smtp_proxy
    assert proxies.contains(address)
    assert not any(proxies.contains(str(other)) for other in ipaddress.ip_network(network["ip_range"]))
    assert not any("ports" in CLUSTER["services"][name] for name in (*RELAY_SERVICES, "postgresql"))


def test_cluster_containers_have_their_own_data_and_run_volumes() -> None:
    for name in RELAY_SERVICES:
        process = settings_of(CLUSTER, name).process
        for directory in (process.data_directory, process.run_directory):
            assert directory in CLUSTER["services"][name]["volumes"]
            assert directory in arguments_of("RUN").split()


@pytest.mark.peers("haproxy")
def test_haproxy_accepts_the_cluster_configuration() -> None:
    subprocess.run([str(HAPROXY), "-c", "-f", ROOT / "docker/cluster/haproxy.cfg"], check=True)


@projects
def test_compose_files_publish_ports_only_on_loopback(project: dict[str, Any]) -> None:
    for service in project["services"].values():
        for port in service.get("ports", []):
            assert port.startswith("127.0.0.1:")


@pytest.mark.parametrize("project", [BASE, TRIAL, HOST, CLUSTER, EXAMPLE])
def test_compose_builds_image_once_and_rotates_all_logs(project):
    services = project["services"]
    policies = {name: row["pull_policy"] for name, row in services.items() if row.get("image") == "mtaq"}
    assert policies == dict.fromkeys(policies, "never") | {"setup": "build"}
    assert [name for name in policies if "build" in services[name]] == ["setup"]
    assert all({"max-size", "max-file"} <= service["logging"]["options"].keys() for service in services.values())


@projects
def test_setup_container_checks_every_secret_before_servers_start(project):
    setup = project["services"]["setup"]
    assert sorted(setup["secrets"]) == sorted(project["secrets"])
    assert {f"/run/secrets/{name}" for name in project["secrets"]} <= set(setup["command"])
    for name, service in project["services"].items():
        assert name == "setup" or "secrets" not in service or "setup" in service["depends_on"] or name == "consumer"


@pytest.mark.parametrize(("mode", "is_readable"), [(0o644, True), (0o640, False), (0o600, False)])
def test_setup_container_rejects_secret_that_servers_cannot_read(tmp_path, mode, is_readable):
    secret = tmp_path / "postgresql-user.sql"
    secret.touch()
    secret.chmod(mode)
    if SERVER_ID in (secret.stat().st_uid, secret.stat().st_gid):
        pytest.skip("the tests run under the servers' ID")
    (tmp_path / "old").mkdir()
    command = [sys.executable, "-m", "mtaq.cli.prepare_volume", tmp_path, tmp_path / "old", "--server-files", secret]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=MAX_WAIT_S)
    assert (result.returncode == 0, str(secret) in result.stderr) == (is_readable, not is_readable)


def test_guides_and_examples_publish_smtp_ports_only_on_ipv4():
    paths = [ROOT / "README.md", COMPOSE_FILE, *ROOT.glob("docs/guide/*.md"), *ROOT.glob("docker/**/*.yml")]
    text = "".join(path.read_text(encoding="utf-8") for path in paths)
    addresses = re.findall(r"SMTP_PUBLISH(?:=|:-|`.*such as `)([][\d.:]+)", text)
    addresses += re.findall(r'"([][\d.:]+):2\d{3}"', "".join(re.findall("ports: .*", text)))
    assert addresses
    assert [address for address in addresses if not re.fullmatch(r"(\d+\.){3}\d+:\d+", address)] == []


@pytest.mark.peers("unshare")
@pytest.mark.parametrize(("published", "is_open"), [("25", True), ("0.0.0.0:25", False)])
@pytest.mark.parametrize("arguments", ["mtaq.cli.prepare_volume {0} {0}/old", "mtaq doctor"])
def test_setup_and_doctor_warn_about_open_relay_through_gateway(tmp_path, arguments, published, is_open):
    script = (
        "ip link set lo up; ip link add eth0 up type veth; ip address add 172.18.0.2/16 dev eth0;"
        'ip route add default via 172.18.0.1; exec "$@"'
    )
    container = ["unshare", "--map-root-user", "--net", "sh", "-ec", script, "sh"]
    if subprocess.run([*container, "true"], capture_output=True).returncode:
        pytest.skip("needs network namespaces and iproute2")
    (tmp_path / "old").mkdir()
    environment = clean_environment(
        COMPOSE_SMTP_PUBLISH=published, MTAQ_CONFIG=str(IMAGE_CONFIGURATION), MTAQ_SMTP_RANGE="172.18.0.1",
        MTAQ_RABBITMQ_ADDRESS=f"embedded://{tmp_path}/queue", MTAQ_DATA_DIRECTORY=str(tmp_path),
        MTAQ_RUN_DIRECTORY=f"{tmp_path}/run", MTAQ_DNS_NAMESERVER="127.0.0.1", MTAQ_SMTP_SINK_ADDRESS="127.0.0.1",
    )  # fmt: skip
    result = subprocess.run(
        [*container, sys.executable, "-m", *arguments.format(tmp_path).split()],
        cwd=ROOT, env=environment, capture_output=True, text=True, timeout=MAX_WAIT_S,
    )  # fmt: skip
    assert ("SMTP_PUBLISH=0.0.0.0:25" in result.stdout + result.stderr) == is_open
    assert "doctor" in arguments or result.returncode == 0


def test_new_console_password_replaces_only_that_of_admin(tmp_path):
    users, password = tmp_path / "console-users", tmp_path / "console-password"
    create_console_user(tmp_path)
    old_admin, old_password = users.read_text(), password.read_text()
    users.write_text(f"ada:unchanged\n{old_admin}")
    (tmp_path / "old").mkdir()
    command = [sys.executable, "-m", "mtaq.cli.prepare_volume", tmp_path, tmp_path / "old", "--new-console-password"]
    subprocess.run(command, cwd=ROOT, check=True, timeout=MAX_WAIT_S)
    admin, ada = users.read_text().splitlines(keepends=True)
    assert (admin.startswith("admin:"), ada) == (True, "ada:unchanged\n")
    assert admin != old_admin
    assert password.read_text() != old_password


def test_compose_postgresql_superuser_password_is_random(tmp_path):
    service = CLUSTER["services"]["postgresql"]
    (tmp_path / "docker-entrypoint.sh").write_text('#!/bin/sh\necho "$1 $POSTGRES_PASSWORD"\n')
    (tmp_path / "docker-entrypoint.sh").chmod(0o755)
    command = [argument.replace("$$", "$") for argument in service["entrypoint"] + service["command"]]
    outputs = {subprocess.check_output(command, env={"PATH": f"{tmp_path}:{os.defpath}"}, text=True) for _ in range(2)}
    assert [bool(re.fullmatch("postgres [0-9a-f]{48}\n", output)) for output in outputs] == [True, True]


def test_trial_mode_differs_from_production_only_in_sink_settings():
    trial, production = settings_of(TRIAL, "deliver"), settings_of(BASE, "deliver")
    live_keys, restart_keys = changed_keys(trial, production)
    assert {*live_keys, *restart_keys} == {"smtp-sink-address", "smtp-sink-port", "smtp-sink-directory"}
    assert (production.queues.rabbitmq_results, production.dsn_queue) == ("results", "outbox")


def test_example_compose_file_requires_auth_on_public_ports(tmp_path):
    """The ports are published by the example, and configured by the guide's settings."""
    certificate = tmp_path / "fullchain.pem"
    certificate.write_bytes(SinkAuthority().issue("good", "relay.example.org"))
    (tmp_path / "privkey.pem").symlink_to(certificate)
    (tmp_path / "users").write_text(f"ada:{hash_password('secret')}\n")
    additions = re.findall(r"(?ms)^```\n(smtp-.*?)^```", (ROOT / "docs/guide/docker.md").read_text())
    text = (ROOT / "docker/mtaq.conf").read_text().replace("smtp-port: 2525\n", "") + "".join(additions)
    (tmp_path / "mtaq.conf").write_text(text.replace("/etc/mtaq", str(tmp_path)))
    settings = load_settings(path=str(tmp_path / "mtaq.conf"), environ={}, overrides=())
    service = EXAMPLE["services"]["receive"]
    assert service["environment"] == EXAMPLE["services"]["console"]["environment"]
    public_ports = [int(port.split(":")[-1]) for port in service["ports"] if not port.startswith("127.0.0.1:")]
    assert [settings.receive(port).smtp_auth_required for port in public_ports] == [True, True]
    assert set(public_ports) < {*settings.listen.smtp_port, *settings.listen.smtp_secure_port}
    assert settings.warnings == ()


@pytest.mark.peers("git")
def test_gitignore_covers_private_docker_files_but_not_shipped_ones(tmp_path):
    private = [
        ".env", "local/compose.yml", "docker/key.pem", "docker/users", "docker/tls/relay.key",
        "docker/secrets/smarthost", "docker/private/rabbitmq-address", "docker/private/secret.yaml",
        "docker/kubernetes/secrets.env", "compose.yaml",
    ]  # fmt: skip
    supplied = [
        "docker/consumer.py", "docker/mtaq.conf", "docker/requirements.txt", "docker/node/package.json",
        "docker/init/init.py", "docker/init/compose.yml",
        "docker/kubernetes/mtaq.conf", *(secret["file"] for secret in (CLUSTER["secrets"] | BASE["secrets"]).values()),
    ]  # fmt: skip
    shutil.copy(ROOT / ".gitignore", tmp_path)
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    ignored = subprocess.check_output(["git", "check-ignore", *private, *supplied], cwd=tmp_path, text=True)
    assert ignored.split() == private


@pytest.mark.peers("git")
@pytest.mark.parametrize(
    "name", ["docker/healthcheck", "docker/secrets/rabbitmq-address", "scripts/inbox_to_outbox.py"]
)
def test_container_files_keep_their_line_endings_in_a_windows_checkout(tmp_path, name):
    (tmp_path / name).parent.mkdir(parents=True)
    for path in (name, ".gitattributes"):
        shutil.copy(ROOT / path, tmp_path / path)
    for command in ("init --quiet", "add .", "-c core.autocrlf=true checkout-index --all --prefix=windows/"):
        subprocess.run(["git", *command.split()], cwd=tmp_path, check=True)
    assert b"\r" not in (tmp_path / "windows" / name).read_bytes()


# The image.


def instructions() -> list[list[str]]:
    """Return the instructions of each stage of the Dockerfile, continuation lines joined."""
    text = re.sub(r"^#.*\n", "", (ROOT / "Dockerfile").read_text(), flags=re.MULTILINE)
    lines = [re.sub(r"\s+", " ", line) for line in text.replace("\\\n", " ").splitlines() if line.strip()]
    starts = [number for number, line in enumerate(lines) if line.startswith("FROM ")]
    return [lines[start:end] for start, end in zip(starts, [*starts[1:], len(lines)], strict=True)]


def arguments_of(keyword: str) -> str:
    """Return what follows the only *keyword* of the final stage."""
    (line,) = [line for line in instructions()[-1] if line.startswith(f"{keyword} ")]
    return line.removeprefix(f"{keyword} ")


def test_files_copied_by_dockerfile_exist_and_pass_dockerignore() -> None:
    rules = [line for line in (ROOT / ".dockerignore").read_text().splitlines() if line and not line.startswith("#")]
    kept = [rule[1:] for rule in rules if rule.startswith("!")]
    for line in (line for stage in instructions() for line in stage if line.startswith("COPY ")):
        if "--from=" in line:
            continue
        for source in line.split()[1:-1]:
            assert (ROOT / source).exists(), source
            assert any(fnmatch.fnmatch(source.rstrip("/"), rule) or source.startswith(f"{rule}/") for rule in kept)


def test_dockerfile_entrypoint_port_volume_and_user_match_image_configuration() -> None:
    assert json.loads(arguments_of("ENTRYPOINT")) == ["mtaq"]
    build_full_parser().parse_args(json.loads(arguments_of("CMD")))
    [health_check] = json.loads(arguments_of("HEALTHCHECK").partition(" CMD ")[2])
    assert f"COPY docker/healthcheck /usr/local/bin/{health_check}" in instructions()[-1]
    settings = load_settings(path=str(IMAGE_CONFIGURATION), environ={}, overrides=())
    assert settings.listen.smtp_port == (int(arguments_of("EXPOSE")),)
    assert settings.process.data_directory == arguments_of("VOLUME")
    assert settings.process.metrics_port is not None
    assert arguments_of("USER") == f"{UID}:{UID}"
    assert arguments_of("STOPSIGNAL") == "SIGTERM"


@pytest.fixture
def scratch() -> Iterator[Path]:
    """A temporary directory that other users can enter, unlike pytest's own."""
    directory = Path(tempfile.mkdtemp(prefix="mtaq-image-"))
    directory.chmod(0o755)
    yield directory
    shutil.rmtree(directory)


def run_step(command: str, scratch: Path) -> None:
    """Run a RUN instruction of the build stage with *scratch* for the root of the file system."""
    environment = clean_environment(
        PATH=f"{scratch}/bin:/usr/bin:/bin", PIP_RETRIES="1", PIP_TIMEOUT="20", PYTHONDONTWRITEBYTECODE=""
    ) | {"CFLAGS": "-O0", "PYTHONPATH": ""}  # half the time to compile
    environment |= dict(line.removeprefix("ARG ").split("=") for line in instructions()[0] if line.startswith("ARG "))
    result = subprocess.run(
        ["/bin/sh", "-euc", re.sub(r"(?<=\s)/(?=(?:build|opt)\b)", f"{scratch}/", f" {command}")],
        cwd=scratch / "src", env=environment, capture_output=True, text=True, timeout=1500,
    )  # fmt: skip
    if result.returncode and re.search("ConnectionError|NewConnectionError|Temporary failure", result.stderr):
        pytest.skip("no package index can be reached")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.long
def test_dockerfile_build_steps_produce_working_compiled_install(scratch: Path) -> None:
    build = instructions()[0]
    ignored = shutil.ignore_patterns("__pycache__")
    for source in [source for line in build if line.startswith("COPY ") for source in line.split()[1:-1]]:
        target = scratch / "src" / source
        target.parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / source).is_dir():
            shutil.copytree(ROOT / source, target, ignore=ignored)
        else:
            shutil.copy(ROOT / source, target)
    (scratch / "bin").mkdir()
    (scratch / "bin" / "python").symlink_to(os.path.realpath(sys.executable))
    for line in build:
        if line.startswith("RUN "):
            run_step(line.removeprefix("RUN "), scratch)
    installed = scratch / "opt" / "mtaq" / "bin"
    user = UID if os.geteuid() == 0 and can_access(UID, Path(sys.base_prefix)) else None
    version = subprocess.run(
        [installed / "mtaq", "version"], cwd="/", env={}, user=user, capture_output=True, text=True, timeout=MAX_WAIT_S
    )
    assert (version.returncode, version.stderr) == (0, "")
    assert version.stdout.startswith("mtaq ")
    assert "compiled" in version.stdout
    import_check = "import mtaq.deliver.main, mtaq.receive.main; assert mtaq.receive.intake.__file__.endswith('.so')"
    subprocess.run(
        [installed / "python", "-c", import_check], cwd="/", env={}, user=user, check=True, timeout=MAX_WAIT_S
    )
    assert not (installed / "pip").exists()


def can_access(uid: int, directory: Path) -> bool:
    """Return whether the user can run a Python in *directory*; one under /root is inaccessible."""
    return (
        subprocess.run(["/usr/bin/test", "-x", directory / "bin"], user=uid, group=uid, extra_groups=()).returncode == 0
    )


# The health check.


def test_health_command_fails_when_no_instance_is_running() -> None:
    result = mtaq("health", "--config", str(IMAGE_CONFIGURATION), f"--metrics-port={free_port()}")
    assert result.returncode == os.EX_UNAVAILABLE
    assert "no response from" in result.stderr


def test_health_command_reports_missing_metrics_port_setting() -> None:
    result = mtaq("health", "--metrics-port=")
    assert result.returncode == os.EX_CONFIG
    assert "metrics-port" in result.stderr


def run_health_script(settings, directory):
    """Run the image's health check, and return "ready" or the command that it falls back to."""
    (directory / "mtaq").write_text('#!/bin/sh\necho mtaq "$@"\n')
    (directory / "mtaq").chmod(0o755)
    [port] = [setting.partition("=")[2] for setting in settings if setting.startswith("--metrics-port=")]
    environment = {"PATH": str(directory), "MTAQ_METRICS_PORT": f"0.0.0.0:{port}"}
    return subprocess.check_output([ROOT / "docker/healthcheck"], env=environment, text=True).strip() or "ready"


@pytest.mark.parametrize("command", ["receive", "deliver"])
def test_container_health_check_passes_while_running_and_fails_after_stop(command: str, tmp_path: Path) -> None:
    settings = [
        "--config", str(IMAGE_CONFIGURATION), f"--metrics-port={free_port()}", f"--smtp-port={free_port()}",
        "--smtp-ip=127.0.0.1", "--smtp-threads=1", f"--rabbitmq-address=embedded://{tmp_path}/queue",
        f"--data-directory={tmp_path}/data", f"--run-directory={tmp_path}/run",
    ]  # fmt: skip
    program = Program(tmp_path, command, command, *settings)
    try:
        program.start()
        wait_until(lambda: mtaq("health", *settings).returncode == 0, "a healthy instance")
        assert run_health_script(settings, tmp_path) == "ready"
        assert program.stop() == 0
        assert run_health_script(settings, tmp_path) == "mtaq health"
        assert mtaq("health", *settings).returncode == os.EX_UNAVAILABLE
    finally:
        program.cleanup()
