"""The validated configuration.

Settings are built from raw text values only, so the supervisor can pass them to its workers through a pipe.
``mtaq.config.loading`` reads and validates them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, cast
from urllib.parse import quote

from mtaq.config.console import ConsoleOptions
from mtaq.config.delivery import DeliverOptions, DnsOptions
from mtaq.config.option import Option
from mtaq.config.process import LogOptions, ProcessOptions, cpu_count
from mtaq.config.queues import QueueOptions
from mtaq.config.reception import ListenOptions, ReceiveOptions
from mtaq.config.spool import SpoolOptions
from mtaq.config.state import StateOptions
from mtaq.config.storage import StorageOptions
from mtaq.config.table import OPTIONS, SECTION_OPTIONS, SECTIONS

Raw = dict[str, Any]
"""The JSON-serializable form of ``Settings``. Contains secrets: never log it or put it on a command line."""


class Given(NamedTuple):
    """The unparsed value of one ``key`` or ``key@port``.

    Attributes:
        text: The value as written.
        origin: ``file:line``, ``environment`` or ``command line``.
    """

    text: str
    origin: str


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The effective configuration, with one attribute per section.

    Attributes:
        reception: Inbound SMTP options without per-port overrides; prefer ``receive(port)``.
        state: Rule database options; use ``database_address`` for the effective location.
        ports: Inbound SMTP options of the ports that have overrides.
        raw_values: The explicitly set values, by ``key`` or ``key@port``. Contains secrets.
        warnings: Configuration warnings, one line each.
    """

    listen: ListenOptions
    reception: ReceiveOptions
    spool: SpoolOptions
    queues: QueueOptions
    storage: StorageOptions
    deliver: DeliverOptions
    dns: DnsOptions
    state: StateOptions
    process: ProcessOptions
    log: LogOptions
    console: ConsoleOptions
    ports: Mapping[int, ReceiveOptions]
    given: Mapping[str, Given]
    warnings: tuple[str, ...] = ()

    def receive(self, port: int) -> ReceiveOptions:
        """Return the inbound SMTP options for *port*, with overrides applied."""
        return self.ports.get(port, self.reception)

    @property
    def database_address(self) -> str:
        """The URL of the rule database."""
        return self.state.database_address or f"sqlite://{quote(self.process.data_directory.rstrip('/'))}/mtaq.db"

    @property
    def notices_are_usual(self) -> bool:
        """Whether ``rabbitmq-dsn`` is unset. An empty value counts as set."""
        return "rabbitmq-dsn" not in self.given

    @property
    def notice_queue(self) -> str | None:
        """The queue for generated DSNs, or ``None`` if they are disabled.

        Failures must be reported somewhere (RFC 5321 §6.1), so this defaults to the outbox unless a result queue
        receives them.
        """
        queues = self.queues
        if not self.notices_are_usual:
            return queues.rabbitmq_dsn
        return None if queues.rabbitmq_failure or queues.rabbitmq_results else queues.rabbitmq_outbox

    @property
    def origins(self) -> dict[str, str]:
        """Where each value came from: key → ``default``, ``file:line``, ``environment`` or ``command line``."""
        return dict.fromkeys(OPTIONS, "default") | {name: given.origin for name, given in self.given.items()}

    def to_raw(self) -> Raw:
        """Serialize the settings for a worker process. The result contains secrets."""
        return {"given": {name: list(given) for name, given in self.given.items()}, "warnings": list(self.warnings)}

    @classmethod
    def from_raw(cls, raw: Raw) -> Settings:
        """Rebuild settings from the output of ``to_raw``, without validating them again."""
        return build({name: Given(*given) for name, given in raw["given"].items()}, tuple(raw["warnings"]))


class ChangedKeys(NamedTuple):
    """The keys that differ between two configurations.

    Attributes:
        live: Keys that take effect on reload.
        restart: Keys that require a restart.
    """

    live: tuple[str, ...]
    restart: tuple[str, ...]


def build(given: Mapping[str, Given], warnings: tuple[str, ...] = ()) -> Settings:
    """Build settings from already validated raw values."""
    values = {row.attribute: _parsed(row, given.get(row.key)) for row in OPTIONS.values()}
    parts = {
        name: section(**{row.attribute: values[row.attribute] for row in SECTION_OPTIONS[name]})
        for name, section in SECTIONS.items()
    }
    ports = _per_port(parts["reception"], given)
    return Settings(**parts, ports=ports, given=dict(given), warnings=warnings)


def _parsed(row: Option, given: Given | None) -> Any:
    return row.parser(row.default_text if given is None else given.text)


def _per_port(reception: ReceiveOptions, given: Mapping[str, Given]) -> dict[int, ReceiveOptions]:
    overrides: dict[int, dict[str, Any]] = {}
    for name, value in given.items():
        key, _, port = name.partition("@")
        if port:
            overrides.setdefault(int(port), {})[OPTIONS[key].attribute] = OPTIONS[key].parser(value.text)
    return {port: replace(reception, **values) for port, values in overrides.items()}


def changed_keys(old: Settings, new: Settings) -> ChangedKeys:
    """Return the changed keys, grouped by whether they require a restart."""
    names = [name for name in _names(old, new) if _value(old, name) != _value(new, name)]
    live = tuple(name for name in names if _is_live(name))
    return ChangedKeys(live, tuple(name for name in names if not _is_live(name)))


def merge_live(running: Settings, new: Settings) -> Settings:
    """Return *new*, but keep the running values of options that require a restart."""
    sources = ((name, new if _is_live(name) else running) for name in _names(running, new))
    return build({name: source.given[name] for name, source in sources if name in source.given}, new.warnings)


def with_shared_processors(settings: Settings) -> Settings:
    """Adjust *settings* for an instance that both receives and delivers.

    Unless ``smtp-threads`` is set, each role gets half the CPUs. Every process has its own broker connections, so
    running more processes than CPUs costs about a quarter of the throughput.
    """
    if "smtp-threads" in settings.given:
        return settings
    half = Given(str(max(1, cpu_count() // 2)), "default")
    return build({**settings.given, "smtp-threads": half}, settings.warnings)


def _names(old: Settings, new: Settings) -> list[str]:
    overridden = {name: None for name in (*old.given, *new.given) if "@" in name}
    return [*OPTIONS, *overridden]


def _is_live(name: str) -> bool:
    return OPTIONS[name.partition("@")[0]].reload


def _value(settings: Settings, name: str) -> object:
    key, _, port = name.partition("@")
    row = OPTIONS[key]
    if port:
        return getattr(settings.receive(int(port)), row.attribute)
    section = next(section for section, rows in SECTION_OPTIONS.items() if row in rows)
    return cast("object", getattr(getattr(settings, section), row.attribute))
