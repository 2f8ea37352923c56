"""Format measurements as a table or as JSON. Tables show medians, because individual runs are noisy."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from statistics import median
from typing import Any

from tests.benchmarks.instructions import Count
from tests.benchmarks.load import Case
from tests.benchmarks.measure import Measurement
from tests.support.rabbitmq import RabbitNode


def describe_machine(node: RabbitNode | None) -> dict[str, Any]:
    """Return the hardware and the software versions, which are needed to compare results."""
    return {
        "cpu": _read_proc_field(Path("/proc/cpuinfo"), "model name") or platform.machine(),
        "cores": os.cpu_count(),
        "memory_bytes": int(_read_proc_field(Path("/proc/meminfo"), "MemTotal").split()[0]) * 1024,
        "kernel": platform.release(),
        "python": " ".join(sys.version.split()),
        "build": describe_build(),
        "rabbitmq": node.ctl("version").strip() if node is not None else None,
        "postfix": _command_output("postconf", "-h", "mail_version"),
    }


def describe_build() -> str:
    """Describe the mtaq and Python builds under test."""
    version = _command_output(sys.executable, "-m", "mtaq", "version")
    return f"{version}; Python of {sys.base_prefix}, built {platform.python_build()[1]} by {platform.python_compiler()}"


def _read_proc_field(path: Path, name: str) -> str:
    for line in path.read_text().splitlines():
        key, _, value = line.partition(":")
        if key.strip() == name:
            return value.strip()
    return ""


def _command_output(*command: str) -> str | None:
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return None


def group_by_server(measurements: Sequence[Measurement], case: Case) -> dict[str, list[Measurement]]:
    """Return the measurements of *case* by server, in chronological order."""
    by_server: dict[str, list[Measurement]] = {}
    for measurement in measurements:
        if measurement.case == case:
            by_server.setdefault(measurement.server, []).append(measurement)
    return by_server


def format_case(measurements: Sequence[Measurement], case: Case) -> list[str]:
    """Return the lines of the table for one case."""
    servers = group_by_server(measurements, case)
    peers = {name: median(run.per_s for run in runs) for name, runs in servers.items() if name.startswith("postfix")}
    lines = [f"{case}"]
    for name, runs in servers.items():
        rates = [run.per_s for run in runs]
        line = f"  {name:<13}{median(rates):>9,.0f}/s  ({min(rates):,.0f} to {max(rates):,.0f})"
        if name == "mtaq":
            line += "".join(f"  {median(rates) / rate:.2f} × {peer}" for peer, rate in peers.items())
        lines.append(line)
        for group in runs[0].cpu_us:
            cpu = median(run.cpu_us[group] for run in runs)
            after = median(run.cpu_after_us.get(group, 0.0) for run in runs)
            peak = median(run.peak_bytes[group] for run in runs)
            lines.append(f"      {group:<16}{cpu:>8,.0f} µs{after:>8,.0f} µs after{peak / 2**20:>8,.0f} MB")
        lines.append(f"      {'total':<16}{median(sum(run.cpu_us.values()) for run in runs):>8,.0f} µs")
        other, stolen = (
            100 * max(values) for values in zip(*((r.other_share, r.stolen_share) for r in runs), strict=True)
        )
        lines.append(f"      other processes  {other:>6.1f} % of the machine, steal time {stolen:.1f} % (max)")
        if any(run.arrived != run.messages for run in runs):
            lines.append(
                f"      arrived          {sum(r.arrived for r in runs)} of {sum(r.messages for r in runs)} sent"
            )
    return lines


def as_json(
    what: str, measurements: Sequence[Measurement], machine: dict[str, Any], *, started_at: datetime
) -> dict[str, Any]:
    """Return the JSON report of one benchmark, with every run."""
    date = started_at.isoformat(timespec="seconds")
    return {"what": what, "date": date, "machine": machine, "runs": [run_as_json(run) for run in measurements]}


def comparison_as_json(
    measurements: Sequence[tuple[str, Measurement]], machine: dict[str, Any], *, started_at: datetime
) -> dict[str, Any]:
    """Return the JSON report of ``compare``, in which each run names its row."""
    runs = [{"benchmark": what, **run_as_json(run)} for what, run in measurements]
    return {"what": "compare", "date": started_at.isoformat(timespec="seconds"), "machine": machine, "runs": runs}


def counts_as_json(
    counts: Sequence[tuple[str, Count]], machine: dict[str, Any], *, started_at: datetime
) -> dict[str, Any]:
    """Return the JSON report of ``compare --instructions``."""
    runs = [{"benchmark": what, **asdict(count)} for what, count in counts]
    return {"what": "instructions", "date": started_at.isoformat(timespec="seconds"), "machine": machine, "runs": runs}


def run_as_json(run: Measurement) -> dict[str, Any]:
    """Return the JSON object for one run."""
    return {
        "server": run.server,
        "size_bytes": run.case.size_bytes,
        "connections": "reused" if run.case.reuse else "new",
        "sessions": run.case.sessions,
        "messages": run.messages,
        "arrived": run.arrived,
        "seconds": round(run.seconds, 3),
        "messages_per_s": round(run.per_s, 1),
        "cpu_us_per_message": run.cpu_us,
        "cpu_us_per_message_after": run.cpu_after_us,
        "peak_bytes": run.peak_bytes,
        "other_share": round(run.other_share, 3),
        "stolen_share": round(run.stolen_share, 3),
    }


def write_json(directory: Path, report: dict[str, Any], *, started_at: datetime) -> Path:
    """Write *report* to a timestamped file in *directory*, and return its path."""
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{report['what']}-{started_at:%Y%m%d-%H%M%S}.json"
    path.write_text(json.dumps(report, indent=1) + "\n")
    return path
