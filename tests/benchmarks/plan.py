"""Start the servers of a benchmark and load them in turn, so that other load on the machine affects them equally."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.benchmarks.bare import BareIntake
from tests.benchmarks.checks import MtaqChecks, write_signed_message, zones
from tests.benchmarks.haraka import HarakaIntake
from tests.benchmarks.load import OFFICE_MIX, Case, send
from tests.benchmarks.measure import Measurement, Server, measure
from tests.benchmarks.peers import RecipientSink, SmtpSink
from tests.benchmarks.postfix import PostfixDiscard, PostfixHold, PostfixRelay, can_run_postfix
from tests.benchmarks.relay import Build, Mtaq, MtaqIntake, MtaqRelay, MtaqScript, MtaqShared
from tests.benchmarks.signing import PostfixSigning, generate_signing_key
from tests.support.dns_thread import running_dns
from tests.support.postgresql import running_server
from tests.support.rabbitmq import RabbitNode, running_node

#: The servers of each benchmark, in the order in which they are measured.
SERVERS = {
    "intake": ("smtp-sink", "postfix-hold", "postfix", "haraka", "bare", "baseline", "mtaq"),
    "relay": ("smtp-sink", "postfix", "baseline", "mtaq"),
    "signing": ("postfix-opendkim", "mtaq-dkim"),
    "checks": ("mtaq", "mtaq-checks"),
    "cluster": ("mtaq", "mtaq-postgresql"),
}

#: The approximate duration of a load. Short trial loads warm the server up and determine the number of messages.
LOAD_S = 10.0
_TRIAL_S = 1.0
_FIRST_MESSAGES = 100
_WARM_UP_MESSAGES = 1000


@dataclass(frozen=True, slots=True)
class Running:
    """The running servers of a benchmark.

    Attributes:
        servers: The servers to measure, in order.
        node: The RabbitMQ node, or ``None`` if no server uses one.
        message: Writes a message with the given body size in bytes, or is ``None`` if smtp-source generates messages.
    """

    servers: Sequence[Server]
    node: RabbitNode | None
    message: Callable[[int], Path] | None = None


@dataclass(frozen=True, slots=True)
class Variant:
    """How a relay benchmark differs from the plain one.

    Attributes:
        script: The name of a consumer script that mtaq passes all mail through, with the supplied settings.
        embedded: mtaq uses the embedded queue.
        production: Both relays use STARTTLS on both sides, and sign with DKIM.
        python_sink: Replace smtp-sink, which cannot count recipients, and is too slow for large messages.
    """

    script: str | None = None
    embedded: bool = False
    production: bool = False
    python_sink: bool = False


PLAIN = Variant()


@contextlib.contextmanager
def running(
    what: str,
    names: Sequence[str],
    *,
    sessions: int,
    variant: Variant = PLAIN,
    baseline: Path | None = None,
    python: str = sys.executable,
    shared_node: RabbitNode | None = None,
) -> Iterator[Running]:
    """Start the servers in *names* that belong to the benchmark *what*. Stop them and delete their files on exit.

    *baseline* and *python* are as in ``Build``. Without a *shared_node*, a private RabbitMQ node is started.
    """
    names = [name for name in SERVERS[what] if name in names and (baseline or name != "baseline")]
    with contextlib.ExitStack() as stack:
        directory = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="mtaq-bench-", ignore_cleanup_errors=True))
        )
        directory.chmod(0o711)  # the Postfix user must be able to traverse it
        certificate = _create_certificate(directory) if variant.production else None
        sink: SmtpSink
        if variant.production or variant.python_sink:
            sink = RecipientSink(directory, certificate=certificate)
        else:
            sink = SmtpSink(directory, sessions=sessions)
        stack.callback(sink.stop)
        sink.start()
        servers: list[Server] = [sink] if "smtp-sink" in names else []
        peers = [name for name in names if name.startswith("postfix")]
        if peers and not can_run_postfix():
            print("skipping Postfix: a private instance requires root", file=sys.stderr)
        elif peers:
            servers += [_start_postfix(stack, what, name, directory, sessions, sink, certificate) for name in peers]
        node = None
        for name in names:
            if name == "smtp-sink" or name in peers:
                continue
            if node is None and not variant.embedded:
                node = shared_node or stack.enter_context(running_node(directory / "rabbitmq"))
            own_directory = directory / name
            own_directory.mkdir()
            has_own_node = shared_node is None and name == names[-1]
            vhost = node if node is None or has_own_node else stack.enter_context(node.temporary_vhost())
            build = Build(baseline if name == "baseline" else None, python)
            if what == "relay":
                server = _create_relay(own_directory, vhost, sink, variant, certificate, build)
            else:
                assert vhost is not None
                server = _create_server(stack, what, name, own_directory, vhost, sink, build)
            stack.callback(server.stop)
            server.start()
            servers.append(server)
        if what == "signing":
            for server in servers:
                sink.expect(b"DKIM-Signature:", partial(send, server.port, Case(1024, False, 1), 1))
        yield Running(servers, node, partial(write_signed_message, directory) if what == "checks" else None)


def _start_postfix(
    stack: contextlib.ExitStack,
    what: str,
    name: str,
    directory: Path,
    sessions: int,
    sink: SmtpSink,
    certificate: Path | None,
) -> Server:
    peer: PostfixHold | PostfixDiscard | PostfixRelay
    if what == "signing" or certificate is not None:
        peer = PostfixSigning(directory, sessions=sessions, sink=sink, certificate=certificate)
    elif what == "relay":
        peer = PostfixRelay(directory, sessions=sessions, sink=sink)
    elif name == PostfixHold.name:
        peer = PostfixHold(directory, sessions=sessions)
    else:
        peer = PostfixDiscard(directory, sessions=sessions)
    stack.callback(peer.stop)
    peer.start()
    return peer


def _create_certificate(directory: Path) -> Path:
    """Return a PEM file with a new key and its self-signed certificate."""
    path = directory / "certificate.pem"
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=relay.test", "-keyout", "-"]
    path.write_bytes(subprocess.run(command, check=True, capture_output=True).stdout)
    return path


def _create_relay(
    directory: Path,
    node: RabbitNode | None,
    sink: SmtpSink,
    variant: Variant,
    certificate: Path | None,
    build: Build,
) -> Mtaq:
    options = {} if certificate is None else {"smtp_certificate": certificate, "smtp_key": certificate}
    relay_class = partial(MtaqScript, script=variant.script) if variant.script else MtaqRelay
    relay = relay_class(directory, node, sink=sink, build=build, **options)
    if variant.production:
        generate_signing_key(relay)
    return relay


def _create_server(
    stack: contextlib.ExitStack,
    what: str,
    name: str,
    directory: Path,
    node: RabbitNode,
    sink: SmtpSink,
    build: Build,
) -> HarakaIntake | BareIntake | Mtaq:
    """Create a server of any benchmark other than ``relay``."""
    if name == "mtaq-checks":
        dns = stack.enter_context(running_dns(zones()))
        return MtaqChecks(directory, node, nameserver=f"127.0.0.1:{dns.port}")
    if name == "mtaq-dkim":
        relay = MtaqRelay(directory, node, sink=sink)
        relay.name = name
        generate_signing_key(relay)
        return relay
    if name == MtaqShared.name:
        return MtaqShared(directory, node, sink=sink, database=stack.enter_context(running_server(durable=True)))
    if what == "cluster":
        return MtaqScript(directory, node, sink=sink)
    if name in ("haraka", "bare"):
        return (HarakaIntake if name == "haraka" else BareIntake)(directory, node)
    if what == "checks":
        return MtaqIntake(directory, node, smtp_threads=1)
    return MtaqIntake(directory, node, build=build)


def measure_alternately(
    servers: Sequence[Server], case: Case, *, rounds: int, messages: int | None, load_s: float = LOAD_S
) -> Iterator[Measurement]:
    """Measure each server once per round.

    Args:
        servers: The running servers.
        case: The parameters of the load.
        rounds: At least 1.
        messages: The number per load, or ``None`` for as many as the server accepts in *load_s* seconds.
        load_s: The approximate duration of a load.

    Raises:
        LoadFailed: A message was not accepted.
    """
    counts = [messages or _calibrate_message_count(server, case, load_s) for server in servers]
    if messages and rounds > 1:  # no trial has warmed them up, and Haraka's JIT compiler needs it
        for server in servers:
            measure(server, case, min(messages, _WARM_UP_MESSAGES))
    for _ in range(rounds):
        for server, count in zip(servers, counts, strict=True):
            yield measure(server, case, count)


def _calibrate_message_count(server: Server, case: Case, load_s: float) -> int:
    rate = measure(server, case, _FIRST_MESSAGES).per_s
    rate = measure(server, case, max(_FIRST_MESSAGES, int(rate * _TRIAL_S))).per_s
    if case.is_mix:  # only whole mixes have the right proportions
        return max(1, round(rate * load_s / len(OFFICE_MIX))) * len(OFFICE_MIX)
    return max(_FIRST_MESSAGES, int(rate * load_s))
