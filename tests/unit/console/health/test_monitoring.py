"""The Grafana dashboard and the Prometheus alert rules."""

from __future__ import annotations

import importlib
import json
import pkgutil
import re
import subprocess
from pathlib import Path

import pytest
from prometheus_client import REGISTRY

import mtaq.deliver
import mtaq.receive
from mtaq.admin.diagnostics.health.metrics import HEALTH_METRICS
from mtaq.console.health.monitoring import CONSOLE_METRICS

MONITORING = Path(__file__).parents[4] / "docs" / "monitoring"


def known() -> set[str]:
    """Return the names of all exported metrics."""
    for package in (mtaq.receive, mtaq.deliver):
        for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    families = list(REGISTRY.collect())
    return {
        *CONSOLE_METRICS,
        *HEALTH_METRICS,
        *(f"{each.name}_total" if each.type == "counter" else each.name for each in families),
    }


@pytest.mark.parametrize("name", ["grafana.json", "alerts.yml"])
def test_dashboard_and_alerts_use_only_existing_metrics(name: str) -> None:
    text = (MONITORING / name).read_text()
    if name.endswith("json"):
        text = " ".join(target["expr"] for panel in json.loads(text)["panels"] for target in panel["targets"])
    referenced = set(re.findall(r"mtaq_[a-z_]+", text))
    assert referenced
    assert referenced <= known()


@pytest.mark.peers("promtool")
def test_alert_rules_pass_promtool_tests() -> None:
    command = ["promtool", "test", "rules", str(Path(__file__).with_name("alerts_test.yml"))]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
