"""A private RabbitMQ node with its own directories, ports, cookie and port mapper.

The test fixtures, the scripts and the benchmarks use it, and it also runs from a shell::

    python -m tests.support.rabbitmq start --dir DIRECTORY   # prints the address, runs until SIGTERM
    python -m tests.support.rabbitmq exec -- COMMAND ...     # COMMAND sees RABBITMQ_TEST_ADDRESS, RABBITMQ_TEST_DIR
    python -m tests.support.rabbitmq install                 # downloads a newer server, for ``exec --newer``

It runs Debian's ``rabbitmq-server`` directly, not as a service, so it needs no particular user and does not affect
other nodes on the machine. A failed start raises ``RuntimeError`` with the tail of the log.
Each run removes the processes and temporary directories that a killed run left behind.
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

_PORTS_FILE = "node.json"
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
_VHOST_COMMANDS = frozenset(("list_queues", "list_exchanges", "delete_queue", "set_policy", "clear_policy"))

#: The prefix of temporary node directories, which lets the next run find abandoned ones.
TEMPORARY = "mtaq-rabbitmq-"


def is_installed() -> bool:
    return servers.chosen() is not None


class RabbitNode:
    """One node in one directory. It keeps its ports across restarts, unless another process has taken one.

    Attributes:
        server: The RabbitMQ installation; by default, the one selected for this test run.
        name: The Erlang node name.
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
        """*settings* are extra lines for rabbitmq.conf. *beside* is a cluster peer whose port mapper is shared."""
        self.directory = directory.absolute()
        chosen = server or servers.chosen()
        assert chosen is not None, f"install {PACKAGE} first"
        self.server = chosen
        self.name = name
        self._settings = settings
        self._cluster_peer = beside
        self._vhost = ""
        self._is_locked = False
        self._server: subprocess.Popen[bytes] | None = None
        self._epmd: subprocess.Popen[bytes] | None = None
        self._ports = _load_ports(self.directory)

    @classmethod
    def attach(cls, directory: Path) -> RabbitNode:
        """Attach to a node that another process started. ``ctl`` and the memory alarm work; ``stop`` does nothing."""
        if not (directory / _PORTS_FILE).exists():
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
        """Start the node and wait until it accepts connections."""
        if self._cluster_peer is None:
            self.start_port_mapper()
        else:
            self._join_port_mapper(self._cluster_peer)
        _write_settings(self.directory, self._ports, self._settings)
        self._server = self._spawn([str(self.server.bin / "rabbitmq-server")])
        deadline = time.monotonic() + timeout_s
        while not _listens(self.port):
            if self._server.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"RabbitMQ did not start:\n{self._log_tail()}")
            time.sleep(0.05)

    def start_port_mapper(self) -> None:
        """Start epmd, which nodes use to find each other. ``start`` also does this."""
        self._lock_directory()
        if self._epmd is None:
            if not all(_is_free(port) for port in self._ports.values()):
                self._ports = _choose_ports(self.directory)
            _write_cookie(self.directory)
            self._epmd = self._spawn(["epmd", "-port", str(self._ports["epmd"]), "-address", "127.0.0.1"])

    def _join_port_mapper(self, other: RabbitNode) -> None:
        self._lock_directory()
        self._ports["epmd"] = other._ports["epmd"]
        _write_cookie(self.directory)

    def _lock_directory(self) -> None:
        if not self._is_locked:
            _lock_directory(self.directory)
            self._is_locked = True

    def stop(self, *, timeout_s: float = 30) -> None:
        """Stop the node gracefully, and kill it after *timeout_s*. Idempotent."""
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
        """Send SIGKILL to the Erlang VM and all its descendants."""
        if self._server is not None:
            self._signal(signal.SIGKILL)
            self._server.wait()
            self._server = None

    def freeze(self, on: bool) -> None:
        """Suspend or resume the node's processes. Connections stay open."""
        self._signal(signal.SIGSTOP if on else signal.SIGCONT)

    def restart(self) -> None:
        """Stop the node if it is running, and start it again with the same directories and ports."""
        if self._server is not None:
            self._server.terminate()
            self._server.wait(30)
            self._server = None
        self.start()

    def set_memory_alarm(self, on: bool) -> None:
        """Raise or clear the alarm that blocks publishers."""
        self.evaluate(f"vm_memory_monitor:set_vm_memory_high_watermark({'0.0000001' if on else '0.6'}).")

    def close_connections(self) -> None:
        """Close every client connection, as ``rabbitmqctl close_all_connections`` does."""
        self.evaluate('[rabbit_networking:close_connection(C, "maintenance") || C <- rabbit_networking:connections()].')

    def evaluate(self, expressions: str) -> str:
        """Evaluate Erlang *expressions* on the node and return the printed value, for a fifth of the CPU of ``ctl``."""
        script = _EVALUATE.format(node=self.name)
        client = ["erl", "+S", "1", "-noshell", "-sname", f"eval{uuid.uuid4().hex}@localhost", "-dist_listen", "false"]
        result = subprocess.run(
            [*client, "-eval", script],
            env=self._environment() | {"EXPRESSIONS": expressions},
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=MAX_WAIT_S,
        )
        if result.returncode != 0:
            raise RuntimeError(f"{expressions}: {result.stdout}{result.stderr}")
        return result.stdout

    def ctl(self, *args: str, timeout_s: float = MAX_WAIT_S) -> str:
        """Run ``rabbitmqctl`` against this node and return what it prints."""
        if self._vhost and args[0] in _VHOST_COMMANDS:
            args = (*args, "--vhost", self._vhost)
        return self.tool("rabbitmqctl", *args, timeout_s=timeout_s)

    def tool(self, program: str, *args: str, timeout_s: float = MAX_WAIT_S) -> str:
        """Run a RabbitMQ CLI tool, such as ``rabbitmq-queues``, against this node and return its output."""
        result = subprocess.run(
            [str(self.server.bin / program), "--quiet", *args],
            env=self._environment(),
            capture_output=True,
            text=True,
            timeout=timeout_s,
        )
        if result.returncode != 0:
            raise RuntimeError(f"{program} {' '.join(args)}: {result.stdout}{result.stderr}")
        return result.stdout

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
        inherited = {key: os.environ[key] for key in ("LANG", "TMPDIR") if key in os.environ}
        return inherited | {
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
            # Idle Erlang schedulers would otherwise busy-wait, taking CPU time from the code under test.
            "ERL_FLAGS": "+sbwt none +sbwtdcpu none +sbwtdio none",
            "RABBITMQ_CTL_ERL_ARGS": "+S 1 +SDio 1",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
        }

    def _log_tail(self) -> str:
        output = self.directory / "output.log"
        return output.read_text(errors="replace")[-3000:] if output.exists() else ""


def _load_ports(directory: Path) -> dict[str, int]:
    ports_file = directory / _PORTS_FILE
    if ports_file.exists():
        ports: dict[str, int] = json.loads(ports_file.read_text())
        return ports
    return _choose_ports(directory)


def _choose_ports(directory: Path) -> dict[str, int]:
    directory.mkdir(parents=True, exist_ok=True)
    ports = {name: free_port() for name in ("amqp", "dist", "epmd")}
    (directory / _PORTS_FILE).write_text(json.dumps(ports))
    return ports


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _write_cookie(directory: Path) -> None:
    """Write the Erlang cookie. It need not be secret, because the nodes are temporary and listen only on 127.0.0.1."""
    cookie = directory / ".erlang.cookie"
    if not cookie.exists():
        cookie.write_text("MTAQTESTS")
        cookie.chmod(0o400)


def _write_settings(directory: Path, ports: dict[str, int], extra_settings: str) -> None:
    (directory / "rabbitmq-env.conf").touch()
    (directory / "enabled_plugins").write_text("[].\n")
    # A message that expires while the node is booting finds no route yet. By default it is retried after 3 minutes.
    (directory / "advanced.config").write_text("[{rabbit, [{dead_letter_worker_publisher_confirm_timeout, 20000}]}].\n")
    (directory / "rabbitmq.conf").write_text(
        f"listeners.tcp.1 = 127.0.0.1:{ports['amqp']}\n"
        "disk_free_limit.absolute = 1MB\n"
        "vm_memory_high_watermark.relative = 0.6\n"
        "log.file.level = warning\n"
        f"{extra_settings}"
        # The default of RabbitMQ 3. Version 4 lowered it to 16 MB.
        f"{'' if 'max_message_size' in extra_settings else 'max_message_size = 134217728'}\n"
    )


def _listens(port: int) -> bool:
    """Return whether a broker responds. An invalid protocol header makes it send its own (AMQP 0-9-1 §4.2.2)."""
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


def _lock_directory(directory: Path) -> None:
    """Lock *directory* until this process exits, even if it is killed."""
    descriptor, name = tempfile.mkstemp(dir=directory)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    Path(name).rename(directory / _LOCK)  # the file never appears unlocked


def remove_leftovers() -> None:
    """Kill the nodes that killed runs left behind, and remove their temporary directories."""
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError, StopIteration):
            variables = (entry / "environ").read_bytes().split(b"\0")
            home = next(Path(os.fsdecode(text[5:])) for text in variables if text.startswith(b"HOME="))
            if (home / _PORTS_FILE).exists() and _is_abandoned(home):
                os.kill(int(entry.name), signal.SIGKILL)
    for directory in Path(tempfile.gettempdir()).glob(f"{TEMPORARY}*"):
        used = {
            lock.parent for lock in (*directory.glob(_LOCK), *directory.glob(f"*/{_LOCK}"))
        }  # one node, or a cluster
        if used and all(map(_is_abandoned, used)):
            shutil.rmtree(directory, ignore_errors=True)


def _is_abandoned(directory: Path) -> bool:
    """Return whether the process that locked *directory* has exited."""
    try:
        with (directory / _LOCK).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:  # still locked, or no lock file yet, or not a node's directory
        return False
    return True


@contextlib.contextmanager
def running_node(directory: Path | None = None, *, settings: str = "") -> Iterator[RabbitNode]:
    """Yield a started node, and stop it afterwards. Without *directory*, a temporary one is used.

    *settings* are extra lines for rabbitmq.conf.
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
    def exit_normally(_signal: int, _frame: object) -> None:
        raise SystemExit(0)

    signal.signal(signal.SIGTERM, exit_normally)
    # A shell makes background jobs ignore SIGINT, and the command would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _run_command(command: Sequence[str]) -> int:
    remove_leftovers()
    with running_node() as node:
        environment = os.environ | {"RABBITMQ_TEST_ADDRESS": node.address, "RABBITMQ_TEST_DIR": str(node.directory)}
        with subprocess.Popen(command, env=environment) as running:
            try:
                return running.wait()
            except SystemExit:  # pytest tears down its fixtures, including nodes, only on SIGINT
                running.send_signal(signal.SIGINT)
                raise


def _install() -> int:
    """Download the newer server and start it once, to check that it works."""
    remove_leftovers()
    os.environ[servers.VARIABLE] = "newer"
    was_installed = servers.newer() is not None
    try:
        server = servers.install()
        if not was_installed:
            try:
                with running_node() as node:
                    node.ctl("status")
            except RuntimeError as error:
                errors = [line for line in str(error).splitlines() if "[error]" in line] or [""]
                reason = f"{server.version} does not start: {errors[0]}"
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
    run = subcommands.add_parser("exec", help="run COMMAND with a temporary node")
    run.add_argument("command", nargs="+")
    for subcommand in (start, run):
        subcommand.add_argument("--newer", action="store_true", help="use the server that install downloaded")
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
