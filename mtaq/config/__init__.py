"""Configuration: option definitions, loading and validation, and the generated example file and reference."""

from mtaq.config.addresses import HostPort
from mtaq.config.delivery import DeliverOptions, DnsOptions, Security, TlsPolicyName
from mtaq.config.errors import ConfigErrors
from mtaq.config.inbound import ListenOptions, ReceiveOptions, RelayPolicy, Strictness
from mtaq.config.loading import DEFAULT_PATH, check_merged, load, load_keys
from mtaq.config.process import LogFormat, LogLevel, LogOptions, ProcessOptions
from mtaq.config.queues import Encoding, QueueOptions, QueueType
from mtaq.config.ranges import IpRanges
from mtaq.config.reader import PATH_VARIABLE
from mtaq.config.settings import (
    ChangedKeys,
    RawSettings,
    RawValue,
    Settings,
    changed_keys,
    merge_live,
    split_cpus_between_roles,
)
from mtaq.config.values import DeliveryTimeouts

__all__ = [
    "DEFAULT_PATH",
    "PATH_VARIABLE",
    "ChangedKeys",
    "ConfigErrors",
    "DeliverOptions",
    "DeliveryTimeouts",
    "DnsOptions",
    "Encoding",
    "HostPort",
    "IpRanges",
    "ListenOptions",
    "LogFormat",
    "LogLevel",
    "LogOptions",
    "ProcessOptions",
    "QueueOptions",
    "QueueType",
    "RawSettings",
    "RawValue",
    "ReceiveOptions",
    "RelayPolicy",
    "Security",
    "Settings",
    "Strictness",
    "TlsPolicyName",
    "changed_keys",
    "check_merged",
    "load",
    "load_keys",
    "merge_live",
    "split_cpus_between_roles",
]
