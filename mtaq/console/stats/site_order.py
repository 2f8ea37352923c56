"""Filtering and sorting for the list of sites."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.rates import HOUR_S
from mtaq.console.stats.site_names import display_name, provider_name
from mtaq.console.stats.traffic import ratio

SiteOrder = Literal["queued", "name", "rate", "success"]
"""Largest backlog first, alphabetical, busiest first, or lowest first-attempt success first."""


def select_sites(
    state: ConsoleState, ranked_sites: Sequence[str], search_text: str, order: SiteOrder, now: int
) -> list[str]:
    """Return the sites whose MX hosts or provider contain every word of *search_text*.

    *ranked_sites* must be sorted by backlog.
    """
    search_terms = search_text.lower().split()
    sites = [
        site for site in ranked_sites if all(word in f"{site} {provider_name(site)}".lower() for word in search_terms)
    ]

    def get_rate(site: str) -> int:
        counts = state.traffic.site(site)
        return 0 if counts is None else counts.total("delivered", now, 60)

    def get_success_key(site: str) -> tuple[bool, float]:
        counts = state.traffic.site(site)
        fraction = None if counts is None else ratio(counts, "first_delivered", "first", now, HOUR_S)
        return fraction is None, fraction or 0.0

    match order:
        case "name":
            sites.sort(key=lambda site: display_name(site).lstrip("@*.").lower())
        case "rate":
            sites.sort(key=get_rate, reverse=True)
        case "success":
            sites.sort(key=get_success_key)
    return sites
