"""A process's connections to the cluster's PostgreSQL database.

Nothing depends on session state, so a transaction-pooling PgBouncer works. Mail must keep flowing during an outage, so
every call has a deadline, and calls fail immediately until a background task has reconnected. A read-only server, such
as a standby during a failover, counts as an outage.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import select
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from mtaq.model.errors import ConfigError, MtaqError
from mtaq.model.extras import describe_missing_extra
from mtaq.net.descriptors import shut_down_socket
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.telemetry.event_types import CLUSTER_LOST, CLUSTER_RESTORED, CLUSTER_STATEMENT_FAILED
from mtaq.telemetry.events import EventLog

if TYPE_CHECKING:
    from psycopg import AsyncConnection

#: Default deadline for a statement or transaction, and the timeout for connecting.
TIMEOUT_S = 5
RECONNECT_INTERVAL_S = 1.0
MAX_CONNECTIONS = 3
#: A connection that is unused for this long is closed, unless it is the most recently used one.
MAX_IDLE_S = 30.0
#: While statements keep timing out, as on a locked table, the pause before reconnecting doubles up to this.
MAX_BACKOFF_S = 16.0

_CONFIG_KEY = "database-address"
_SCHEMA_LOCK = 0x6D746172
_UNDEFINED_TABLE, _UNDEFINED_FUNCTION, _READ_ONLY = "42P01", "42883", "25006"
_CANCEL_TIMEOUT_S = 1.0
_BACKOFF_RESET_S = 60.0
_TIMEOUT_REASON = "a statement timed out: the server is unreachable or overloaded, or a table is locked"
_find_connection_limit = re.compile("too many (?:clients|connections)|connection slots are|no more connections").search
_parse_create = re.compile(r"CREATE [A-Z ]*?(?:IF NOT EXISTS|FUNCTION) (\w+)").match


class DatabaseUnavailable(MtaqError):
    """A statement failed or timed out. If the connection broke, it may still have been committed."""


def is_connection_limit(reason: str) -> bool:
    """Return whether an error says that the server, user, database or pooler allows no more connections.

    The driver gives no SQLSTATE for a failed connection, so this works only if the server's messages are in English.
    """
    return _find_connection_limit(reason) is not None


def parse_postgresql_address(address: str) -> dict[str, Any]:
    """Return the libpq connection parameters for *address*.

    Raises:
        ConfigError: The driver is not installed or the address is invalid.
    """
    try:
        import psycopg
        from psycopg.conninfo import conninfo_to_dict
    except ImportError as error:
        raise ConfigError(describe_missing_extra("postgresql"), key=_CONFIG_KEY) from error
    # Without the encoding, a SQL_ASCII database returns text as bytes.
    defaults = {
        "connect_timeout": TIMEOUT_S,
        "application_name": "mtaq",
        "client_encoding": "utf8",
        "target_session_attrs": "read-write",
    }
    try:
        return defaults | conninfo_to_dict(address)
    except psycopg.ProgrammingError:
        # The driver's message contains the address, including the password.
        raise ConfigError(
            "invalid address; expected postgresql://user:password@host:port/database", key=_CONFIG_KEY
        ) from None


class SharedDatabase:
    """A small pool of connections, opened on first use.

    Args:
        events: Receives outages and failed statements; ``None`` for a command, which reports errors itself.

    Raises:
        ConfigError: As for ``parse_postgresql_address``.
    """

    def __init__(self, address: str, events: EventLog | None = None) -> None:
        self._parameters = parse_postgresql_address(address)
        import psycopg

        self._driver = psycopg
        self._events = events
        self._schema_statements: list[str] = []
        self._applied_statement_count = 0
        self._idle_connections: list[tuple[AsyncConnection[Any], float]] = []  # with the loop time of their last use
        self._idle_timer: asyncio.TimerHandle | None = None
        self._connection_slots = asyncio.Semaphore(MAX_CONNECTIONS)
        self._outage_reason: str | None = None
        self._tasks = BackgroundTasks(events)
        self._backoff_s, self._timed_out_at = 0.0, -math.inf
        self._logged_sqlstates: set[str | None] = set()

    @property
    def is_available(self) -> bool:
        """Whether the database is believed to be reachable; false during a known outage."""
        return self._outage_reason is None

    def add_schema(self, *statements: str) -> None:
        """Register idempotent DDL statements, which run before the next query.

        A ``CREATE`` statement is skipped if its object exists, so a changed function needs a new name.
        """
        self._schema_statements += [statement for statement in statements if statement not in self._schema_statements]

    async def query(
        self, sql: str, parameters: Sequence[Any] | Mapping[str, Any] | None = None, *, timeout_s: float = TIMEOUT_S
    ) -> list[tuple[Any, ...]]:
        """Run one statement in its own transaction, and return its rows, if any.

        Raises:
            DatabaseUnavailable: The statement failed or timed out.
        """
        async with self._borrow_connection(timeout_s) as connection:
            cursor = await connection.execute(sql.encode(), parameters)
            return await cursor.fetchall() if cursor.rownumber is not None else []

    @contextlib.asynccontextmanager
    async def transaction(self, *, timeout_s: float = TIMEOUT_S) -> AsyncIterator[AsyncConnection[Any]]:
        """Run the block in a transaction, which is rolled back if the block raises.

        Raises:
            DatabaseUnavailable: A statement failed, or the block timed out.
        """
        async with self._borrow_connection(timeout_s) as connection, connection.transaction():
            await _set_transaction_timeout(connection, timeout_s)
            yield connection

    async def close(self) -> None:
        """Close all connections. Later calls fail."""
        self._outage_reason = "the connection is closed"
        await self._tasks.stop()
        self._close_idle()

    @contextlib.asynccontextmanager
    async def _borrow_connection(self, timeout_s: float) -> AsyncIterator[AsyncConnection[Any]]:
        """Borrow a pooled connection, enforce the deadline, and convert driver errors to ``DatabaseUnavailable``."""
        async with self._connection_slots:
            if self._outage_reason is not None:
                raise DatabaseUnavailable(self._outage_reason)
            connection, initial_cancellation_count = None, _count_cancellations()
            timed_out = asyncio.Event()
            try:
                connection = self._take_idle_connection() or await self._connect()
                timer = asyncio.get_running_loop().call_later(timeout_s, self._time_out, connection, timed_out)
                try:
                    if self._applied_statement_count < len(self._schema_statements):
                        await self._apply_schema(connection)
                    yield connection
                finally:
                    timer.cancel()
                if timed_out.is_set():  # a commit that is cancelled while it waits for a standby reports success
                    raise DatabaseUnavailable(_TIMEOUT_REASON)
            except self._driver.Error as error:
                # The primary message leaves out the row's values, which may be personal data.
                reason = " ".join((error.diag.message_primary or str(error)).split())
                if timed_out.is_set():
                    reason = _TIMEOUT_REASON
                elif connection is None or connection.closed or error.sqlstate == _READ_ONLY:
                    self._start_outage(reason)
                else:
                    self._handle_statement_error(error.sqlstate, reason)
                if _count_cancellations() > initial_cancellation_count:  # the error took the cancellation's place
                    raise asyncio.CancelledError from error
                raise DatabaseUnavailable(reason) from error
            finally:
                if connection is not None:
                    self._release(connection, is_reusable=not timed_out.is_set())

    def _time_out(self, connection: AsyncConnection[Any], timed_out: asyncio.Event) -> None:
        timed_out.set()
        self._tasks.start(self._cancel_statement(connection))
        if self.is_available:
            is_repeated = time.monotonic() - self._timed_out_at < _BACKOFF_RESET_S
            self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S) if is_repeated else RECONNECT_INTERVAL_S
            self._timed_out_at = time.monotonic()
            self._start_outage(_TIMEOUT_REASON, pause_s=self._backoff_s)

    async def _cancel_statement(self, connection: AsyncConnection[Any]) -> None:
        """End a statement on the server too. A backend that waits for a lock does not notice a closed socket."""
        try:
            with contextlib.suppress(self._driver.Error, TimeoutError):
                async with asyncio.timeout(_CANCEL_TIMEOUT_S):
                    await connection.cancel_safe()
        finally:
            _abort_connection(connection)

    def _take_idle_connection(self) -> AsyncConnection[Any] | None:
        """Return an idle connection, discarding those that the server closed, for example by restarting."""
        while self._idle_connections:
            connection, _ = self._idle_connections.pop()
            poller = select.poll()
            poller.register(connection.fileno(), select.POLLIN)
            if not poller.poll(0):
                return connection
            connection.pgconn.finish()
        return None

    async def _connect(self) -> AsyncConnection[Any]:
        # Disable prepared statements: a connection pooler may run each transaction on a different backend.
        return await self._driver.AsyncConnection.connect(**self._parameters, autocommit=True, prepare_threshold=None)

    def _release(self, connection: AsyncConnection[Any], *, is_reusable: bool) -> None:
        is_idle = connection.pgconn.transaction_status == self._driver.pq.TransactionStatus.IDLE
        if is_reusable and is_idle and self.is_available:
            self._idle_connections.append((connection, asyncio.get_running_loop().time()))
            if self._idle_timer is None:
                self._close_unused()
        else:
            connection.pgconn.finish()

    def _close_unused(self) -> None:
        """Close the connections that only a burst needed, and schedule the next check."""
        loop, idle_connections, self._idle_timer = asyncio.get_running_loop(), self._idle_connections, None
        while len(idle_connections) > 1:
            if (closes_at := idle_connections[0][1] + MAX_IDLE_S) > loop.time():
                self._idle_timer = loop.call_at(closes_at, self._close_unused)
                return
            idle_connections.pop(0)[0].pgconn.finish()

    async def _apply_schema(self, connection: AsyncConnection[Any]) -> None:
        """Run the new DDL statements. Each gets its own transaction, to avoid deadlocks with other processes."""
        statement_count = len(self._schema_statements)
        for statement in self._schema_statements[self._applied_statement_count : statement_count]:
            # Even with IF NOT EXISTS, PostgreSQL demands ownership and takes a lock that blocks writers.
            if match := _parse_create(statement):
                query = "SELECT WHERE to_regclass(%(name)s) IS NOT NULL OR to_regproc(%(name)s) IS NOT NULL"
                if (await connection.execute(query, {"name": match[1]})).rowcount:
                    continue
            # Without the advisory lock, concurrent CREATE ... IF NOT EXISTS statements conflict.
            prelude = f"SELECT pg_advisory_xact_lock({_SCHEMA_LOCK}); SET LOCAL lock_timeout = '1s'"
            await connection.execute(f"{prelude}; {statement}".encode())
        self._applied_statement_count = statement_count

    def _handle_statement_error(self, sqlstate: str | None, reason: str) -> None:
        if sqlstate in (_UNDEFINED_TABLE, _UNDEFINED_FUNCTION):  # for example, after a restore from an older backup
            self._applied_statement_count = 0
        if self._events is None:
            return
        if sqlstate in self._logged_sqlstates:  # health checks show it for as long as it recurs
            self._events.incidents.add(CLUSTER_STATEMENT_FAILED.name, {"reason": reason})
        else:
            self._logged_sqlstates.add(sqlstate)
            self._events.write(CLUSTER_STATEMENT_FAILED, reason=reason)

    def _start_outage(self, reason: str, *, pause_s: float = 0.0) -> None:
        if self._outage_reason is not None:
            return
        self._outage_reason = reason
        self._close_idle()
        if self._events is not None:
            self._events.write(CLUSTER_LOST, reason=reason)
        self._tasks.keep_running(lambda: self._reconnect(pause_s))

    async def _reconnect(self, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
        while not await self._probe():  # noqa: ASYNC110 - polls a server
            await asyncio.sleep(RECONNECT_INTERVAL_S)
        self._outage_reason = None
        if self._events is not None:
            self._events.write(CLUSTER_RESTORED)

    async def _probe(self) -> bool:
        """Return whether the server is writable. A pooler accepts connections whatever the state of its server."""
        try:
            async with await self._connect() as connection:
                timer = asyncio.get_running_loop().call_later(TIMEOUT_S, _abort_connection, connection)
                try:
                    cursor = await connection.execute("SHOW transaction_read_only")
                    return await cursor.fetchone() == ("off",)
                finally:
                    timer.cancel()
        except (self._driver.Error, OSError):
            return False

    def _close_idle(self) -> None:
        while self._idle_connections:
            self._idle_connections.pop()[0].pgconn.finish()


def _count_cancellations() -> int:
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


async def _set_transaction_timeout(connection: AsyncConnection[Any], timeout_s: float) -> None:
    """Have the server end the transaction if this host is cut off, so that its locks do not block other hosts."""
    await connection.execute(f"SET LOCAL idle_in_transaction_session_timeout = {int(timeout_s * 1000)}".encode())


def _abort_connection(connection: AsyncConnection[Any]) -> None:
    """Make a pending call fail. Cancelling its task would wait for the server, which may be unreachable."""
    if not connection.closed:
        shut_down_socket(connection.fileno())
