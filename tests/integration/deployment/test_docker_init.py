"""``docker compose run --rm init``, run as a plain process in a copy of the checkout."""

import os
import re
import shutil
import stat
import subprocess
import sys

import pytest

from mtaq.admin.diagnostics.trial import PUBLISHED_PASSWORD
from tests.support import compose
from tests.support.instance import ROOT
from tests.support.waiting import MAX_WAIT_S


class Checkout:
    def __init__(self, directory):
        self.root, self.volumes = directory / "checkout", directory / "volumes"
        shutil.copytree(ROOT / "docker", self.root / "docker")
        shutil.copy(ROOT / "docker-compose.yml", self.root)

    def read(self, name):
        return (self.root / name).read_text()

    def append(self, name, text, mode=0o644):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write(text)
        path.chmod(mode)

    def start_rabbitmq(self):
        (self.volumes / "rabbitmq/mnesia").mkdir(parents=True)

    def variables(self):
        return dict(re.findall(r"(?m)^(\w+)=(.*)", self.read(".env") if (self.root / ".env").exists() else ""))

    def init(self, *options, status=0):
        service = compose.load(ROOT / "docker-compose.yml", **self.variables())["services"]["init"]
        result = subprocess.run(
            [sys.executable, "-I", "-S", *service["entrypoint"][1:], *options, f"--volumes={self.volumes}"],
            cwd=self.root, env=service["environment"], capture_output=True, text=True, timeout=MAX_WAIT_S, umask=0o077,
        )  # fmt: skip
        assert (result.returncode, "Traceback" in result.stderr) == (status, False), result.stderr
        return result.stdout + result.stderr

    def project(self):
        variables = self.variables()
        names = variables["COMPOSE_FILE"].split(variables["COMPOSE_PATH_SEPARATOR"])
        return compose.load(*(self.root / name for name in names), **variables)

    def snapshot(self):
        return {path: (path.read_bytes(), path.stat().st_mode) for path in self.root.rglob("*") if path.is_file()}


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def test_new_setup_has_random_passwords_that_agree(checkout, tmp_path):
    output = checkout.init("--cluster", "--trial")
    secrets = {name: checkout.read(row["file"]) for name, row in checkout.project()["secrets"].items()}
    [rabbitmq] = re.findall(r"default_pass = ([0-9a-f]{48})\n", secrets["rabbitmq-user.conf"])
    [postgresql] = re.findall(r"PASSWORD '([0-9a-f]{48})'", secrets["postgresql-user.sql"])
    assert secrets["rabbitmq-address"].count(f":{rabbitmq}@") == 3
    assert f":{rabbitmq}@" in checkout.read("local/secrets/rabbitmq-address")
    assert f":{postgresql}@" in secrets["database-address"]
    other = Checkout(tmp_path / "other")
    other.init()
    assert rabbitmq not in output + secrets["database-address"] + other.read("local/secrets/rabbitmq-address")


@pytest.mark.parametrize("options", [[], ["--trial"]])
def test_new_setup_uses_only_the_operators_files(checkout, options):
    checkout.init(*options)
    services = checkout.project()["services"]
    assert ("sink" in services) == bool(options)
    for name in ("setup", "receive", "consumer", "deliver", "console"):
        assert [row for row in services[name]["volumes"] if "/etc" in row] == ["./local/config:/etc/mtaq:ro,z"]
        assert (
            "./local/config:/etc/mtaq:ro,z"
            in compose.load(checkout.root / "local/compose.yml", **checkout.variables())["services"][name]["volumes"]
        )
    assert sorted(os.listdir(checkout.root / "local/config")) == ["consumer.py", "mtaq.conf"]
    assert services["consumer"]["entrypoint"] == ["mtaq", "script", "/etc/mtaq/consumer.py", "--timeout", "120"]
    assert "def handle(" in checkout.read("local/config/consumer.py")


def test_files_belong_to_the_operator_and_only_containers_can_read_them_too(checkout):
    if os.geteuid() == 0:
        os.chown(checkout.root, 4321, 4321)
    checkout.append("docker/key.pem", "key", 0o400)
    checkout.append("docker/hooks/check", "#!/bin/sh", 0o700)
    checkout.init()
    local = checkout.root / "local"
    assert {path.stat().st_uid for path in (checkout.root / ".env", local, *local.rglob("*"))} == {
        checkout.root.stat().st_uid
    }
    modes = {str(path.relative_to(local)): stat.S_IMODE(path.stat().st_mode) for path in (local, *local.rglob("*"))}
    assert {name: mode for name, mode in modes.items() if mode != 0o644} == {".": 0o700} | dict.fromkeys(
        ("config", "config/hooks", "config/hooks/check", "secrets"), 0o755
    )


def test_second_run_changes_nothing(checkout):
    checkout.init("--trial")
    for name in ("local/config/mtaq.conf", "local/config/consumer.py", "local/compose.yml", "docker/mtaq.conf", ".env"):
        checkout.append(name, "# edited\n")
    before = checkout.snapshot()
    checkout.init("--trial")
    checkout.init()
    assert checkout.snapshot() == before


@pytest.mark.parametrize("is_absolute", [False, True])
def test_upgrade_from_0_4_adds_the_guard_and_no_timeout(checkout, is_absolute):
    checkout.init("--trial")
    guard = checkout.root / "compose.yaml"
    guard.unlink()
    (checkout.root / "local/compose.yml").write_text(
        checkout.read("local/compose.yml").replace(', --timeout, "120"', "")
    )
    if is_absolute:
        (checkout.root / ".env").write_text(checkout.read(".env").replace(":local/", f":{checkout.root}/local/"))
    before = checkout.snapshot()
    checkout.init()
    guard.unlink()
    assert checkout.snapshot() == before
    assert checkout.project()["services"]["consumer"]["entrypoint"] == ["mtaq", "script", "/etc/mtaq/consumer.py"]


@pytest.mark.long
def test_compose_never_runs_without_trial_mode_and_the_operators_additions(checkout):
    if not (program := shutil.which("docker-compose")):
        pytest.skip("needs docker-compose, which conda-forge has")
    checkout.append("docker-compose.override.yml", "services: {mine: {image: mine}}")
    checkout.init("--trial")
    for name in (".", "docker", "docker/init", "local", "local/config"):
        result = subprocess.run(
            [program, "config", "--services"],
            cwd=checkout.root / name,
            capture_output=True,
            text=True,
            timeout=MAX_WAIT_S,
        )
        if name == "." or result.returncode == 0:
            assert {"sink", "mine"} <= set(result.stdout.split()), result.stderr
        else:
            assert "the directory of docker-compose.yml" in result.stderr


@pytest.mark.parametrize("prepare", [Checkout.init, Checkout.start_rabbitmq])
@pytest.mark.parametrize("option", ["--trial", "--cluster"])
def test_existing_relay_is_not_switched_to_another_mode(checkout, prepare, option):
    prepare(checkout)
    before = checkout.snapshot()
    checkout.init(option, status=1)
    assert checkout.snapshot() == before


def test_started_rabbitmq_keeps_its_public_password_and_the_released_script(checkout):
    checkout.start_rabbitmq()
    assert "public example password" in checkout.init()
    assert checkout.read("local/secrets/rabbitmq-address") == checkout.read("docker/secrets/rabbitmq-address")
    assert PUBLISHED_PASSWORD not in checkout.read("local/secrets/database-address")
    assert checkout.read("local/config/consumer.py") == checkout.read("docker/consumer.py")
    assert checkout.project()["services"]["consumer"]["entrypoint"] == ["python", "/etc/mtaq/consumer.py"]


def test_lost_passwords_of_started_servers_are_not_replaced(checkout):
    checkout.init()
    checkout.start_rabbitmq()
    shutil.rmtree(checkout.root / "local/secrets")
    checkout.init(status=1)
    assert not (checkout.root / "local/secrets").exists()


def test_edited_setup_moves_over(checkout):
    edits = {
        "mtaq.conf": "smtp-connections: 7\n", "consumer.py": "# edited\n", "users": "ada:x\n", "lib/a.py": "A = 1\n",
        "secrets/smarthost": "secret\n",
    }  # fmt: skip
    for name, text in edits.items():
        checkout.append(f"docker/{name}", text)
    checkout.append("docker/requirements.txt", "pyjwt >= 2\r\ntomli; python_version < '3.11'")
    checkout.append("docker/private/rabbitmq-address", "amqp://mtaq:private@rabbitmq/")
    checkout.append(".env", "# mine\nSMTP_PUBLISH=25\nSECRETS_DIRECTORY=./docker/private")
    checkout.append("docker-compose.override.yml", "services: {mine: {volumes: ['./docker:/etc/mtaq:ro,z']}}")

    assert "docker-compose.override.yml still mounts" in checkout.init()

    assert all(checkout.read(f"local/config/{name}").endswith(text) for name, text in edits.items())
    assert not (checkout.root / "local/config/private").exists()
    assert checkout.read(".env").startswith("# mine\n")
    project = checkout.project()
    services = project["services"]
    assert (services["receive"]["ports"], "mine" in services) == (["25:2525"], True)
    assert project["secrets"]["rabbitmq-address"]["file"] == "./docker/private/rabbitmq-address"
    assert services["consumer"]["entrypoint"] == ["python", "/etc/mtaq/consumer.py"]
    assert services["setup"]["build"]["args"]["REQUIREMENTS"].endswith("\npyjwt >= 2\ntomli; python_version < '3.11'\n")


@pytest.mark.parametrize("separator", [":", ";"])
def test_existing_compose_files_stay_in_use_and_overrides_stay_last(checkout, separator):
    names = ["docker-compose.yml", "docker/compose.trial.yml", "mine.yml"]
    checkout.append(".env", f"COMPOSE_FILE=docker-compose.yml\nCOMPOSE_FILE={separator.join(names)}\n")
    checkout.init()
    variables = checkout.variables()
    assert variables["COMPOSE_FILE"].split(variables["COMPOSE_PATH_SEPARATOR"]) == [
        *names[:2],
        "local/compose.yml",
        names[2],
    ]
    assert checkout.read(".env").count("COMPOSE_FILE") == 1


@pytest.mark.parametrize(
    ("has_started", "edit", "values"),
    [(False, "", ["xxh3"]), (True, "", []), (False, "storage-checksum: sha256\n", ["sha256"])],
)
def test_only_a_new_relay_gets_the_checksum_that_older_releases_cannot_read(checkout, has_started, edit, values):
    if has_started:
        checkout.start_rabbitmq()
    checkout.append("docker/mtaq.conf", edit)
    checkout.init()
    assert re.findall(r"(?m)^storage-checksum: (.*)", checkout.read("local/config/mtaq.conf")) == values


def test_merge_conflict_stops_the_move_until_it_is_resolved(checkout):
    checkout.start_rabbitmq()
    checkout.append("docker/mtaq.conf", "<<<<<<< Updated upstream\n=======\n>>>>>>> Stashed changes\n")
    assert "docker/mtaq.conf" in checkout.init(status=1)
    assert checkout.variables() == {}
    shutil.copy(ROOT / "docker/mtaq.conf", checkout.root / "docker")
    checkout.init()
    assert checkout.read("local/config/mtaq.conf") == checkout.read("docker/mtaq.conf")


@pytest.mark.peers("git")
def test_git_ignores_the_directory_even_without_the_projects_rules(checkout):
    checkout.init()
    subprocess.run(["git", "init", "--quiet"], cwd=checkout.root, check=True)
    assert subprocess.check_output(["git", "status", "--porcelain", "local"], cwd=checkout.root) == b""
