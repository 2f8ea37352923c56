"""Numbers for Prometheus, declared beside the code that counts.

Several processes of an instance count into files of one folder that their supervisor names in
``PROMETHEUS_MULTIPROC_DIR``; it must stand in the environment before this module is imported. Without it a process
counts for itself. Looking up a labelled child costs about as much as counting: keep what ``labels()`` returns.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Gauge, Histogram, generate_latest, multiprocess
from prometheus_client.core import GaugeMetricFamily, Metric

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
"""What ``render`` returns."""

SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800)
"""Buckets for durations, up to the longest attempt."""

_FILE_BYTES = 256 << 10


def _reserve(folder: Path, pid: int) -> None:
    """Give the files of process *pid* their place on the disk.

    The library maps what it has not written yet, and a store into a page that a full disk has no room for ends the
    process. Room for 1500 numbers of each kind; more than that are not expected.

    Raises:
        OSError: There is no room; it names the file.
    """
    for kind in ("counter", "histogram", "gauge_livesum"):
        path = folder / f"{kind}_{pid}.db"
        with path.open("ab") as file:
            try:
                os.posix_fallocate(file.fileno(), 0, _FILE_BYTES)
            except OSError as error:
                raise OSError(error.errno, error.strerror, str(path)) from error


if "PROMETHEUS_MULTIPROC_DIR" in os.environ:
    _reserve(Path(os.environ["PROMETHEUS_MULTIPROC_DIR"]), os.getpid())


def counter(name: str, help: str, labels: Sequence[str] = ()) -> Counter:
    """Declare something that only grows; ``_total`` is added to *name*."""
    return Counter(name, help, labels)


def gauge(name: str, help: str, labels: Sequence[str] = ()) -> Gauge:
    """Declare something that rises and falls; the live processes' values are added up."""
    return Gauge(name, help, labels, multiprocess_mode="livesum")


def histogram(name: str, help: str, labels: Sequence[str] = (), *, buckets: Sequence[float] = SECONDS) -> Histogram:
    """Declare a distribution, of seconds unless *buckets* says otherwise."""
    return Histogram(name, help, labels, buckets=buckets)


def forget_process(folder: str, pid: int) -> None:
    """Take a process that ended out of the gauges; what it counted stays."""
    multiprocess.mark_process_dead(pid, folder)  # type: ignore[no-untyped-call]  # published without types


class Measure(NamedTuple):
    """Something that is looked up when somebody asks.

    Attributes:
        label: Name of its only label.
        values: Value of the label → number.
    """

    name: str
    help: str
    label: str
    values: Mapping[str, float]


class _Measured:
    def __init__(self, measures: Iterable[Measure]) -> None:
        self._measures = tuple(measures)

    def collect(self) -> Iterator[GaugeMetricFamily]:
        for measure in self._measures:
            family = GaugeMetricFamily(measure.name, measure.help, labels=[measure.label])
            for value, number in measure.values.items():
                family.add_metric([value], number)
            yield family


class _ProcessTotals:
    def __init__(self, folders: Sequence[str]) -> None:
        self._folders = folders

    def collect(self) -> Iterator[Metric]:
        files = [str(path) for folder in self._folders for path in Path(folder).glob("*.db")]
        yield from multiprocess.MultiProcessCollector.merge(files)  # type: ignore[no-untyped-call]  # has no types


def render(folders: Sequence[str] | None = None, measures: Iterable[Measure] = ()) -> bytes:
    """Return the metrics in Prometheus's text format: summed over the processes in *folders*, or of this process."""
    if folders is None:
        return generate_latest(REGISTRY)
    registry = CollectorRegistry()
    registry.register(_ProcessTotals(folders))
    registry.register(_Measured(measures))
    return generate_latest(registry)
