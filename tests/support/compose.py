"""Loads Compose files as ``docker compose config`` does, for the features that ours use."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

_VARIABLE = re.compile(r"\$\{(\w+):([-+?])([^}]*)\}")


def load(*paths: Path, **variables: str) -> dict[str, Any]:
    """Interpolate *variables* and merge the files. Each ``environment`` becomes a dict without its unset variables."""

    def interpolate(match: re.Match[str]) -> str:
        value = variables.get(match[1], "")
        if match[2] == "?":
            return variables[match[1]]
        return (value or match[3]) if match[2] == "-" else (value and match[3])

    project: dict[str, Any] = {}
    for path in paths:
        text = _VARIABLE.sub(interpolate, path.read_text(encoding="utf-8"))
        file = yaml.safe_load(text.replace("!reset []", "null"))
        for service in file["services"].values():
            if isinstance(service.get("environment"), list):
                service["environment"] = dict(item.split("=", 1) for item in service["environment"] if "=" in item)
        project = _merge(project, file)
    return project


def _merge(base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
    merged = dict(base)
    for key, value in override.items():
        if key not in base:
            merged[key] = value
        elif value is None:
            del merged[key]
        elif isinstance(value, dict) and isinstance(base[key], dict):
            merged[key] = _merge(base[key], value)
        else:
            merged[key] = _merge_values(key, base[key], value)
    return merged


def _merge_values(key: str, base: Any, override: Any) -> Any:
    """Ports, secrets and volumes are added to the base's, and replace those with the same target."""

    def target(item: Any) -> str:
        if isinstance(item, dict):
            return str(item["target"])
        return str(item.split(":")[:2][-1] if key == "volumes" else item)

    if key not in ("ports", "secrets", "volumes"):
        return override
    return list({target(item): item for item in base + override}.values())
