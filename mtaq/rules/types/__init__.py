"""The rule types, one per module. Modules in this package are imported and registered automatically."""

from importlib import import_module
from pkgutil import iter_modules

from mtaq.rules.rule import RULE_TYPES

for _module in iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")

__all__ = ["RULE_TYPES"]
