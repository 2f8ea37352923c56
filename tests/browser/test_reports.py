"""Incoming DMARC and TLS reports, as a table and as CSV."""

from __future__ import annotations

import csv
import io
import smtplib

from playwright.sync_api import Page, expect

from tests.support.console import ConsoleStack
from tests.support.instance import wait_until
from tests.unit.protocols.reports.mails import AGGREGATE, TLS_REPORT, aggregate_mail, mixed, part

FAILED = (
    b"<record><row><source_ip>192.0.2.66</source_ip><count>9</count><policy_evaluated><dkim>fail</dkim><spf>fail</spf>"
    b"</policy_evaluated></row><identifiers><header_from>local.example</header_from></identifiers></record></feedback>"
)


def test_incoming_dmarc_and_tls_reports_appear_in_table_and_csv(relay: ConsoleStack, page: Page) -> None:
    relay.save("local-addresses", pattern="*@reports.example")
    mails = (
        aggregate_mail(AGGREGATE.replace(b"</feedback>", FAILED)),
        mixed(part("application/tlsrpt+json", TLS_REPORT)),
    )

    def is_counted(kind: str, mail: bytes) -> bool:
        with smtplib.SMTP("127.0.0.1", relay.relay.port, timeout=60) as client:
            client.sendmail("eve@example.net", ["dmarc@reports.example"], mail)
        return bool(relay.api_get(f"reports/{kind}")["rows"])

    for kind, mail in zip(("dmarc", "tls"), mails, strict=True):
        wait_until(lambda kind=kind, mail=mail: is_counted(kind, mail), f"the report on {kind}")
    page.goto("/reports")
    page.get_by_role("link", name="DMARC").click()
    expect(page.get_by_role("heading", name="25 % of")).to_be_visible()
    expect(page.get_by_role("row", name="local.example")).to_contain_text("192.0.2.66")
    text = page.request.get("/reports/tls.csv").text()
    [row] = csv.DictReader(io.StringIO(text))
    assert (row["Domain"], row["Told by"], row["Failed"]) == ("local.example", "others", "0")
