"""A process's connections to the cluster's PostgreSQL database.

Nothing depends on session state, so a transaction-pooling PgBouncer works. Mail must keep flowing during an outage, so
every call has a deadline, and calls fail immediately until a background task has reconnected.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from mtaq.config import Settings
from mtaq.model.errors import ConfigError, MtaqError
from mtaq.model.extras import describe_missing_extra
from mtaq.net.descriptors import shut_down_socket
from mtaq.telemetry.event_types import CLUSTER_LOST, CLUSTER_RESTORED, CLUSTER_STATEMENT_FAILED
from mtaq.telemetry.events import EventLog

if TYPE_CHECKING:
    from psycopg import AsyncConnection

#: Default deadline for a statement or transaction, and the timeout for connecting.
TIMEOUT_S = 5
RECONNECT_INTERVAL_S = 1.0
MAX_CONNECTIONS = 3

_CONFIG_KEY = "database-address"
_SCHEMA_LOCK = 0x6D746172
_UNDEFINED_TABLE = "42P01"


class DatabaseUnavailable(MtaqError):
    """A statement failed or timed out. If the connection broke, it may still have been committed."""


def is_clustered(settings: Settings) -> bool:
    """Return whether hosts share their state, which they do if ``database-address`` is a PostgreSQL URL."""
    return not settings.database_address.startswith("sqlite:")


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
    defaults = {"connect_timeout": TIMEOUT_S, "application_name": "mtaq", "client_encoding": "utf8"}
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
        self._idle_connections: list[AsyncConnection[Any]] = []
        self._connection_slots = asyncio.Semaphore(MAX_CONNECTIONS)
        self._outage_reason: str | None = None
        self._reconnect_task: asyncio.Task[None] | None = None
        self._logged_sqlstates: set[str | None] = set()

    @property
    def is_available(self) -> bool:
        """Whether the database is believed to be reachable; false during a known outage."""
        return self._outage_reason is None

    def add_schema(self, *statements: str) -> None:
        """Register idempotent DDL statements, which run before the next query."""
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
        if self._reconnect_task is not None:
            self._reconnect_task.cancel()
        self._close_idle()

    @contextlib.asynccontextmanager
    async def _borrow_connection(self, timeout_s: float) -> AsyncIterator[AsyncConnection[Any]]:
        """Borrow a pooled connection, enforce the deadline, and convert driver errors to ``DatabaseUnavailable``."""
        async with self._connection_slots:
            if self._outage_reason is not None:
                raise DatabaseUnavailable(self._outage_reason)
            connection, initial_cancellation_count = None, _count_cancellations()
            try:
                connection = self._take_idle_connection() or await self._connect()
                timer = asyncio.get_running_loop().call_later(timeout_s, _abort_connection, connection)
                try:
                    if self._applied_statement_count < len(self._schema_statements):
                        await self._apply_schema(connection)
                    yield connection
                finally:
                    timer.cancel()
            except self._driver.Error as error:
                # The primary message leaves out the row's values, which may be personal data.
                reason = " ".join((error.diag.message_primary or str(error)).split())
                if connection is None or connection.closed:
                    self._start_outage(reason)
                else:
                    self._handle_statement_error(error.sqlstate, reason)
                if (
                    _count_cancellations() > initial_cancellation_count
                ):  # the driver's error took the cancellation's place
                    raise asyncio.CancelledError from error
                raise DatabaseUnavailable(reason) from error
            finally:
                if connection is not None:
                    self._release(connection)

    def _take_idle_connection(self) -> AsyncConnection[Any] | None:
        """Return an idle connection, discarding those that the server closed, for example by restarting."""
        while self._idle_connections:
            connection = self._idle_connections.pop()
            poller = select.poll()
            poller.register(connection.fileno(), select.POLLIN)
            if not poller.poll(0):
                return connection
            connection.pgconn.finish()
        return None

    async def _connect(self) -> AsyncConnection[Any]:
        # Disable prepared statements: a connection pooler may run each transaction on a different backend.
        return await self._driver.AsyncConnection.connect(**self._parameters, autocommit=True, prepare_threshold=None)

    def _release(self, connection: AsyncConnection[Any]) -> None:
        if self.is_available and connection.pgconn.transaction_status == self._driver.pq.TransactionStatus.IDLE:
            self._idle_connections.append(connection)
        else:
            connection.pgconn.finish()

    async def _apply_schema(self, connection: AsyncConnection[Any]) -> None:
        """Run the new DDL statements. Each gets its own transaction, to avoid deadlocks with other processes."""
        statement_count = len(self._schema_statements)
        for statement in self._schema_statements[self._applied_statement_count : statement_count]:
            # Without the lock, concurrent CREATE ... IF NOT EXISTS statements conflict.
            await connection.execute(f"SELECT pg_advisory_xact_lock({_SCHEMA_LOCK}); {statement}".encode())
        self._applied_statement_count = statement_count

    def _handle_statement_error(self, sqlstate: str | None, reason: str) -> None:
        if sqlstate == _UNDEFINED_TABLE:  # for example, after a restore from an older backup
            self._applied_statement_count = 0
        if self._events is not None and sqlstate not in self._logged_sqlstates:
            self._logged_sqlstates.add(sqlstate)
            self._events.write(CLUSTER_STATEMENT_FAILED, reason=reason)

    def _start_outage(self, reason: str) -> None:
        if self._outage_reason is not None:
            return
        self._outage_reason = reason
        self._close_idle()
        if self._events is not None:
            self._events.write(CLUSTER_LOST, reason=reason)
        self._reconnect_task = asyncio.create_task(self._reconnect())

    async def _reconnect(self) -> None:
        while not await self._probe():  # noqa: ASYNC110 - polls a server
            await asyncio.sleep(RECONNECT_INTERVAL_S)
        self._outage_reason = None
        if self._events is not None:
            self._events.write(CLUSTER_RESTORED)

    async def _probe(self) -> bool:
        """Return whether the server answers a query. A pooler accepts connections even while the server is down."""
        try:
            async with await self._connect() as connection:
                timer = asyncio.get_running_loop().call_later(TIMEOUT_S, _abort_connection, connection)
                try:
                    await connection.execute("SELECT 1")
                finally:
                    timer.cancel()
        except (self._driver.Error, OSError):
            return False
        return True

    def _close_idle(self) -> None:
        while self._idle_connections:
            self._idle_connections.pop().pgconn.finish()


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
