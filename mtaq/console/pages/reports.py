"""Report pages and their CSV downloads."""

from __future__ import annotations

import csv
import io

from fastapi import APIRouter, Request
from fastapi.responses import Response

from mtaq.admin.csv_export import escape_formula
from mtaq.console.pages.view import link, render_page
from mtaq.console.stats.reports import REPORTS

router = APIRouter()

REPORT_LABELS = {"failures": "Failures", "sites": "Sites", "feedback": "Feedback", "dmarc": "DMARC", "tls": "TLS"}


@router.get("/reports", name="page:reports")
async def reports(request: Request, kind: str = "failures") -> Response:
    """Show one report."""
    console = request.app.state.console
    report = await console.report(kind if kind in REPORTS else "failures")
    kinds = [
        (name, link(request, "reports", {"kind": report_kind}), report_kind == report.kind)
        for report_kind, name in REPORT_LABELS.items()
    ]
    return render_page(request, "reports.html", await console.frame(), "reports", report=report, kinds=kinds)


@router.get("/reports/{kind}.csv", name="page:report_file")
async def export(request: Request, kind: str) -> Response:
    """Return a report as CSV."""
    if kind not in REPORTS:
        return Response(status_code=404)
    report = await request.app.state.console.report(kind)
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(report.columns)
    writer.writerows([escape_formula(cell) if isinstance(cell, str) else cell for cell in row] for row in report.rows)
    disposition = f'attachment; filename="{kind}.csv"'
    return Response(text.getvalue(), media_type="text/csv", headers={"Content-Disposition": disposition})
