"""Parse incoming reports (DSN, MDN, ARF, DMARC, TLS-RPT) and compose outgoing bounces and TLS reports."""

from mtaq.protocols.reports.recognise import may_be_report, parse_report
from mtaq.protocols.reports.report import Report, ReportType

__all__ = ["Report", "ReportType", "may_be_report", "parse_report"]
