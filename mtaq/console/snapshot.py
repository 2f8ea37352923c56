"""The console's current view of the system, from which responses are built."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from mtaq.broker.setup import is_embedded
from mtaq.config import Settings
from mtaq.console.health.expiry import ResourceMonitor
from mtaq.console.mail.history_reader import HistoryReader
from mtaq.console.queues.monitor import QueueMonitor
from mtaq.console.schemas.common import Headline
from mtaq.console.stats.limits import SharedCounters, reopen_if_replaced
from mtaq.console.stats.traffic import SILENT_AFTER_S, ProcessStatus, TrafficStats
from mtaq.rules.rule import Rule
from mtaq.rules.types.sender import has_quotas
from mtaq.storage.quotas.local import QuotaStore
from mtaq.storage.stores import Stores


@dataclass
class ConsoleState:
    """The data sources shared by the console's modules.

    Attributes:
        traffic: Counters reported by the processes.
        queues: Queue depths.
        history: Statistics from the message history.
        resources: Certificate expiry and disk space.
        quotas: The usage of sender quotas.
        rules: Rules by type, refreshed every few seconds.
        site_ranking: The time and result of the last ``sites.rank_sites``.
        complaints: The headline of the latest feedback report.
        settings_in_force: The settings including the relay's reloads; ``None`` before the first health check.
    """

    settings: Settings
    traffic: TrafficStats
    queues: QueueMonitor
    history: HistoryReader
    resources: ResourceMonitor
    stores: Stores
    quotas: QuotaStore = field(init=False)
    rules: Mapping[str, Sequence[Rule]] = field(default_factory=dict)
    site_ranking: tuple[int, list[str]] = (0, [])
    complaints: Headline | None = None
    settings_in_force: Settings | None = None
    _gauges: SharedCounters | None = None

    def __post_init__(self) -> None:
        self.quotas = self.stores.open_quotas(
            self.queues.broker, has_quotas=lambda: has_quotas(self.rules.get("sender_permissions", ()))
        )

    def gauges(self) -> SharedCounters | None:
        """Return the shared usage counters of delivery limits, or ``None`` if they cannot be read."""
        self._gauges = reopen_if_replaced(self._gauges, self.settings)
        return self._gauges

    def workers(self, now: int) -> list[ProcessStatus]:
        """Return this instance's mail workers that reported recently, or the whole cluster's if it has no workers."""
        nodes = self.traffic.nodes(now)
        cluster = [process for node in nodes.values() for process in node] if self.stores.is_cluster else []
        processes = nodes.get(self.settings.process.server_id, cluster)
        return [
            process for process in processes if process.broker is not None and now - process.seen_at <= SILENT_AFTER_S
        ]

    def is_silent(self, node: str, now: int) -> bool:
        """Return whether no process of *node* has reported recently."""
        return all(now - process.seen_at > SILENT_AFTER_S for process in self.traffic.nodes(now).get(node, []))

    def broker_name(self) -> str:
        """Return the broker's display name."""
        return "The queue" if is_embedded(self.settings) else "RabbitMQ"
