"""The console's display name for each rule type."""

from __future__ import annotations

from mtaq.rules.types import RULE_TYPES

#: The types that have no ``singular_name``. Suppressions are not a rule type, but appear in the audit log.
_RULE_TYPE_NOUNS = {
    "blocks": "block",
    "local_addresses": "local address",
    "sources": "EHLO name",
    "suppressions": "suppression",
}


def get_rule_noun(type_name: str) -> str:
    """Return the singular display name of a rule type."""
    rule_type = RULE_TYPES.get(type_name)
    return _RULE_TYPE_NOUNS.get(type_name) or (rule_type.singular_name if rule_type else "") or "rule"
