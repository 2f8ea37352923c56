"""Options for the periodic health assessment and its alerts."""

from __future__ import annotations

import re
from dataclasses import dataclass

from mtaq.config.option import option
from mtaq.config.values import mask_all, parse_whole_seconds

MAX_TARGETS = 10
MAX_INTERVAL_S = 3600

_SCHEME = r"[A-Za-z][A-Za-z0-9]{0,31}://"
#: A URL may contain commas and spaces too, as in a list of recipients.
_SEPARATOR = re.compile(rf"(?<![\s,;])[\s,;]+(?={_SCHEME})")


def parse_alert_urls(text: str) -> tuple[str, ...]:
    """Parse a list of Apprise URLs. Only Apprise can validate the rest, and errors never quote the value."""
    urls = tuple(dict.fromkeys(_SEPARATOR.split(text.strip(" ,;")))) if text else ()
    if not all(re.match(rf"{_SCHEME}\S", url) for url in urls):
        raise ValueError("not a URL; expected a webhook (https://host/path) or an Apprise URL (slack://…, mailtos://…)")
    if len(urls) > MAX_TARGETS:
        raise ValueError(f"too many URLs; expected at most {MAX_TARGETS}")
    return urls


def parse_interval(text: str) -> int:
    """Parse ``alert-interval``."""
    if (interval_s := parse_whole_seconds(text)) > MAX_INTERVAL_S:
        raise ValueError(f"{text!r} is too long; expected at most 1h")
    return interval_s


# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off

@dataclass(frozen=True, kw_only=True, repr=False)
class AlertOptions:
    """[Alerts](../guide/alerts.md) about problems in the health assessment."""

    alert_url: tuple[str, ...] = option(
        parse_alert_urls, "", unit="URLs, `,`", reload=True, secret=mask_all, example="https://example.com/hooks/mtaq",
        doc="Where to send alerts: webhooks, or Apprise URLs for Slack, Teams, mail and other services. Requires the "
            "`alerts` extra. Set `MTAQ_ALERT_URL_FILE` to read it from a file.")
    alert_interval: int = option(
        parse_interval, "15", unit="seconds",
        doc="Time between health assessments. The start and end of a problem are reported after four intervals.")
