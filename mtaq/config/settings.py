"""The validated configuration.

Settings are built from raw text values only, so the supervisor can pass them to its workers through a pipe.
``mtaq.config.loading`` reads and validates them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, cast
from urllib.parse import quote

from mtaq.config.alerts import AlertOptions
from mtaq.config.console import ConsoleOptions
from mtaq.config.delivery import DeliverOptions, DnsOptions
from mtaq.config.feedback import FeedbackOptions
from mtaq.config.inbound import ListenOptions, ReceiveOptions
from mtaq.config.option import Option
from mtaq.config.process import LogOptions, ProcessOptions, cpu_count, limit_workers
from mtaq.config.queues import QueueOptions
from mtaq.config.spool import SpoolOptions
from mtaq.config.state import StateOptions
from mtaq.config.storage import StorageOptions
from mtaq.config.table import OPTIONS, SECTION_OPTIONS, SECTIONS
from mtaq.storage import catalogue

RawSettings = dict[str, Any]
"""The JSON-serializable form of ``Settings``. Contains secrets: never log it or put it on a command line."""


class RawValue(NamedTuple):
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
    feedback: FeedbackOptions
    dns: DnsOptions
    state: StateOptions
    process: ProcessOptions
    log: LogOptions
    alerts: AlertOptions
    console: ConsoleOptions
    ports: Mapping[int, ReceiveOptions]
    raw_values: Mapping[str, RawValue]
    warnings: tuple[str, ...] = ()

    def receive(self, port: int) -> ReceiveOptions:
        """Return the inbound SMTP options for *port*, with overrides applied."""
        return self.ports.get(port, self.reception)

    @property
    def database_address(self) -> str:
        """The URL of the rule database."""
        directory = quote(self.process.data_directory.rstrip("/"))
        return self.state.database_address or f"sqlite://{directory}/{catalogue.RULES_DB.name}"

    @property
    def is_cluster(self) -> bool:
        """Whether the rule database is one that several hosts can share."""
        return not self.database_address.startswith("sqlite:")

    @property
    def uses_default_dsn_queue(self) -> bool:
        """Whether ``rabbitmq-dsn`` is unset. An empty value counts as set."""
        return "rabbitmq-dsn" not in self.raw_values

    @property
    def dsn_queue(self) -> str | None:
        """The queue for generated DSNs, or ``None`` if they are disabled.

        Failures must be reported somewhere (RFC 5321 §6.1), so this defaults to the outbox unless a result queue
        receives them.
        """
        queues = self.queues
        if not self.uses_default_dsn_queue:
            return queues.rabbitmq_dsn
        return None if queues.rabbitmq_failure or queues.rabbitmq_results else queues.rabbitmq_outbox

    @property
    def origins(self) -> dict[str, str]:
        """Where each value came from: key → ``default``, ``file:line``, ``environment`` or ``command line``."""
        return dict.fromkeys(OPTIONS, "default") | {
            name: raw_value.origin for name, raw_value in self.raw_values.items()
        }

    def to_raw(self) -> RawSettings:
        """Serialize the settings for a worker process. The result contains secrets."""
        return {
            "given": {name: list(raw_value) for name, raw_value in self.raw_values.items()},
            "warnings": list(self.warnings),
        }

    @classmethod
    def from_raw(cls, raw: RawSettings) -> Settings:
        """Rebuild settings from the output of ``to_raw``, without validating them again."""
        return build_settings(
            {name: RawValue(*raw_value) for name, raw_value in raw["given"].items()}, tuple(raw["warnings"])
        )


class ChangedKeys(NamedTuple):
    """The keys that differ between two configurations.

    Attributes:
        live: Keys that take effect on reload.
        restart: Keys that require a restart.
    """

    live: tuple[str, ...]
    restart: tuple[str, ...]


def build_settings(raw_values: Mapping[str, RawValue], warnings: tuple[str, ...] = ()) -> Settings:
    """Build settings from already validated raw values."""
    values = {option.attribute: _parse_value(option, raw_values.get(option.key)) for option in OPTIONS.values()}
    sections = {
        name: section(**{option.attribute: values[option.attribute] for option in SECTION_OPTIONS[name]})
        for name, section in SECTIONS.items()
    }
    ports = _build_port_options(sections["reception"], raw_values)
    return Settings(**sections, ports=ports, raw_values=dict(raw_values), warnings=warnings)


def _parse_value(option: Option, raw_value: RawValue | None) -> Any:
    return option.parser(option.default_text if raw_value is None else raw_value.text)


def _build_port_options(reception: ReceiveOptions, raw_values: Mapping[str, RawValue]) -> dict[int, ReceiveOptions]:
    overrides: dict[int, dict[str, Any]] = {}
    for name, value in raw_values.items():
        key, _, port = name.partition("@")
        if port:
            overrides.setdefault(int(port), {})[OPTIONS[key].attribute] = OPTIONS[key].parser(value.text)
    return {port: replace(reception, **values) for port, values in overrides.items()}


def changed_keys(old: Settings, new: Settings) -> ChangedKeys:
    """Return the changed keys, grouped by whether they require a restart."""
    names = [name for name in _list_option_names(old, new) if _get_value(old, name) != _get_value(new, name)]
    live = tuple(name for name in names if _is_reloadable(name))
    return ChangedKeys(live, tuple(name for name in names if not _is_reloadable(name)))


def merge_live(running_settings: Settings, new: Settings) -> Settings:
    """Return the reloaded settings, but keep the current values of options that require a restart."""
    sources = (
        (name, new if _is_reloadable(name) else running_settings) for name in _list_option_names(running_settings, new)
    )
    return build_settings(
        {name: source.raw_values[name] for name, source in sources if name in source.raw_values}, new.warnings
    )


def split_cpus_between_roles(settings: Settings) -> Settings:
    """Divide the CPUs between receive and delivery workers when one instance runs both.

    Unless ``smtp-threads`` is set, each role gets half the CPUs. Every process has its own broker connections, so
    running more processes than CPUs costs about a quarter of the throughput.
    """
    if "smtp-threads" in settings.raw_values:
        return settings
    default_threads = RawValue(str(max(1, limit_workers(cpu_count()) // 2)), "default")
    return build_settings({**settings.raw_values, "smtp-threads": default_threads}, settings.warnings)


def _list_option_names(old: Settings, new: Settings) -> list[str]:
    per_port_names = {name: None for name in (*old.raw_values, *new.raw_values) if "@" in name}
    return [*OPTIONS, *per_port_names]


def _is_reloadable(name: str) -> bool:
    return OPTIONS[name.partition("@")[0]].reload


def _get_value(settings: Settings, name: str) -> object:
    key, _, port = name.partition("@")
    option = OPTIONS[key]
    if port:
        return getattr(settings.receive(int(port)), option.attribute)
    section = next(section for section, options in SECTION_OPTIONS.items() if option in options)
    return cast("object", getattr(getattr(settings, section), option.attribute))
