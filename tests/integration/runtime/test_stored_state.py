"""A relay with every feature on stores exactly the files, tables and queues that the catalogue lists."""

from __future__ import annotations

import contextlib
import json
import os
import re
import smtplib
import sqlite3
import ssl
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import psycopg
import pytest

from mtaq.cli.prepare_volume import create_console_user, import_old_volume
from mtaq.client.sync import connect
from mtaq.storage import catalogue
from mtaq.storage.items import Location, StoredItem
from tests.integration.deliver.test_feedback import dsn, receive
from tests.support.catalogue import DATABASES, find_file, matches, name_tables, read_sqlite_tables
from tests.support.cli import run_cli
from tests.support.dns_thread import running_dns
from tests.support.instance import Relay, Sink, free_port, wait_until
from tests.support.policy_server import policy
from tests.support.providers import USER, ProviderSink, TokenServer
from tests.support.waiting import MAX_WAIT_S

ZONES = {
    "example.com": {"MX": [[10, "mx.example.com"]]},
    "mx.example.com": {"A": ["127.0.0.1"]},
    "mta-sts.example.com": {"A": ["127.0.0.1"]},
    "_mta-sts.example.com": {"TXT": ["v=STSv1; id=1"]},
    "_smtp._tls.example.com": {"TXT": ["v=TLSRPTv1; rua=mailto:tls@example.com"]},
}
#: MTA-STS policies are always on port 443, and a slow disk would make mail leave without a feedback token.
SITECUSTOMIZE = """
import sys

if "deliver" in sys.orig_argv:
    import mtaq.deliver.tls.mta_sts_fetch
    import mtaq.feedback.service

    mtaq.deliver.tls.mta_sts_fetch.PolicyFetcher.__init__.__kwdefaults__["port"] = {port}
    mtaq.feedback.service.RECORD_TIMEOUT_S = {timeout_s}
"""
RULES = (
    "local add ann@example.org",
    "block add 192.0.2.0/24",
    "source set 127.0.0.1 out.example.org",
    "dkim generate example.org s1",
    "suppress add gone@example.com",
    "throttle add --domain example.com --messages 600",
    "warm-up add --source 127.0.0.1 --steps 500,1000 --then-unlimited",
    "sender add --user * --per-day 500",
    "route add partners --direct --domain example.com",
)

#: The entries that no run can show, and why.
NEVER_SEEN = {
    "delivery-days": "written only by older releases",
    "tls-reports/lock": "reports are published on the next day",
    "tls-reports/{day}.sent": "reports are published on the next day",
    ".taken/{id}.{file}": "exists only for a moment",
    "console-certificate.json": "needs a console with its own certificate",
    ".mtaq-store-rejected": "needs a full store",
    ".mtaq-store-sweep-error": "needs a failed sweep",
    "mtaq.queues.lock": "exists only for a moment",
    "journal/neighbours": "needs a second instance with its own journal",
    "journal/copied-until": "needs a database outage",
    "amq.gen-{id}": "needs a RabbitMQ user with restricted permissions",
}
#: The files and SQLite tables that only one of the two setups has.
CLUSTER_ONLY = {
    "instance-id", "history/sharing", "quotas/readers.lock", "quotas/quotas.db: identity",
    "delivery-shares", "delivery-shares.lock",
}  # fmt: skip
SINGLE_HOST_ONLY = ("mtaq.db", "mtaq.feedback.db", "requests.db", "locks", "idempotency")


class PolicyHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\n")
        self.wfile.write(policy("testing", "mx.example.com").encode())


class Inventory:
    """Collects the catalogue's entries for what is found, and the names of what has no entry."""

    def __init__(self, relay: Relay, directories: dict[Location, Path]) -> None:
        self.options = relay.options
        self.directories = directories
        self.seen: set[tuple[str, str]] = set()
        self.unlisted: set[str] = set()

    def add_files(self) -> None:
        def find_unlisted() -> set[str]:
            unlisted = set()
            for location, directory in self.directories.items():
                for parent, directory_names, file_names in os.walk(directory):
                    for name in (*directory_names, *file_names):
                        path = str(Path(parent, name).relative_to(directory))
                        if (file := find_file(location, path)) is None:
                            unlisted.add(f"{location.value}: {path}")
                        else:
                            self.seen.add((location.value, file.relative_path))
            return unlisted

        with contextlib.suppress(AssertionError):
            wait_until(lambda: not find_unlisted(), "temporary files to disappear", deadline_s=10)
            return
        self.unlisted |= find_unlisted()

    def add_sqlite_tables(self) -> None:
        for database in DATABASES:
            directory = self.directories.get(database.location)
            if directory is not None and (path := directory / database.relative_path).exists():
                listed = name_tables([database.schema, *database.additions])
                tables = read_sqlite_tables(path)
                self.seen |= {(database.location.value, f"{database.relative_path}: {name}") for name in tables}
                self.unlisted |= {f"{database.name}: {name}" for name in tables - listed}

    def add_queues(self, kind: str, names: list[str], entries: list[StoredItem]) -> None:
        for name in names:
            found = {(kind, entry.name) for entry in entries if matches(entry.name, name, self.options)}
            self.seen |= found
            if not found:
                self.unlisted.add(f"{kind}: {name}")

    def list_expected_files(self) -> set[tuple[str, str]]:
        """Return the files and SQLite tables that the catalogue has for the relay's directories."""
        expected = {(file.location, file.relative_path) for file in catalogue.FILES}
        for database in DATABASES:
            tables = name_tables([database.schema, *database.additions])
            expected |= {(database.location, f"{database.relative_path}: {name}") for name in tables}
        return {(location.value, name) for location, name in expected if location in self.directories}


@contextlib.contextmanager
def exercised_relay(directory: Path, address: str, **options: object):
    """Start a relay with every feature on, use them all, and yield it with its inventory."""
    with contextlib.ExitStack() as stack:
        dns, tokens = stack.enter_context(running_dns(ZONES)), stack.enter_context(TokenServer())
        tokens.rotates = True
        provider = stack.enter_context(ProviderSink(tokens))
        provider.ca.cert_pem.write_to_path(directory / "ca.pem")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        provider.ca.issue_cert("mta-sts.example.com").configure_cert(context)
        policies = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), PolicyHandler))
        policies.socket = context.wrap_socket(policies.socket, server_side=True)
        threading.Thread(target=policies.serve_forever, daemon=True).start()
        stack.callback(policies.shutdown)
        (directory / "sitecustomize.py").write_text(
            SITECUSTOMIZE.format(port=policies.server_port, timeout_s=MAX_WAIT_S)
        )

        directories = {location: directory / location.name.lower() for location in Location}
        if not address.startswith("embedded:"):
            del directories[Location.EMBEDDED_QUEUE]
        for path in directories.values():
            path.mkdir()
        sink = Sink(directory, "--rule", "rcpt to=later@*: 451 4.2.0 try again later")
        directories[Location.TRIAL] = sink.maildir
        queues = "outbox inbox local reports refused results success failure retry feedback dsn tls-reports dead"
        relay = Relay(
            directory, address, **{f"rabbitmq-{name}": name for name in queues.split()}, **options,
            data_directory=directories[Location.DATA], run_directory=directories[Location.RUN],
            storage_address=f"dir://{directories[Location.MESSAGE_STORE]}", storage_threshold="10KB",
            storage_max_size="1GB",
            spool_directory=directories[Location.SPOOL], spool_fail_directory=directories[Location.FAILED_SPOOL],
            spool_remove="false", smtp_sink_directory=sink.maildir, smtp_archive="archive", storage_queues="review",
            application_log=f"stderr,{directories[Location.LOG]}/mtaq.log",
            smtp_auth="hardcoded://ada:secret", smtp_auth_plaintext_range="127.0.0.0/8",
            www_port=free_port(), www_auth="hardcoded://ada:secret", www_roles="ada=admin",
            dns_nameserver=f"127.0.0.1:{dns.port}", delivery_port=sink.port, delivery_allow_private="true",
            delivery_tls_policies="mta-sts", smtp_default_ips="127.0.0.1", alert_interval=1,
            feedback_address="bounces@feedback.example.org", feedback_suppress="true",
            unsubscribe_url="https://feedback.example.org/unsubscribe", unsubscribe_port=free_port(),
            smarthost=provider.address, smarthost_username=USER, smarthost_oauth2_token_url=tokens.url,
            smarthost_oauth2_client_id="id", smarthost_oauth2_client_secret=tokens.client_secret,
            smarthost_oauth2_refresh_token=tokens.refresh_token,
        )  # fmt: skip
        python_path = os.pathsep.join(filter(None, [str(directory), os.environ.get("PYTHONPATH")]))
        relay.environment = {"SSL_CERT_FILE": str(directory / "ca.pem"), "PYTHONPATH": python_path}
        relay.write_configuration()
        prepare_docker_volume(directories[Location.DATA], directory / "old")
        for rule in RULES:
            run(relay, *rule.split())
        token = json.loads(run(relay, "token", "make", "shop", "--scope", "send", "--json"))["token"]
        for program in (sink, relay):
            stack.callback(program.cleanup)
            program.start()
        relay.wait_ready()

        use_smtp(relay)
        use_spool(directories[Location.SPOOL], directories[Location.FAILED_SPOOL])
        use_console(relay, token)
        use_outbox(relay, sink, provider)
        use_script(relay, directory / "script.py")
        wait_until((directories[Location.DATA] / catalogue.ALERTS).exists, "the health assessment")
        yield relay, Inventory(relay, directories)


def run(relay: Relay, *arguments: str) -> str:
    result = run_cli(*arguments, "--config", str(relay.configuration))
    assert result.returncode == 0, (arguments, result.stderr)
    return result.stdout


def prepare_docker_volume(data_directory: Path, old_volume: Path) -> None:
    (old_volume / catalogue.HISTORY).mkdir(parents=True)
    import_old_volume(data_directory, old_volume)
    create_console_user(data_directory)


def use_smtp(relay: Relay) -> None:
    """Fail to log in, and then submit a large message under a quota."""
    with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
        client.ehlo()
        assert client.docmd("AUTH", "PLAIN AGFkYQB3cm9uZw==")[0] == 535
        client.login("ada", "secret")
        client.sendmail(
            "ada@example.org", ["bob@example.com", "ann@example.org"], "Subject: large\n\n" + "x\n" * 20_000
        )


def use_spool(spool: Path, failed: Path) -> None:
    (spool / "good").write_text("From: ada@example.org\nTo: bob@example.com\n\nhello\n")
    (spool / "bad").write_text("Subject: no recipient\n\nhello\n")
    (spool / "link").symlink_to("good")  # stays where it is
    wait_until(lambda: (spool / "done" / "good").exists() and any(failed.iterdir()), "the spool files to be read")


def use_console(relay: Relay, token: str) -> None:
    """Log in and out, and inject a message with a token and an idempotency key."""
    url = f"http://127.0.0.1:{relay.options['www-port']}"
    with httpx.Client(base_url=url, timeout=MAX_WAIT_S, trust_env=False) as http:
        assert http.post("/login", data={"user": "ada", "password": "secret"}).status_code == 303
        assert http.post("/logout").status_code == 303
        message = {"envelope": "ada@example.org", "recipient": "api@example.com", "mime": "Subject: hi\r\n\r\nhi\r\n"}
        headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": "one"}
        wait_until(lambda: http.post("/api/v1/inject", json=message, headers=headers).is_success, "the API to accept")


def use_outbox(relay: Relay, sink: Sink, provider: ProviderSink) -> None:
    """Deliver, defer, cancel, suppress, dead-letter and bounce mail, directly and through an OAuth2 smarthost."""
    mail = {"envelope": "ada@example.org", "mime": "From: ada@example.org\r\nSubject: hi\r\n\r\nhi\r\n"}
    with connect(str(relay.options["rabbitmq-address"])) as queues:
        queues.publish("outbox", mail | {"recipient": "bob@example.com", "idempotency-key": "one", "list": "news"})
        queues.publish("outbox", mail | {"recipient": "later@example.com", "tags": ["spring"]})
        queues.publish("outbox", mail | {"recipient": "gone@example.com", "queues": {"failure": "review"}})
        queues.publish("outbox", mail | {"recipient": "you@example.net"})
        queues.publish("outbox", {"recipient": ["invalid"]})
    return_path, content = receive(sink, "bob@example.com")
    with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
        client.sendmail("", [return_path], dsn("bob@example.com", content))
    wait_until(lambda: provider.mail, "mail at the smarthost")
    for event in ("delivery.deferred", "delivery.failed", "feedback.suppressed"):
        wait_until(lambda event=event: relay.events(event), event)
    for queue in ("dead", "review"):
        wait_until(
            lambda queue=queue: run_cli("queue", "peek", queue, "--json", "--config", str(relay.configuration)).stdout,
            queue,
        )
    run(relay, "cancel", "tag:spring", "--yes")


def use_script(relay: Relay, path: Path) -> None:
    """Run ``mtaq script`` until a message waits in one of its retry queues."""
    path.write_text("def handle(message):\n    raise LookupError\n")
    with connect(str(relay.options["rabbitmq-address"])) as queues:
        queues.publish("inbox", {"recipient": "bob@example.com", "mime": "Subject: hi\r\n\r\nhi\r\n"})
    command = [sys.executable, "-m", "mtaq", "script", str(path), "--config", str(relay.configuration)]
    with subprocess.Popen(command) as script:
        try:
            wait_until(lambda: "LookupError" in run(relay, "status"), "the script to fail")
        finally:
            script.terminate()


def check(relay: Relay, inventory: Inventory, expected: set[tuple[str, str]]) -> None:
    """Add the files of the running relay and those that it writes when it stops, and compare with *expected*."""
    inventory.add_files()
    assert relay.stop() == 0
    inventory.add_files()
    inventory.add_sqlite_tables()
    assert inventory.unlisted == set(), "add these to mtaq/storage/catalogue.py"
    missing = {(kind, name) for kind, name in expected - inventory.seen if name not in NEVER_SEEN}
    assert missing == set(), "these are in the catalogue, but the relay did not create them"


@pytest.mark.real_startup
def test_single_host_stores_exactly_what_the_catalogue_lists(tmp_path):
    with exercised_relay(tmp_path, f"embedded://{tmp_path}/embedded_queue") as (relay, inventory):
        queues = [queue for queue in catalogue.QUEUES if queue.is_embedded]
        path = inventory.directories[Location.EMBEDDED_QUEUE] / catalogue.QUEUE_DB
        with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=MAX_WAIT_S)) as connection:
            inventory.add_queues("queue", [name for (name,) in connection.execute("SELECT name FROM queues")], queues)
        expected = {(kind, name) for kind, name in inventory.list_expected_files() if name not in CLUSTER_ONLY}
        check(relay, inventory, expected | {("queue", queue.name) for queue in queues})


@pytest.mark.real_startup
def test_cluster_host_stores_exactly_what_the_catalogue_lists(tmp_path, rabbitmq, postgresql):
    database = postgresql.create_database()
    options = {"database_address": database, "rabbitmq_exchange": "mail", "cluster_exchange": "cluster"}
    with exercised_relay(tmp_path, rabbitmq.address, **options) as (relay, inventory):
        expected = {item for item in inventory.list_expected_files() if not item[1].startswith(SINGLE_HOST_ONLY)}
        for kind in ("queue", "exchange"):
            entries = [queue for queue in catalogue.QUEUES if queue.is_exchange == (kind == "exchange")]
            rows = json.loads(rabbitmq.ctl(f"list_{kind}s", "name", "--formatter=json"))
            built_in = r"|amq\.(direct|fanout|headers|match|topic|rabbitmq\..*)"
            inventory.add_queues(
                kind, [row["name"] for row in rows if not re.fullmatch(built_in, row["name"])], entries
            )
            expected |= {(kind, entry.name) for entry in entries}
        check(relay, inventory, expected)
    with psycopg.connect(database) as connection:
        tables = connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = current_schema()")
        assert {name for (name,) in tables} == name_tables(catalogue.POSTGRESQL)
