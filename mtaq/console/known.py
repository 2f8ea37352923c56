"""The console's current view of the system, from which responses are built."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from mtaq.config import Settings
from mtaq.console.ends import EndingSoon
from mtaq.console.history_reader import HistoryReader
from mtaq.console.limits import Gauges, current
from mtaq.console.queue_watch import QueueWatch
from mtaq.console.traffic import SILENT_S, Process, Traffic
from mtaq.state.entry import Entry


@dataclass
class Known:
    """The data sources shared by the console's modules.

    Attributes:
        traffic: Counters reported by the processes.
        queues: Queue depths.
        history: Statistics from the message history.
        resources: Certificate expiry and disk space.
        rules: Rules by type, refreshed every few seconds.
        site_ranking: The time and result of the last ``sites.rank_sites``.
    """

    settings: Settings
    traffic: Traffic
    queues: QueueWatch
    history: HistoryReader
    ends: EndingSoon
    entries: Mapping[str, Sequence[Entry]] = field(default_factory=dict)
    busiest: tuple[int, list[str]] = (0, [])
    _gauges: Gauges | None = None

    def gauges(self) -> Gauges | None:
        """Return the shared usage counters of delivery limits, or ``None`` if they cannot be read."""
        self._gauges = current(self._gauges, self.settings)
        return self._gauges

    def workers(self, now: int) -> list[Process]:
        """Return this instance's mail workers that have reported recently."""
        found = self.traffic.nodes(now).get(self.settings.process.server_id, [])
        return [process for process in found if process.broker is not None and now - process.seen_at <= SILENT_S]

    def is_silent(self, node: str, now: int) -> bool:
        """Return whether no process of *node* has reported recently."""
        return all(now - process.seen_at > SILENT_S for process in self.traffic.nodes(now).get(node, []))

    def broker_name(self) -> str:
        """Return the broker's display name."""
        is_embedded = self.settings.queues.rabbitmq_address[0].startswith("embedded:")
        return "The queue" if is_embedded else "RabbitMQ"
