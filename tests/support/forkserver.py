"""Start mtaq's processes by forking a preloaded interpreter, which saves about a second of imports each.

Inside ``enabled()``, ``subprocess`` and ``asyncio`` hand every ``python -m mtaq...`` command to a fork server,
and likewise the commands of ``mtaq.launcher``.
The server forks twice while the caller is a subreaper (see prctl(2)), so the new process is an ordinary child of the
caller: signals, pipes and exit codes work as usual. A forked supervisor gets its own server for its workers.

A forked process has the server's ``/proc/PID/cmdline``, ``/proc/PID/environ``, memory footprint and imported modules.
Tests that depend on those need the ``real_startup`` marker. A command that forking cannot reproduce, such as one with
another user or ``PYTHONPATH``, is started normally.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import fcntl
import gc
import importlib
import inspect
import os
import pickle
import pkgutil
import resource
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from mtaq.launcher import build_command

ROOT = Path(__file__).resolve().parents[2]

_MODULES = ("mtaq", "tests.support.delivery_worker", "tests.support.embedded_", "tests.support.slot_worker")
_LAUNCHER = build_command("")[:-1]
_LAZY_IMPORTS = ("uvloop", "sqlalchemy.dialects.sqlite")
_STARTUP_VARIABLES = ("PYTHON", "LANG", "LC_", "TZ", "LD_", "MALLOC_", "OPENSSL_", "FAKETIME")
_UNSUPPORTED_OPTIONS = ("executable", "preexec_fn", "uid", "gid", "gids")
_SUPERVISOR_COMMANDS = {"run", "receive", "deliver"}
_PR_SET_CHILD_SUBREAPER = 36
_CLONE_NEWNET = 0x40000000
_MAX_FDS = 250

_popen: Any = subprocess.Popen
_execute_normally = _popen._execute_child
_signature = inspect.signature(_execute_normally)
_libc = ctypes.CDLL(None)


@dataclass
class Request:
    """A process to start; ``fds`` are the numbers that it gives the descriptors sent with the request."""

    argv: list[str]
    cwd: str
    imports_from_cwd: bool
    environment: dict[str, str]
    fds: list[int]
    new_session: bool
    process_group: int
    umask: int
    file_limit: tuple[int, int]
    blocked_signals: set[int]
    network_namespace: str
    settle_queues: bool


class Client:
    """A connection to a fork server. Without *connection*, a server is started on first use."""

    def __init__(self, connection: socket.socket | None = None) -> None:
        self.enabled = connection is not None
        self.settle_queues = True
        self._connection = connection
        self._environment = dict(os.environ)
        self._uid = os.geteuid()
        self._lock = threading.Lock()

    def can_fork(self, call: Mapping[str, Any]) -> bool:
        """Return whether a fork behaves like ``Popen._execute_child`` with the arguments in *call*."""
        command, environment = call["args"], os.environ if call["env"] is None else call["env"]
        return (
            self.enabled
            and self._uid == os.geteuid()
            and isinstance(command, list | tuple)
            and bool(argv := _get_module_argv(list(command)))
            and argv[0].startswith(_MODULES)
            and all(call[name] is None for name in _UNSUPPORTED_OPTIONS)
            and _startup_variables(environment) == _startup_variables(self._environment)
            and not _has_other_checkout(Path(call["cwd"] or "."))
        )

    def fork(self, call: Mapping[str, Any]) -> int:
        """Start the process that *call* describes and return its process ID."""
        streams = enumerate((call["p2cread"], call["c2pwrite"], call["errwrite"]))
        fds = {number: number if fd == -1 else fd for number, fd in streams} | {fd: fd for fd in call["pass_fds"]}
        request = Request(
            argv=[os.fsdecode(argument) for argument in _get_module_argv(list(call["args"]))],
            imports_from_cwd=call["args"][1] == "-m",
            cwd=os.path.abspath(call["cwd"] or "."),
            environment=dict(os.environ if call["env"] is None else call["env"]),
            fds=list(fds),
            new_session=call["start_new_session"],
            process_group=call["process_group"],
            umask=_read_umask() if call["umask"] < 0 else call["umask"],
            file_limit=resource.getrlimit(resource.RLIMIT_NOFILE),
            blocked_signals=set(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
            network_namespace=f"/proc/{threading.get_native_id()}/ns/net",
            settle_queues=self.settle_queues,
        )
        with self._lock:
            # An interrupted request drops the connection, so that its reply is not mistaken for the next one.
            connection, self._connection = self._connection or self._start_server(), None
            _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(connection, [pickle.dumps(request)], list(fds.values()))
                pid = int(connection.recv(32))
            finally:
                _libc.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
            self._connection = connection
        return pid

    def _start_server(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-c", f"import {__name__} as server; server.main({theirs.fileno()})"]
            self._server = subprocess.Popen(
                command, cwd=ROOT, env=self._environment, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL
            )
        if not ours.recv(32):
            raise RuntimeError("the fork server failed to import mtaq; see its traceback on stderr")
        return ours


_client = Client()


def _reset_client() -> None:
    global _client
    _client = Client()


os.register_at_fork(after_in_child=_reset_client)


@contextlib.contextmanager
def enabled(*, settle_queues: bool) -> Iterator[None]:
    """Fork mtaq's processes inside the block.

    Without *settle_queues*, relays skip the pause after declaring queues, which only matters if RabbitMQ is killed.
    """
    _popen._execute_child = _execute_child
    _client.enabled, _client.settle_queues = True, settle_queues
    try:
        yield
    finally:
        _client.enabled = False


def _execute_child(process: Any, *arguments: Any) -> None:
    call = _signature.bind(process, *arguments).arguments
    if not _client.can_fork(call):
        _execute_normally(process, *arguments)
        return
    process.pid = _client.fork(call)
    process._child_created = True
    pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
    process._close_pipe_fds(*(call[name] for name in pipes))


def _get_module_argv(command: list[str]) -> list[str]:
    """Return the module that *command* runs and its arguments; empty for any other command."""
    prefixes = ([sys.executable, "-m"], _LAUNCHER)
    return next((command[len(prefix) :] for prefix in prefixes if command[: len(prefix)] == prefix), [])


def _startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_STARTUP_VARIABLES)}


def _has_other_checkout(directory: Path) -> bool:
    return (directory / "mtaq" / "__init__.py").exists() and directory.resolve() != ROOT


def _read_umask() -> int:
    return int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)


def main(fd: int) -> NoReturn:
    """Import all of mtaq, then serve requests on the socket *fd* until it is closed."""
    gc.disable()
    for module in pkgutil.walk_packages(importlib.import_module("mtaq").__path__, "mtaq."):
        if not module.name.startswith("mtaq.examples."):
            importlib.import_module(module.name)
    for name in _LAZY_IMPORTS:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    gc.freeze()
    gc.enable()
    _popen._execute_child = _execute_child
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    connection = socket.socket(fileno=fd)
    connection.send(b"ready")
    _serve(connection)


def _serve(connection: socket.socket) -> NoReturn:
    with contextlib.suppress(ConnectionError):
        while (received := socket.recv_fds(connection, 1 << 18, _MAX_FDS))[0]:
            request, fds = pickle.loads(received[0]), received[1]
            read_end, write_end = os.pipe()
            if (intermediate := os.fork()) == 0:
                if os.fork() == 0:
                    connection.close()
                    _run(request, fds, write_end)
                os._exit(0)
            for fd in (write_end, *fds):
                os.close(fd)
            os.waitpid(intermediate, 0)
            connection.send(os.read(read_end, 32))
            os.close(read_end)
    os._exit(0)


def _run(request: Request, fds: list[int], pid_pipe: int) -> NoReturn:
    """Do what ``python -m`` does, from startup to exit."""
    status = 1
    try:
        if request.new_session:
            os.setsid()
        if request.process_group >= 0:
            os.setpgid(0, request.process_group)
        resource.setrlimit(resource.RLIMIT_NOFILE, request.file_limit)
        _join_network(request.network_namespace)
        os.write(pid_pipe, b"%d" % os.getpid())
        _install_fds(dict(zip(request.fds, fds, strict=True)))
        _apply(request)
        runpy.run_module(request.argv[0], run_name="__main__", alter_sys=True)
        status = 0
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            status = error.code or 0
        else:
            print(error.code, file=sys.stderr)
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        with contextlib.suppress(BaseException):
            threading._shutdown()  # type: ignore[attr-defined]  # joins threads, as the interpreter does at exit
            atexit._run_exitfuncs()
            sys.stderr.flush()
            sys.stdout.flush()
        os._exit(status)


def _join_network(path: str) -> None:
    """Move to the network namespace at *path*, unless this process is already in it."""
    with contextlib.suppress(PermissionError):  # a caller that cannot be inspected has no privileges to switch
        if os.readlink(path) != os.readlink("/proc/self/ns/net"):
            with open(path, "rb") as namespace:
                assert _libc.setns(namespace.fileno(), _CLONE_NEWNET) == 0


def _install_fds(fds: Mapping[int, int]) -> None:
    """Renumber the received descriptors, close all others, and reopen the standard streams."""
    copies = {number: fcntl.fcntl(fd, fcntl.F_DUPFD, max(fds) + 1) for number, fd in fds.items()}
    for number, fd in copies.items():
        os.dup2(fd, number)
    for fd in set(map(int, os.listdir("/proc/self/fd"))) - set(fds):
        with contextlib.suppress(OSError):  # the listing's own descriptor
            os.close(fd)
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        buffering = 1 if name == "stderr" or old.write_through else -1
        stream = os.fdopen(fd, "w" if fd else "r", buffering, old.encoding, old.errors, "\n", closefd=False)
        setattr(sys, name, stream)


def _apply(request: Request) -> None:
    global _client
    from mtaq.broker import setup

    os.chdir(request.cwd)
    os.umask(request.umask)
    os.environ.clear()
    os.environ.update(request.environment)
    tempfile.tempdir = None
    sys.argv, sys.path[0] = ["-m", *request.argv[1:]], request.cwd  # runpy replaces argv[0], as Python does
    if not request.imports_from_cwd:
        del sys.path[0]
    sys.modules.pop("mtaq.examples", None)  # it installs an exception hook when it is imported by -m
    for name in {request.argv[0], "mtaq.__main__"} - {"mtaq"}:
        sys.modules.pop(name, None)  # runpy warns about a module that is already imported
    if not request.settle_queues:
        setup.POST_DECLARE_DELAY_S = 0
    if "PROMETHEUS_MULTIPROC_DIR" in os.environ:
        _share_metrics()
    if request.argv[0] == "mtaq" and _SUPERVISOR_COMMANDS.intersection(request.argv):
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork() == 0:
            ours.close()
            _serve(theirs)
        theirs.close()
        _client = Client(ours)
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked_signals)


def _share_metrics() -> None:
    """Switch the preloaded metrics to multiprocess mode, which prometheus_client normally selects on import."""
    from mtaq.telemetry import metrics

    importlib.reload(metrics)
    prometheus = importlib.import_module("prometheus_client")
    prometheus.values.ValueClass = prometheus.values.get_value_class()
    for metric in prometheus.REGISTRY._collector_to_names:
        if isinstance(metric, prometheus.metrics.MetricWrapperBase):
            for child in metric._metrics.values() if metric._is_parent() else [metric]:
                child._metric_init()
