"""Set up .venv and external programs for the other scripts, using only the standard library.

Every function is idempotent, and exits with an error message if it fails.
"""

from __future__ import annotations

import fcntl
import glob
import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import distributions
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
VENV = ROOT / ".venv"
PYTHON = VENV / "bin" / "python"
COMPILED = VENV / "compiled"

_LOCK_ENTRY = re.compile(r"^(?P<name>[\w.-]+)==(?P<version>\S+).*(\n .*)*", re.MULTILINE)

#: Debian packages for ``./scripts/test --all``, each with the program names or file patterns that reveal it.
TEST_PACKAGES = {
    "rabbitmq-server": ["rabbitmq-server"],
    "postfix": ["smtp-sink"],
    "swaks": ["swaks"],
    "haproxy": ["haproxy"],
    "slapd": ["slapd"],
    "freeradius": ["freeradius"],
    "jq": ["jq"],
    "sqlite3": ["sqlite3"],
    "postgresql": ["postgres", "/usr/lib/postgresql/*/bin/postgres"],
    "pgbouncer": ["pgbouncer"],
    "iproute2": ["ip"],
    "curl": ["curl"],
    "msmtp": ["msmtp"],
    "openssl": ["openssl"],
    "nodejs": ["node"],
    "npm": ["npm"],
    "php-cli": ["php"],
    "php-curl": ["/usr/lib/php/*/curl.so"],
    "php-amqplib": ["/usr/share/php/PhpAmqpLib/autoload.php"],
    "node-nodemailer": ["/usr/share/nodejs/nodemailer/package.json"],
    "libnet-ssleay-perl": ["/usr/lib/*/perl5/*/Net/SSLeay.pm", "/usr/lib64/perl5/*/Net/SSLeay.pm"],  # TLS in swaks
    "libsasl2-modules": ["/usr/lib/*/sasl2/libplain.so*", "/usr/lib*/sasl2/libplain.so*"],  # AUTH in Postfix's client
    # For Exim, which is only unpacked because it conflicts with Postfix.
    "libgnutls-dane0": ["/usr/lib/*/libgnutls-dane.so.0"],
    "libidn12": ["/usr/lib/*/libidn.so.12"],
    "libnss-wrapper": ["/usr/lib/*/libnss_wrapper.so"],
    "unbound": ["unbound"],
    "spamd": ["spamd"],
    "rspamd": ["rspamd"],
    "opendkim": ["opendkim"],
    "chromium": ["chromium"],
    "nginx-light": ["nginx"],
    "dovecot-core": ["dovecot"],
    "dovecot-lmtpd": ["/usr/lib/dovecot/lmtp"],
    "microsocks": ["microsocks"],
    "prometheus": ["promtool"],
    "man-db": ["man"],
    "zsh": ["zsh"],
    "fish": ["fish"],
    "valgrind": ["valgrind"],
    "gcc": ["gcc"],
    "python3-dev": [f"{sysconfig.get_path('include')}/Python.h"],
}


def ensure_venv(*locks: str) -> None:
    """Create .venv with the *locks* (names in requirements/) and an editable install of mtaq."""
    if sys.version_info < (3, 11):  # noqa: UP036 - this is the check that rejects older versions
        sys.exit(f"mtaq needs Python 3.11 or newer; this is {sys.version.split()[0]} ({sys.executable})")
    if not PYTHON.exists():
        print("· creating .venv", flush=True)
        result = subprocess.run([sys.executable, "-m", "venv", str(VENV)], capture_output=True, text=True)
        if result.returncode:
            sys.exit(
                f"cannot create .venv: {result.stdout or result.stderr}\n(on Debian: apt-get install python3-venv)"
            )
    files = [ROOT / "requirements" / f"{lock}.txt" for lock in locks]
    digest = _hash_files([*files, ROOT / "pyproject.toml"])
    stamp = VENV / f"installed-{'-'.join(locks)}"
    if stamp.exists() and stamp.read_text() == digest:
        return
    print(f"· installing {', '.join(file.name for file in files)} into .venv", flush=True)
    missing = _find_missing_requirements(files)
    if "pip" in missing:  # the locked version reads the index much faster than the one that comes with Python 3.11
        _install_requirements([missing.pop("pip")])
    if missing:
        _install_requirements(list(missing.values()))
    _run(_pip_command("install", "--no-build-isolation", "--editable", str(ROOT)), env=os.environ)
    stamp.write_text(digest)


def reexec(script: str) -> None:
    """Restart *script* with the same arguments in .venv's Python, unless it already runs there."""
    if Path(sys.prefix).resolve() != VENV.resolve():
        os.execv(PYTHON, [str(PYTHON), script, *sys.argv[1:]])


def missing_packages(*packages: str) -> list[str]:
    """Return the Debian *packages* whose programs or files cannot be found."""
    path = os.pathsep.join([*os.get_exec_path(), "/usr/local/sbin", "/usr/sbin"])

    def exists(name: str) -> bool:
        return bool(glob.glob(name) if name.startswith("/") else shutil.which(name, path=path))

    return [package for package in packages if not any(map(exists, TEST_PACKAGES.get(package, [package])))]


def ensure_programs(*packages: str) -> None:
    """Install any missing Debian *packages*, which requires root."""
    missing = missing_packages(*packages)
    if not missing:
        return
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        sys.exit(f"required programs are missing; on Debian, run as root: apt-get install {' '.join(missing)}")
    print(f"· installing {', '.join(missing)}", flush=True)
    quiet = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    policy = _disable_service_starts()
    try:
        for command in (["update"], ["install", "-y", "--no-install-recommends", *missing]):
            _run(["apt-get", "-qq", *command], env=quiet)
    finally:
        if policy is not None:
            policy.unlink()


def ensure_peers() -> None:
    """Install the npm packages locked in ``requirements/peers`` into .venv."""
    lock, directory = ROOT / "requirements" / "peers", VENV / "peers"
    files = [lock / "package.json", lock / "package-lock.json"]
    digest = _hash_files(files)
    stamp = directory / "installed"
    if stamp.exists() and stamp.read_text() == digest:
        return
    print("· installing requirements/peers with npm", flush=True)
    directory.mkdir(exist_ok=True)
    for file in files:
        shutil.copy(file, directory)
    # Skip install scripts, and the optional plugins that no test uses.
    quiet = ["--no-audit", "--no-fund", "--no-progress", "--loglevel=error"]
    _run(["npm", "ci", "--prefix", str(directory), "--ignore-scripts", "--omit=optional", *quiet], env=os.environ)
    stamp.write_text(digest)


def ensure_compiled() -> Path:
    """Update the compiled copy of mtaq in .venv, and return the ``PYTHONPATH`` that selects it."""
    with (VENV / "compiling").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        sync_sources(ROOT / "mtaq", COMPILED / "mtaq")
        # This runs before the working directory, which may contain the plain package, is added to sys.path.
        if not (customize := COMPILED / "sitecustomize.py").exists():
            customize.write_text("import mtaq\n")
        _run([str(PYTHON), "scripts/dev/compiling.py", str(COMPILED)], env=os.environ)
    return COMPILED


def sync_sources(source: Path, target: Path) -> None:
    """Make *target* a copy of *source*, leaving extension modules and unchanged files in place."""

    def list_files(root: Path) -> set[Path]:
        files = (file for file in root.rglob("*") if file.is_file() and "__pycache__" not in file.parts)
        return {file.relative_to(root) for file in files if file.suffix != ".so"}

    current, copied = list_files(source), list_files(target)
    for name in copied - current:
        (target / name).unlink()
    for name in current:
        if name not in copied or (source / name).read_bytes() != (target / name).read_bytes():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source / name, target / name)


def _hash_files(files: Iterable[Path]) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()


def _disable_service_starts() -> Path | None:
    """Stop Debian from starting the services it installs; return the file to delete afterwards, if any."""
    policy = Path("/usr/sbin/policy-rc.d")
    if policy.exists():
        return None
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    return policy


def _find_missing_requirements(locks: Iterable[Path]) -> dict[str, str]:
    """Return the entries of the lock files that .venv does not satisfy, with their hashes, by package name."""
    directories = [str(directory) for directory in VENV.glob("lib/python*/site-packages")]
    installed = {(re.sub(r"[-_.]+", "-", each.name).lower(), each.version) for each in distributions(path=directories)}
    entries = (entry for lock in locks for entry in _LOCK_ENTRY.finditer(lock.read_text()))
    return {entry["name"]: entry[0] for entry in entries if (entry["name"], entry["version"]) not in installed}


def _install_requirements(entries: Sequence[str]) -> None:
    """Download and verify lock file entries on several cores, which is most of pip's work, and then install them."""
    count = min(len(entries), len(os.sched_getaffinity(0)) + 1, 8)
    with tempfile.TemporaryDirectory(dir=VENV) as directory, ThreadPoolExecutor(count) as pool:

        def download(number: int) -> None:
            part = Path(directory, f"{number}.txt")
            part.write_text("\n".join(entries[number::count]))
            command = _pip_command("wheel", "--require-hashes", "--wheel-dir", directory, "--requirement", str(part))
            _run(command, env=os.environ, shows_progress=number == 0)

        list(pool.map(download, range(count)))
        # Most modules are never imported, so compiling them all would be wasted time.
        wheels = map(str, Path(directory).glob("*.whl"))
        _run(_pip_command("install", "--no-index", "--no-compile", *wheels), env=os.environ)


def _pip_command(*arguments: str) -> list[str]:
    return [str(PYTHON), "-m", "pip", *arguments, "--no-deps", "--quiet", "--disable-pip-version-check"]


def _run(command: list[str], env: Mapping[str, str], *, shows_progress: bool = True) -> None:
    process = subprocess.Popen(command, cwd=ROOT, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    dots = 0
    while True:
        try:
            output, _ = process.communicate(timeout=2 if shows_progress else None)
            break
        except subprocess.TimeoutExpired:  # show progress: some steps take a minute
            dots += 1
            print("." if dots > 1 else "  .", end="", flush=True)
    if dots:
        print(flush=True)
    if process.returncode:
        sys.exit(f"failed: {' '.join(command)}\n{output}")
