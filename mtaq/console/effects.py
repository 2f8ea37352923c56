"""Preview the effect of a rule: which mail it affects, when it applies and when it expires."""

from __future__ import annotations

from typing import Any

from mtaq.console.answers import Chip
from mtaq.console.known import Known
from mtaq.console.words import count
from mtaq.deliver.requeue import names_site
from mtaq.state.entry import Entry, Kind
from mtaq.state.scopes import Scope

#: Rule changes reach all processes within this time.
SOON_S = 2


def effects_of(known: Known, kind: Kind, entry: Entry, now: int) -> list[Chip]:
    """Describe the effect of adding *rule*."""
    there = any(each.id == entry.id for each in known.entries.get(kind.name, ()))
    name = kind.one or "rule"
    said = [Chip(text=f"Replaces the existing {name} with the same conditions." if there else f"Adds a new {name}.")]
    said += mail_concerned(known, kind, entry, now)
    if entry.expires_at is not None:
        said.append(Chip(text=f"Expires at {entry.expires_at:%H:%M on %d %B} UTC."))
    elif "expires_at" not in kind.without:
        said.append(Chip(text="Never expires."))
    return said


def mail_concerned(known: Known, kind: Kind, entry: Entry, now: int) -> list[Chip]:
    """Describe how much mail *rule* affects, if it has a scope."""
    scope: Any = getattr(entry, "scope", None)
    return [_traffic(known, kind, scope, now)] if isinstance(scope, Scope) else []


def _traffic(known: Known, kind: Kind, scope: Scope, now: int) -> Chip:
    """Describe the current traffic within *scope*."""
    stops = kind.name == "pauses"
    if scope.domain is not None or scope.pool is not None:
        return Chip(text=f"Takes effect within {SOON_S} s.", tone="held" if stops else "plain")
    sites = [site for site in known.traffic.sites() if scope.site is None or names_site(scope.site, site)]
    number = waiting = 0
    for site in sites:
        counts = known.traffic.sources_of(site).get(scope.source) if scope.source else known.traffic.site(site)
        number += 0 if counts is None else counts.total("delivered", now, 60)
        there = known.history.digest.sites.get(site)
        waiting += 0 if there is None else there.total
    mail = f"{count(number, 'message')} per minute"
    if stops:
        return Chip(text=f"Stops {mail} within {SOON_S} s and holds {waiting:,} already queued.", tone="held")
    return Chip(text=f"Affects {mail} within {SOON_S} s.")
