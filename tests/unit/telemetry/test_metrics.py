"""Prometheus metrics of one process and of several."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from mtaq.telemetry import metrics

pytestmark = pytest.mark.compiled

ROOT = Path(__file__).resolve().parents[3]

COUNTING = """
import os
from mtaq.telemetry.metrics import counter, gauge, histogram
counter("mtaq_test", "Things.", ("code",)).labels("250").inc(2)
gauge("mtaq_test_open", "Open things.").set(3)
histogram("mtaq_test_seconds", "Durations.").observe(0.3)
print(os.getpid())
"""


def test_single_process_renders_its_own_metrics():
    metrics.counter("mtaq_alone", "Things.").inc()
    assert b"mtaq_alone_total 1.0" in metrics.render()


def test_metrics_are_summed_across_processes(tmp_path):
    """A dead process keeps its counters but not its gauges."""
    directory = str(tmp_path)
    pids = [
        int(
            subprocess.run(
                [sys.executable, "-c", COUNTING],
                env={"PROMETHEUS_MULTIPROC_DIR": directory, "PYTHONPATH": str(ROOT)},
                check=True,
                capture_output=True,
            ).stdout
        )
        for _ in range(2)
    ]
    text = metrics.render([directory]).decode()
    assert 'mtaq_test_total{code="250"} 4.0' in text
    assert "mtaq_test_open 6.0" in text
    assert 'mtaq_test_seconds_bucket{le="0.5"} 2.0' in text
    metrics.forget_process(directory, pids[0])
    text = metrics.render([directory]).decode()
    assert 'mtaq_test_total{code="250"} 4.0' in text
    assert "mtaq_test_open 3.0" in text


def test_metric_files_are_preallocated_on_disk(tmp_path):
    """Writing to a sparse mapped page on a full disk would kill the process."""
    environment = {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path), "PYTHONPATH": str(ROOT)}
    subprocess.run([sys.executable, "-c", COUNTING], env=environment, check=True, capture_output=True)
    files = [file.stat() for file in tmp_path.iterdir()]
    assert len(files) == 3
    assert all(file.st_blocks * 512 >= file.st_size > 0 for file in files)
