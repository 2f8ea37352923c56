"""Configuration: option definitions, loading and validation, and the generated example file and reference."""

from mtaq.config.delivery import DeliverOptions, Security, TlsPolicyName
from mtaq.config.errors import ConfigErrors
from mtaq.config.inbound import ReceiveOptions
from mtaq.config.loading import DEFAULT_PATH, check_merged, load, load_keys
from mtaq.config.reader import PATH_VARIABLE
from mtaq.config.settings import Settings, changed_keys, merge_live, split_cpus_between_roles
from mtaq.config.values import DeliveryTimeouts

__all__ = [
    "DEFAULT_PATH",
    "PATH_VARIABLE",
    "ConfigErrors",
    "DeliverOptions",
    "DeliveryTimeouts",
    "ReceiveOptions",
    "Security",
    "Settings",
    "TlsPolicyName",
    "changed_keys",
    "check_merged",
    "load",
    "load_keys",
    "merge_live",
    "split_cpus_between_roles",
]
