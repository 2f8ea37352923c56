"""Create ``local/``, the operator's own configuration, script and passwords, and point ``.env`` at it.

``docker compose run --rm init`` runs this in a plain Python image, so it works before mtaq is built and can only use
the standard library. The files are copied from ``docker/``, with any edits, and existing ones are never replaced.

Only the owner can enter ``local/``. The files in it are readable by everyone, because the containers run as other
users; they mount its subdirectories, so its own mode does not stop them.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import secrets
import shutil
import sys
import textwrap
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path

DOCKER, LOCAL, ENV_FILE = Path("docker"), Path("local"), Path(".env")
TEMPLATES = DOCKER / "init"
BASE_FILE, LOCAL_FILE = "docker-compose.yml", "local/compose.yml"
#: Compose prefers this name to ``BASE_FILE`` when it searches the parent directories, where it ignores COMPOSE_FILE.
GUARD_FILE = Path("compose.yaml")
OVERRIDE_FILES = [f"{name}.override.{suffix}" for name in ("compose", "docker-compose") for suffix in ("yml", "yaml")]

PUBLIC_PASSWORD = b"only-for-trying-out"
#: The files in docker/secrets that have each server's password.
PASSWORD_FILES = {
    "RabbitMQ": ("rabbitmq-address", "rabbitmq-cluster-address", "rabbitmq-user.conf"),
    "PostgreSQL": ("database-address", "postgresql-user.sql"),
}
#: What each server creates in its volume at the first start, the only time that it reads its password.
FIRST_START_MARKERS = {"RabbitMQ": "rabbitmq/mnesia", "PostgreSQL": "postgresql/PG_VERSION"}

#: The parts of docker/ that don't belong in /etc/mtaq. Any other file may be a certificate, a hook or a module.
NOT_CONFIGURATION = (
    "cluster/*", "compose.*.yml", "healthcheck", "image.conf", "init/*", "kubernetes/*", "node/*", "private/*",
    "requirements.txt", "secrets.env", "*__pycache__/*",
    *(f"secrets/{name}" for names in PASSWORD_FILES.values() for name in names),
)  # fmt: skip
#: docker/consumer.py as released. It never changes, because setups without local/ run it.
RELEASED_SCRIPT_SHA256 = "09bc67ec1db3a50992628715fa2bf32881c1c08ab153941c42295390eadb966c"


def main() -> None:
    """Create whatever is missing, in the current directory."""
    parser = argparse.ArgumentParser(prog="docker compose run --rm init", description="Create local/ and use it.")
    parser.add_argument("--trial", action="store_true", help="send all mail to a test server")
    parser.add_argument("--cluster", action="store_true", help="run a cluster instead of a single relay")
    parser.add_argument("--volumes", type=Path, default=Path("/mnt"), help=argparse.SUPPRESS)
    args = parser.parse_args()
    overlays = [f"docker/compose.{name}.yml" for name in ("cluster", "trial") if getattr(args, name)]
    try:
        started_servers = {name for name, marker in FIRST_START_MARKERS.items() if (args.volumes / marker).exists()}
        initialise(overlays, started_servers)
    except OSError as error:
        sys.exit(f"init: {error}")


def initialise(overlays: list[str], started_servers: set[str]) -> None:
    """Create the files, and say what is left to do. A failure before ``.env`` is written changes no relay."""
    separator, compose_files = read_compose_files()
    is_first_run = not any(f"/{name}".endswith(f"/{LOCAL_FILE}") for name in compose_files)
    new_overlays = [name for name in overlays if name not in compose_files]
    if new_overlays and (started_servers or not is_first_run):
        sys.exit(f"init: this relay is already set up; to change it, add {new_overlays[0]} to COMPOSE_FILE in .env")
    own_secrets = LOCAL / "secrets"
    secrets_directory = Path(os.environ.get("SECRETS_DIRECTORY") or own_secrets)
    if secrets_directory == DOCKER / "secrets":
        secrets_directory = own_secrets

    if is_first_run or not LOCAL.exists():
        LOCAL.mkdir(exist_ok=True)
        LOCAL.chmod(0o700)
        give_to_operator(LOCAL)
    # Older releases don't list the directory in their .gitignore.
    create(LOCAL / ".gitignore", lambda path: path.write_text("*\n"))
    create(LOCAL / "config", lambda path: copy_configuration(path, is_new_relay=not started_servers))
    create(Path(LOCAL_FILE), lambda path: path.write_text(render_compose_file(), encoding="utf-8"))
    if secrets_directory == own_secrets:
        if started_servers and not is_first_run and not own_secrets.exists():
            sys.exit(f"init: the servers still use the passwords that were in {own_secrets}; restore it from a backup")
        create(own_secrets, lambda path: copy_secrets(path, started_servers))
    else:
        print(f"kept    {secrets_directory}")

    if is_first_run:
        # After the supplied files, but before the operator's other overrides, which must still have the last word.
        supplied_count = max(n for n, name in enumerate(compose_files, 1) if n == 1 or "docker/compose." in name)
        compose_files[supplied_count:supplied_count] = [*new_overlays, LOCAL_FILE]
        variables = {
            "COMPOSE_PATH_SEPARATOR": separator,
            "COMPOSE_FILE": separator.join(compose_files),
            "CONFIG_DIRECTORY": "./local/config",
        }
        if secrets_directory == own_secrets:
            variables["SECRETS_DIRECTORY"] = "./local/secrets"
        update_env_file(variables)
    create(GUARD_FILE, lambda path: shutil.copyfile(TEMPLATES / "guard.yml", path))
    print_next_steps(compose_files, secrets_directory)


def read_compose_files() -> tuple[str, list[str]]:
    """Return the separator of ``COMPOSE_FILE``, and the files that Compose reads now."""
    value = os.environ.get("COMPOSE_FILE", "").replace("\\", "/")
    separator = os.environ.get("COMPOSE_PATH_SEPARATOR") or (";" if ";" in value else ":")
    if value:
        return separator, [name.removeprefix("./") for name in value.split(separator)]
    # Compose stops looking for an override file once COMPOSE_FILE is set.
    return separator, [BASE_FILE, *[name for name in OVERRIDE_FILES if Path(name).exists()][:1]]


def is_released_script(path: Path) -> bool:
    """Return whether *path* is ``docker/consumer.py`` without edits."""
    if not path.is_file():
        return False
    return hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).hexdigest() == RELEASED_SCRIPT_SHA256


def create(path: Path, write: Callable[[Path], object]) -> None:
    """Have *write* create a file or directory, unless it exists. It gets its name only when it is complete."""
    if os.path.lexists(path):
        print(f"kept    {path}")
        return
    staging = path.with_name(".incomplete")
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir()
    try:
        write(staging / path.name)
        for item in staging.rglob("*"):
            if not item.is_symlink():
                item.chmod(0o755 if item.stat().st_mode & 0o100 else 0o644)
            give_to_operator(item)
        (staging / path.name).rename(path)
    finally:
        shutil.rmtree(staging)
    print(f"created {path}")


def give_to_operator(path: Path) -> None:
    """Give *path* to the owner of the checkout, since this program runs as root."""
    checkout, status = Path().stat(), path.lstat()
    if status.st_uid != checkout.st_uid:
        os.lchown(path, checkout.st_uid, checkout.st_gid)


def copy_configuration(target: Path, *, is_new_relay: bool) -> None:
    """Copy the files that the containers have seen in ``/etc/mtaq`` so far.

    Only a new relay gets the script and the settings that would keep an existing one from rolling back.
    """
    for source in list_files(DOCKER):
        name = source.relative_to(DOCKER).as_posix()
        if not any(fnmatchcase(name, pattern) for pattern in NOT_CONFIGURATION):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, target / name, follow_symlinks=False)
    for name in ("mtaq.conf", "consumer.py", "requirements.txt"):
        if (DOCKER / name).is_file() and re.search(rb"(?m)^<{7} ", (DOCKER / name).read_bytes()):
            sys.exit(f"init: {DOCKER / name} has a merge conflict; resolve it, and run this command again")
    if is_new_relay and (configuration := target / "mtaq.conf").is_file() and not configuration.is_symlink():
        configuration.write_bytes(enable_fast_checksum(configuration.read_bytes()))
    if is_new_relay and is_released_script(DOCKER / "consumer.py"):
        (target / "consumer.py").unlink()
        shutil.copyfile(TEMPLATES / "consumer.py", target / "consumer.py")


def enable_fast_checksum(configuration: bytes) -> bytes:
    """Uncomment the supplied ``storage-checksum``, unless the operator has set that key."""
    if re.search(rb"(?m)^[ \t]*storage-checksum", configuration):
        return configuration
    return configuration.replace(b"\n#storage-checksum: xxh3", b"\nstorage-checksum: xxh3")


def list_files(directory: Path) -> Iterator[Path]:
    """Yield the regular files and symbolic links below *directory*."""
    return (path for path in directory.rglob("*") if path.is_symlink() or path.is_file())


def render_compose_file() -> str:
    """Return ``local/compose.yml``, with the packages in ``docker/requirements.txt`` and the script's command."""
    lines = [line.strip() for line in (DOCKER / "requirements.txt").read_text(encoding="utf-8-sig").splitlines()]
    requirements = "".join(f"{line}\n" for line in lines if line and not line.startswith("#")).replace("$", "$$")
    text = (TEMPLATES / "compose.yml").read_text(encoding="utf-8")
    text = text.replace("# pyjwt==2.10.1\n", f"# pyjwt==2.10.1\n{textwrap.indent(requirements, ' ' * 10)}")
    script = LOCAL / "config/consumer.py"
    if not script.is_file() or script.read_bytes() != (TEMPLATES / "consumer.py").read_bytes():
        text = text.replace("entrypoint: [mtaq, script,", "# entrypoint: [mtaq, script,")
    return text


def copy_secrets(target: Path, started_servers: set[str]) -> None:
    """Copy the password files, with a random password for each server that has not stored the public one yet."""
    target.mkdir()
    for server, names in PASSWORD_FILES.items():
        password = PUBLIC_PASSWORD if server in started_servers else secrets.token_hex(24).encode()
        for name in names:
            (target / name).write_bytes((DOCKER / "secrets" / name).read_bytes().replace(PUBLIC_PASSWORD, password))


def update_env_file(variables: dict[str, str]) -> None:
    """Set *variables* in ``.env``, and keep its other lines."""
    is_new = not ENV_FILE.exists()
    assignment = re.compile(rf"\s*(export\s+)?({'|'.join(variables)})\s*[=:]".encode())
    old_lines = [] if is_new else ENV_FILE.read_bytes().removeprefix(b"\xef\xbb\xbf").splitlines()
    lines = [line for line in old_lines if not assignment.match(line)]
    lines += [f"{name}={value}".encode() for name, value in variables.items()]
    ENV_FILE.write_bytes(b"\n".join(lines) + b"\n")
    if is_new:
        give_to_operator(ENV_FILE)
    print(f"{'created' if is_new else 'updated'} {ENV_FILE}")


def print_next_steps(compose_files: list[str], secrets_directory: Path) -> None:
    """Say where the mail will go, and what still needs the operator's attention."""
    print()
    address_file = secrets_directory / "rabbitmq-address"
    if address_file.is_file() and PUBLIC_PASSWORD in address_file.read_bytes():
        print('RabbitMQ still has the public example password. See "Changing passwords" in docs/guide/docker.md.')
    for path in map(Path, compose_files):
        if path.is_file() and re.search(rb"\./docker/?:/etc/mtaq", path.read_bytes()):
            print(f"{path} still mounts ./docker at /etc/mtaq. Change that to ./local/config.")
    if any(name.endswith("compose.trial.yml") for name in compose_files):
        print("Trial mode is on: all mail goes to a test server.")
    else:
        print("Mail goes to its real recipients. Check smtp-hostname and smtp-range in local/config/mtaq.conf.")
    print("Start the relay with: docker compose up --build --detach")


if __name__ == "__main__":
    main()
