"""Defaults that follow a container's limits and name."""

import os
import re
from types import SimpleNamespace

import pytest

from mtaq.config import load
from mtaq.config.cgroup import read_cpu_limit, read_memory_limit
from mtaq.config.settings import split_cpus_between_roles

MB = 2**20
V1_UNLIMITED = "9223372036854771712"


@pytest.fixture
def load_in_cgroup(tmp_path, monkeypatch):
    """Load the settings on a host with 16 CPUs, given the contents of /proc/self/cgroup and of /sys/fs/cgroup."""

    def load_settings(membership, files, *overrides):
        for name, text in {"membership": membership, **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")
        return load(path=os.devnull, environ={}, overrides=overrides)

    monkeypatch.setattr("mtaq.config.cgroup.MOUNT_POINT", tmp_path)
    monkeypatch.setattr("mtaq.config.cgroup.MEMBERSHIP_FILE", tmp_path / "membership")
    monkeypatch.setattr("mtaq.config.process.read_cpu_limit", read_cpu_limit.__wrapped__)  # without the cache
    monkeypatch.setattr("mtaq.config.process.read_memory_limit", read_memory_limit.__wrapped__)
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(16)))
    return load_settings


@pytest.mark.parametrize(
    ("membership", "files", "workers", "smtp_memory_mb"),
    [
        ("0::/", {}, 16, 256),
        ("0::/", {"cpu.max": "max 100000", "memory.max": "max"}, 16, 256),
        ("0::/", {"cpu.max": "10000 100000"}, 1, 256),
        ("0::/", {"cpu.max": "125000 50000"}, 3, 256),
        ("0::/", {"cpu.max": "6400000 100000"}, 16, 256),
        ("0::/", {"memory.max": 512 * MB}, 2, 128),
        ("0::/", {"memory.max": 200 * MB}, 1, 50),
        ("0::/a.slice/b:c", {"a.slice/cpu.max": "200000 100000", "a.slice/b:c/cpu.max": "400000 100000"}, 2, 256),
        ("0::/a/b", {"a/b/memory.max": 800 * MB, "a/other/memory.max": MB}, 3, 200),
        (
            "4:memory:/docker/1f\n2:cpu,cpuacct:/docker/1f\n0::/",
            {"cpu/cpu.cfs_quota_us": 200000, "cpu/cpu.cfs_period_us": 100000, "memory/memory.limit_in_bytes": 900 * MB},
            2,
            225,
        ),
        (
            "4:memory:/\n2:cpu:/",
            {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000, "memory/memory.limit_in_bytes": V1_UNLIMITED},
            16,
            256,
        ),
    ],
)
def test_defaults_follow_cgroup_limits(load_in_cgroup, membership, files, workers, smtp_memory_mb):
    settings = load_in_cgroup(membership, files)
    assert (settings.process.smtp_threads, settings.listen.smtp_memory) == (workers, smtp_memory_mb * MB)
    assert split_cpus_between_roles(settings).process.smtp_threads == max(1, workers // 2)


def test_explicit_values_override_cgroup_limits(load_in_cgroup):
    limits = {"cpu.max": "100000 100000", "memory.max": 256 * MB}
    settings = load_in_cgroup("0::/", limits, "--smtp-threads=4", "--smtp-memory=200MB")
    assert (settings.process.smtp_threads, settings.listen.smtp_memory) == (4, 200 * MB)


def test_long_pod_names_get_distinct_stable_server_ids(monkeypatch):
    def derive(suffix):
        monkeypatch.setattr(
            "os.uname", lambda: SimpleNamespace(nodename=f"mtaq-production-receive-7d9f8b6c5d-{suffix}")
        )
        return load(path=os.devnull, environ={}, overrides=()).process.server_id

    assert derive("abcde") == derive("abcde") != derive("abcdf")
    assert re.fullmatch("mtaq-production-receiv-[0-9a-f]{8}", derive("abcde"))
