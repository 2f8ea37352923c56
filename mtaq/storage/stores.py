"""Opens a process's stores: in local files, or in PostgreSQL if ``database-address`` makes the hosts a cluster.

``open_stores`` is the only place that makes this choice. Each shared store extends the class of its local counterpart,
which is therefore the interface of both. ``tests/unit/storage/contracts/`` holds the contract that they have in common.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import cached_property
from pathlib import Path
from typing import Protocol, Self, TypeVar

from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.storage.api_requests.local import RequestStore
from mtaq.storage.api_requests.shared import SharedRequestStore
from mtaq.storage.history.local import HistoryExchange, history_limits
from mtaq.storage.history.shared import SYNC_INTERVAL_S, HistorySharing, HistorySync
from mtaq.storage.history.table import HistoryTable
from mtaq.storage.limit_shares.store import ShareStore
from mtaq.storage.limit_shares.usage import LimitUsage
from mtaq.storage.logins.local import LoginFailureStore
from mtaq.storage.logins.shared import SharedLoginFailures
from mtaq.storage.postgresql.database import SharedDatabase
from mtaq.storage.postgresql.ip_owners import IpOwners, relay_name
from mtaq.storage.quotas.heartbeats import QuotaHeartbeats
from mtaq.storage.quotas.local import QuotaStore
from mtaq.storage.quotas.shared import SharedQuotaStore
from mtaq.telemetry.events import EventLog


class _Closable(Protocol):
    async def close(self) -> None: ...


_StoreT = TypeVar("_StoreT", bound=QuotaStore | LoginFailureStore | RequestStore)
_ClosableT = TypeVar("_ClosableT", bound=_Closable)


def open_stores(settings: Settings, events: EventLog | None = None) -> Stores:
    """Return the stores of one process or command. No file or connection is opened until a store is.

    Args:
        events: Receives database outages; ``None`` for a command, which reports errors itself.
    """
    return SharedStores(settings, events) if settings.is_cluster else Stores(settings, events)


class Stores:
    """Opens and owns the stores of a single host. A process opens those that it needs, and then calls ``start``.

    In a cluster, the ``open_`` methods raise ``ConfigError`` if the driver is not installed or the address is invalid.

    Attributes:
        is_cluster: Only for the features that a single host does not have, such as the console's list of hosts.
        history_limits: The limits of the local history directory.
        history_delay_s: How long events take to get from one host's history to another's; 0 if they never do.
    """

    is_cluster = False

    def __init__(self, settings: Settings, events: EventLog | None) -> None:
        self._settings = settings
        self._events = events
        self._data_directory = Path(settings.process.data_directory)
        self._stores: list[QuotaStore | LoginFailureStore | RequestStore] = []
        self._exit_stack = AsyncExitStack()
        self.history_limits = history_limits(settings, is_shared=self.is_cluster)
        self.history_delay_s = SYNC_INTERVAL_S if self.is_cluster and settings.log.history_size else 0.0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def start(self) -> None:
        """Start the background tasks of the quotas, failed logins and API requests."""
        for store in self._stores:
            store.start()

    async def close(self) -> None:
        """Close the stores in the reverse order of their opening, and then the database."""
        await self._exit_stack.aclose()

    def open_pair(self, local: Callable[[], _ClosableT], shared: Callable[[SharedDatabase], _ClosableT]) -> _ClosableT:
        """Open the right one of two stores that only one service needs to import. The caller starts it."""
        store = local()
        self._exit_stack.push_async_callback(store.close)
        return store

    def open_quotas(
        self, broker: Broker | None = None, *, has_quotas: Callable[[], bool] = lambda: False
    ) -> QuotaStore:
        """Open the sender quotas. A process that charges them must pass its *broker*; see ``SharedQuotaStore``."""
        return self._own(QuotaStore(self._data_directory))

    def open_login_failures(self, service: str, *, window_s: float) -> LoginFailureStore:
        """Open the failed logins of one service."""
        return self._own(LoginFailureStore())

    def open_api_requests(self) -> RequestStore:
        """Open the API requests that have an ``Idempotency-Key``."""
        return self._own(RequestStore(self._data_directory, ttl_s=self._settings.deliver.idempotency_ttl))

    def open_history_exchange(self, events: EventLog, *, is_console: bool = False) -> HistoryExchange:
        """Open the exchange of history with other hosts. It runs in a thread, which the caller starts and closes."""
        return HistoryExchange()

    async def read_limit_usage(self, local_usage: LimitUsage) -> LimitUsage:
        """Return the relay's usage of the delivery limits, given this instance's.

        Raises:
            DatabaseUnavailable: The other hosts' usage cannot be read.
        """
        return local_usage

    def open_history_sync(self) -> HistorySync | None:
        """Open the shared history for a one-off upload or download; ``None`` if the history is not shared."""
        return None

    def open_ip_owners(self) -> IpOwners | None:
        """Open the table of which host owns each source IP; ``None`` if the relay is limited to one host."""
        return None

    def open_database(self) -> SharedDatabase | None:
        """Open the cluster's database for a diagnostic query; ``None`` if there is no cluster."""
        return None

    def _own(self, store: _StoreT) -> _StoreT:
        self._stores.append(store)
        self._exit_stack.push_async_callback(store.close)
        return store


class SharedStores(Stores):
    """The ``Stores`` of a host in a cluster."""

    is_cluster = True

    @cached_property
    def _database(self) -> SharedDatabase:
        database = self._connect()
        self._exit_stack.push_async_callback(database.close)
        return database

    def _connect(self) -> SharedDatabase:
        return SharedDatabase(self._settings.database_address, self._events)

    def open_pair(self, local: Callable[[], _ClosableT], shared: Callable[[SharedDatabase], _ClosableT]) -> _ClosableT:
        """See ``Stores.open_pair``."""
        store = shared(self._database)
        self._exit_stack.push_async_callback(store.close)
        return store

    def open_quotas(
        self, broker: Broker | None = None, *, has_quotas: Callable[[], bool] = lambda: False
    ) -> QuotaStore:
        """See ``Stores.open_quotas``."""
        exchange = self._settings.state.cluster_exchange
        heartbeats = QuotaHeartbeats(broker, exchange) if broker is not None and exchange else None
        return self._own(
            SharedQuotaStore(self._data_directory, self._database, has_quotas=has_quotas, heartbeats=heartbeats)
        )

    def open_login_failures(self, service: str, *, window_s: float) -> LoginFailureStore:
        """See ``Stores.open_login_failures``."""
        return self._own(SharedLoginFailures(self._database, service, window_s=window_s))

    def open_api_requests(self) -> RequestStore:
        """See ``Stores.open_api_requests``."""
        ttl_s = self._settings.deliver.idempotency_ttl
        return self._own(SharedRequestStore(self._data_directory, self._database, ttl_s=ttl_s))

    def open_history_exchange(self, events: EventLog, *, is_console: bool = False) -> HistoryExchange:
        """See ``Stores.open_history_exchange``. The thread has its own event loop, and so its own connections."""
        if is_console and not self.history_delay_s:  # without a history, only the supervisor cleans up the table
            return HistoryExchange()
        return HistorySharing(self._settings, self._connect(), events, is_console=is_console)

    async def read_limit_usage(self, local_usage: LimitUsage) -> LimitUsage:
        """See ``Stores.read_limit_usage``."""
        return await ShareStore(self._database).read_usage()

    def open_history_sync(self) -> HistorySync | None:
        """See ``Stores.open_history_sync``."""
        return HistorySync(self._settings, HistoryTable(self._database)) if self.history_delay_s else None

    def open_ip_owners(self) -> IpOwners | None:
        """See ``Stores.open_ip_owners``."""
        relay = relay_name(self._settings)
        return None if relay is None else IpOwners(self._database, relay)

    def open_database(self) -> SharedDatabase | None:
        """See ``Stores.open_database``."""
        return self._database
