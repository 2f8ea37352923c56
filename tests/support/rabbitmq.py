"""A private RabbitMQ node: own folders, ports, cookie and port mapper; whatever else runs on the machine is left alone.

Used by the fixtures of the test suite, by the scripts and by the benchmarks, and from a shell::

    python -m tests.support.rabbitmq start --dir DIRECTORY   # prints the address, runs until SIGTERM
    python -m tests.support.rabbitmq exec -- COMMAND ...     # COMMAND sees RABBITMQ_TEST_ADDRESS, RABBITMQ_TEST_DIR
    python -m tests.support.rabbitmq install                 # fetches a newer server, for ``exec --newer``

The server is Debian's ``rabbitmq-server``, started directly and not as a service, so it needs no particular user.
A node that does not come up raises ``RuntimeError`` with the end of its log.
What a killed run has left, processes and temporary folders, the next one removes.
"""

from __future__ import annotations

import argparse
import contextlib
import copy
import fcntl
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support import rabbitmq_server as servers
from tests.support.ports import free_port
from tests.support.rabbitmq_server import PACKAGE
from tests.support.waiting import MAX_WAIT_S

_NOTE = "node.json"
_LOCK = "in-use"

_EVALUATE = """
{{ok, Tokens, _}} = erl_scan:string(os:getenv("EXPRESSIONS")),
{{ok, Expressions}} = erl_parse:parse_exprs(Tokens),
{{value, Value, _}} = rpc:call('{node}', erl_eval, exprs, [Expressions, []]),
io:format("~0p", [Value]),
halt().
"""

_ADD_VHOST = """
ok = rabbit_vhost:add(<<"{vhost}">>, <<"test">>),
ok = rabbit_auth_backend_internal:set_permissions(<<"guest">>, <<"{vhost}">>, <<".*">>, <<".*">>, <<".*">>, <<"test">>).
"""
_DELETE_VHOST_IN_BACKGROUND = 'spawn(rabbit_vhost, delete, [<<"{vhost}">>, <<"test">>]).'

#: The rabbitmqctl commands that tests apply to a virtual host.
_VHOST_COMMANDS = frozenset(("list_queues", "delete_queue", "set_policy", "clear_policy"))

#: How the temporary folders of nodes begin, by which the next run finds those that were left.
TEMPORARY = "mtaq-rabbitmq-"


def is_installed() -> bool:
    """Is there a RabbitMQ server to start?"""
    return servers.chosen() is not None


class RabbitNode:
    """One node in one directory. Its ports are kept, unless somebody else has taken one before it is started anew.

    Attributes:
        server: What it runs; that of the whole run unless given.
        name: What the nodes of a cluster call it.
    """

    def __init__(
        self,
        directory: Path,
        *,
        server: servers.Server | None = None,
        name: str = "test@localhost",
        settings: str = "",
        beside: RabbitNode | None = None,
    ) -> None:
        """*settings* are more lines of rabbitmq.conf; *beside* is a node of its cluster, whose port mapper it uses."""
        self.directory = directory.absolute()
        chosen = server or servers.chosen()
        assert chosen is not None, f"install {PACKAGE} first"
        self.server = chosen
        self.name = name
        self._settings = settings
        self._beside = beside
        self._vhost = ""
        self._is_held = False
        self._server: subprocess.Popen[bytes] | None = None
        self._epmd: subprocess.Popen[bytes] | None = None
        self._ports = _ports_of(self.directory)

    @classmethod
    def attach(cls, directory: Path) -> RabbitNode:
        """Command a node that another process started: ``ctl`` and the alarm work, ``stop`` does nothing."""
        if not (directory / _NOTE).exists():
            raise RuntimeError(f"no RabbitMQ node was started in {directory}")
        return cls(directory)

    @property
    def address(self) -> str:
        """The node's ``rabbitmq-address``."""
        return f"amqp://guest:guest@127.0.0.1:{self._ports['amqp']}/{self._vhost}"

    @contextlib.contextmanager
    def temporary_vhost(self) -> Iterator[RabbitNode]:
        """Yield a view of this node whose ``address`` and ``ctl`` use a new virtual host; delete it afterwards."""
        view = copy.copy(self)
        view._vhost = f"test-{uuid.uuid4().hex[:12]}"
        self.evaluate(_ADD_VHOST.format(vhost=view._vhost))
        yield view
        self.evaluate(_DELETE_VHOST_IN_BACKGROUND.format(vhost=view._vhost))

    @property
    def port(self) -> int:
        """The AMQP port on 127.0.0.1."""
        return self._ports["amqp"]

    @property
    def is_running(self) -> bool:
        """Whether this process has started the node and not stopped it since."""
        return self._server is not None

    def start(self, *, timeout_s: float = 240) -> None:
        """Start the node and wait until it takes connections."""
        if self._beside is None:
            self.start_port_mapper()
        else:
            self._join_port_mapper(self._beside)
        _write_settings(self.directory, self._ports, self._settings)
        self._server = self._spawn([str(self.server.bin / "rabbitmq-server")])
        deadline = time.monotonic() + timeout_s
        while not _listens(self.port):
            if self._server.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"RabbitMQ did not start:\n{self._log_tail()}")
            time.sleep(0.05)

    def start_port_mapper(self) -> None:
        """Start what nodes find each other by; ``start`` does it as well."""
        self._hold()
        if self._epmd is None:
            if not all(_is_free(port) for port in self._ports.values()):
                self._ports = _choose_ports(self.directory)
            _write_cookie(self.directory)
            self._epmd = self._spawn(["epmd", "-port", str(self._ports["epmd"]), "-address", "127.0.0.1"])

    def _join_port_mapper(self, other: RabbitNode) -> None:
        self._hold()
        self._ports["epmd"] = other._ports["epmd"]
        _write_cookie(self.directory)

    def _hold(self) -> None:
        if not self._is_held:
            _hold(self.directory)
            self._is_held = True

    def stop(self, *, timeout_s: float = 30) -> None:
        """Stop the node as an operator would; kill it when that takes longer than *timeout_s*. Twice is harmless."""
        if self._server is not None:
            if timeout_s:
                self._server.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._server.wait(timeout_s)
            self.kill_9()
        if self._epmd is not None:
            self._epmd.kill()
            self._epmd.wait()
            self._epmd = None

    def kill_9(self) -> None:
        """End the node without warning: the Erlang machine and everything that it started."""
        if self._server is not None:
            self._signal(signal.SIGKILL)
            self._server.wait()
            self._server = None

    def freeze(self, on: bool) -> None:
        """Stop the node's processes where they are, connections open, or let them go on."""
        self._signal(signal.SIGSTOP if on else signal.SIGCONT)

    def restart(self) -> None:
        """Stop the node (unless it is dead already) and start it again on the same folders and ports."""
        if self._server is not None:
            self._server.terminate()
            self._server.wait(30)
            self._server = None
        self.start()

    def set_memory_alarm(self, on: bool) -> None:
        """Raise or clear the alarm that makes the node block whoever publishes."""
        self.evaluate(f"vm_memory_monitor:set_vm_memory_high_watermark({'0.0000001' if on else '0.6'}).")

    def close_connections(self) -> None:
        """Close every client connection, as ``rabbitmqctl close_all_connections`` does."""
        self.evaluate('[rabbit_networking:close_connection(C, "maintenance") || C <- rabbit_networking:connections()].')

    def evaluate(self, expressions: str) -> str:
        """Evaluate Erlang *expressions* on the node and return the printed value, for a fifth of the CPU of ``ctl``."""
        script = _EVALUATE.format(node=self.name)
        client = ["erl", "+S", "1", "-noshell", "-sname", f"eval{uuid.uuid4().hex}@localhost", "-dist_listen", "false"]
        done = subprocess.run(
            [*client, "-eval", script],
            env=self._environment() | {"EXPRESSIONS": expressions},
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=MAX_WAIT_S,
        )
        if done.returncode != 0:
            raise RuntimeError(f"{expressions}: {done.stdout}{done.stderr}")
        return done.stdout

    def ctl(self, *args: str, timeout_s: float = MAX_WAIT_S) -> str:
        """Run ``rabbitmqctl`` against this node and return what it prints."""
        if self._vhost and args[0] in _VHOST_COMMANDS:
            args = (*args, "--vhost", self._vhost)
        return self.tool("rabbitmqctl", *args, timeout_s=timeout_s)

    def tool(self, program: str, *args: str, timeout_s: float = MAX_WAIT_S) -> str:
        """Run another of RabbitMQ's programs for operators, such as ``rabbitmq-queues``, as ``ctl`` does."""
        done = subprocess.run(
            [str(self.server.bin / program), "--quiet", *args],
            env=self._environment(),
            capture_output=True,
            text=True,
            timeout=timeout_s,
        )
        if done.returncode != 0:
            raise RuntimeError(f"{program} {' '.join(args)}: {done.stdout}{done.stderr}")
        return done.stdout

    def _signal(self, number: signal.Signals) -> None:
        assert self._server is not None, "not started here"
        for pid in [*_descendants(self._server.pid), self._server.pid]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def _spawn(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        with (self.directory / "output.log").open("ab") as output:
            return subprocess.Popen(
                command,
                env=self._environment(),
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def _environment(self) -> dict[str, str]:
        kept = {key: os.environ[key] for key in ("LANG", "TMPDIR") if key in os.environ}
        return kept | {
            "PATH": self.server.path,
            "LC_ALL": "C.UTF-8",
            "HOME": str(self.directory),
            "ERL_EPMD_PORT": str(self._ports["epmd"]),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODENAME": self.name,
            "RABBITMQ_DIST_PORT": str(self._ports["dist"]),
            "RABBITMQ_NODE_PORT": str(self.port),
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_CONF_ENV_FILE": str(self.directory / "rabbitmq-env.conf"),
            "RABBITMQ_CONFIG_FILE": str(self.directory / "rabbitmq"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(self.directory / "advanced.config"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.directory / "enabled_plugins"),
            "RABBITMQ_MNESIA_BASE": str(self.directory / "mnesia"),
            "RABBITMQ_LOG_BASE": str(self.directory / "log"),
            "RABBITMQ_PID_FILE": str(self.directory / "pid"),
            # Idle Erlang schedulers would otherwise spin and take the processor from what is being tested.
            "ERL_FLAGS": "+sbwt none +sbwtdcpu none +sbwtdio none",
            "RABBITMQ_CTL_ERL_ARGS": "+S 1 +SDio 1",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
        }

    def _log_tail(self) -> str:
        output = self.directory / "output.log"
        return output.read_text(errors="replace")[-3000:] if output.exists() else ""


def _ports_of(directory: Path) -> dict[str, int]:
    note = directory / _NOTE
    if note.exists():
        ports: dict[str, int] = json.loads(note.read_text())
        return ports
    return _choose_ports(directory)


def _choose_ports(directory: Path) -> dict[str, int]:
    directory.mkdir(parents=True, exist_ok=True)
    ports = {name: free_port() for name in ("amqp", "dist", "epmd")}
    (directory / _NOTE).write_text(json.dumps(ports))
    return ports


def _is_free(port: int) -> bool:
    with socket.socket() as trial:
        trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            trial.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _write_cookie(directory: Path) -> None:
    """Write what nodes know each other by: no secret, they listen on 127.0.0.1 and are gone with the test."""
    cookie = directory / ".erlang.cookie"
    if not cookie.exists():
        cookie.write_text("MTAQTESTS")
        cookie.chmod(0o400)


def _write_settings(directory: Path, ports: dict[str, int], more: str) -> None:
    (directory / "rabbitmq-env.conf").touch()
    (directory / "enabled_plugins").write_text("[].\n")
    # A message that expires while the node is booting finds no route yet. By default it is retried after 3 minutes.
    (directory / "advanced.config").write_text("[{rabbit, [{dead_letter_worker_publisher_confirm_timeout, 20000}]}].\n")
    (directory / "rabbitmq.conf").write_text(
        f"listeners.tcp.1 = 127.0.0.1:{ports['amqp']}\n"
        "disk_free_limit.absolute = 1MB\n"
        "vm_memory_high_watermark.relative = 0.6\n"
        "log.file.level = warning\n"
        f"{more}"
        # As in version 3; from 4 on it is 16 MB.
        f"{'' if 'max_message_size' in more else 'max_message_size = 134217728'}\n"
    )


def _listens(port: int) -> bool:
    """Does a broker answer? A bad protocol header makes it say which protocol it speaks (AMQP 0-9-1 §4.2.2)."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1) as peer:
            peer.settimeout(5)
            peer.sendall(b"AMQP\x00\x00\x00\x00")
            return peer.recv(8).startswith(b"AMQP")
    except OSError:
        return False


def _descendants(pid: int) -> list[int]:
    children: dict[int, list[int]] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):
                parent = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
                children.setdefault(parent, []).append(int(entry.name))
    found, todo = [], [pid]
    while todo:
        found += (new := children.get(todo.pop(), []))
        todo += new
    return found


def _hold(directory: Path) -> None:
    """Lock the folder for as long as this process lives, however it ends."""
    descriptor, name = tempfile.mkstemp(dir=directory)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    Path(name).rename(directory / _LOCK)  # who finds the file finds it locked


def remove_leftovers() -> None:
    """End the nodes of runs that were killed, and remove their temporary folders."""
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError, StopIteration):
            variables = (entry / "environ").read_bytes().split(b"\0")
            home = next(Path(os.fsdecode(text[5:])) for text in variables if text.startswith(b"HOME="))
            if (home / _NOTE).exists() and _is_left(home):
                os.kill(int(entry.name), signal.SIGKILL)
    for directory in Path(tempfile.gettempdir()).glob(f"{TEMPORARY}*"):
        used = {
            lock.parent for lock in (*directory.glob(_LOCK), *directory.glob(f"*/{_LOCK}"))
        }  # one node, or a cluster
        if used and all(map(_is_left, used)):
            shutil.rmtree(directory, ignore_errors=True)


def _is_left(directory: Path) -> bool:
    """Was it used by a process that is gone?"""
    try:
        with (directory / _LOCK).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:  # no lock: just being made, or not ours
        return False
    return True


@contextlib.contextmanager
def running_node(directory: Path | None = None, *, settings: str = "") -> Iterator[RabbitNode]:
    """Give a started node and stop it afterwards; without *directory*, in a temporary one that is removed.

    *settings* are more lines of rabbitmq.conf.
    """
    stop_timeout_s = 0 if directory is None else 30  # temporary data needs no clean shutdown
    with contextlib.ExitStack() as stack:
        if directory is None:
            directory = Path(
                stack.enter_context(tempfile.TemporaryDirectory(prefix=TEMPORARY, ignore_cleanup_errors=True))
            )
        node = RabbitNode(directory, settings=settings)
        stack.callback(node.stop, timeout_s=stop_timeout_s)
        node.start()
        yield node


@contextlib.contextmanager
def managed_node() -> Iterator[tuple[RabbitNode, str]]:
    """Run a temporary node with the management plugin; yield it and the URL of its API."""
    with running_node() as node:
        port = free_port()
        node.evaluate(f'application:set_env(rabbitmq_management, tcp_config, [{{port, {port}}}, {{ip, "127.0.0.1"}}]).')
        node.tool("rabbitmq-plugins", "enable", "rabbitmq_management", timeout_s=240)
        yield node, f"http://127.0.0.1:{port}"


def _stop_on_sigterm() -> None:
    def leave(_signal: int, _frame: object) -> None:
        raise SystemExit(0)

    signal.signal(signal.SIGTERM, leave)
    # A shell has what it starts in the background ignore SIGINT, and the command would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _run_command(command: Sequence[str]) -> int:
    remove_leftovers()
    with running_node() as node:
        environment = os.environ | {"RABBITMQ_TEST_ADDRESS": node.address, "RABBITMQ_TEST_DIR": str(node.directory)}
        with subprocess.Popen(command, env=environment) as running:
            try:
                return running.wait()
            except SystemExit:  # pytest takes down its fixtures, nodes among them, on SIGINT only
                running.send_signal(signal.SIGINT)
                raise


def _install() -> int:
    """Fetch the newer server and start it once: packages that are installed may fail all the same."""
    remove_leftovers()
    os.environ[servers.VARIABLE] = "newer"
    is_there = servers.newer() is not None
    try:
        server = servers.install()
        if not is_there:
            try:
                with running_node() as node:
                    node.ctl("status")
            except RuntimeError as error:
                said = [line for line in str(error).splitlines() if "[error]" in line] or [""]
                reason = f"{server.version} does not start: {said[0]}"
                shutil.rmtree(servers.DIRECTORY)
                raise servers.CannotInstall(reason) from error
    except servers.CannotInstall as error:
        print(f"no newer RabbitMQ to test with: {error}", file=sys.stderr)
        return 69
    print(server.version)
    return 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; the exit status of ``exec`` is that of its command."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.rabbitmq", description=(__doc__ or "").split("\n")[0]
    )
    subcommands = parser.add_subparsers(dest="subcommand", required=True)
    subcommands.add_parser("install", help="fetch a newer server than the system's")
    start = subcommands.add_parser("start", help="run a node until SIGTERM")
    start.add_argument("--dir", type=Path, required=True)
    run = subcommands.add_parser("exec", help="run COMMAND beside a node")
    run.add_argument("command", nargs="+")
    for subcommand in (start, run):
        subcommand.add_argument("--newer", action="store_true", help="on the server that install has fetched")
    chosen = parser.parse_args(arguments)
    _stop_on_sigterm()
    if chosen.subcommand == "install":
        return _install()
    if chosen.newer:
        os.environ[servers.VARIABLE] = "newer"
    if not is_installed():
        print("fetch it first: install" if chosen.newer else f"install {PACKAGE} first", file=sys.stderr)
        return 69
    if chosen.subcommand == "exec":
        return _run_command(chosen.command)
    with running_node(chosen.dir) as node:
        print(node.address, flush=True)
        while True:
            signal.pause()


if __name__ == "__main__":
    raise SystemExit(main())
