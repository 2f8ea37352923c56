"""Prometheus metrics. Declare each metric next to the code that updates it.

An instance's processes share the directory in ``PROMETHEUS_MULTIPROC_DIR``, which the supervisor sets before this
module is imported. Without it, metrics are per process. ``labels()`` costs about as much as an update, so cache its
result.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Gauge, Histogram, generate_latest, multiprocess
from prometheus_client.core import GaugeMetricFamily, Metric

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
"""The media type of ``render``'s output."""

DURATION_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800)
"""Buckets for durations, up to the longest attempt."""

_PREALLOCATED_BYTES = 256 << 10


def _preallocate(directory: Path, pid: int) -> None:
    """Preallocate the metrics files of process *pid*, with space for 1500 values of each type.

    The library memory-maps sparse files, and writing to an unallocated page on a full disk would crash the process.

    Raises:
        OSError: The disk is full.
    """
    for kind in ("counter", "histogram", "gauge_livesum"):
        path = directory / f"{kind}_{pid}.db"
        with path.open("ab") as file:
            try:
                os.posix_fallocate(file.fileno(), 0, _PREALLOCATED_BYTES)
            except OSError as error:
                raise OSError(error.errno, error.strerror, str(path)) from error


if "PROMETHEUS_MULTIPROC_DIR" in os.environ:
    _preallocate(Path(os.environ["PROMETHEUS_MULTIPROC_DIR"]), os.getpid())


def counter(name: str, help: str, labels: Sequence[str] = ()) -> Counter:
    """Declare a counter; ``_total`` is appended to *name*."""
    return Counter(name, help, labels)


def gauge(name: str, help: str, labels: Sequence[str] = ()) -> Gauge:
    """Declare a gauge, summed over the live processes."""
    return Gauge(name, help, labels, multiprocess_mode="livesum")


def histogram(name: str, help: str, labels: Sequence[str] = ()) -> Histogram:
    """Declare a histogram of durations in seconds."""
    return Histogram(name, help, labels, buckets=DURATION_BUCKETS)


def forget_process(directory: str, pid: int) -> None:
    """Remove an exited process from the gauges. Its counters are kept."""
    multiprocess.mark_process_dead(pid, directory)  # type: ignore[no-untyped-call]  # published without types


class ComputedGauge(NamedTuple):
    """A gauge that is computed at scrape time.

    Attributes:
        label: The name of its only label.
        values: The gauge value for each label value.
    """

    name: str
    help: str
    label: str
    values: Mapping[str, float]


class _ComputedCollector:
    def __init__(self, gauges: Iterable[ComputedGauge]) -> None:
        self._gauges = tuple(gauges)

    def collect(self) -> Iterator[GaugeMetricFamily]:
        for computed_gauge in self._gauges:
            family = GaugeMetricFamily(computed_gauge.name, computed_gauge.help, labels=[computed_gauge.label])
            for label_value, gauge_value in computed_gauge.values.items():
                family.add_metric([label_value], gauge_value)
            yield family


class _ProcessTotals:
    def __init__(self, directories: Sequence[str]) -> None:
        self._directories = directories

    def collect(self) -> Iterator[Metric]:
        files = [str(path) for directory in self._directories for path in Path(directory).glob("*.db")]
        yield from multiprocess.MultiProcessCollector.merge(files)  # type: ignore[no-untyped-call]  # has no types


def render(directories: Sequence[str] | None = None, gauges: Iterable[ComputedGauge] = ()) -> bytes:
    """Return the metrics in Prometheus text format.

    Values are summed over all processes that write to *directories*; ``None`` reports only this process.
    """
    if directories is None:
        return generate_latest(REGISTRY)
    registry = CollectorRegistry()
    registry.register(_ProcessTotals(directories))
    registry.register(_ComputedCollector(gauges))
    return generate_latest(registry)
