"""Generated files are up to date."""

from __future__ import annotations

from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_loader
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent


def load_generate():
    """Import ``scripts/dev/generate``, which has no ``.py`` extension."""
    loader = SourceFileLoader("generate", str(ROOT / "scripts" / "dev" / "generate"))
    spec = spec_from_loader("generate", loader)
    module = module_from_spec(spec)
    loader.exec_module(module)
    return module


FILES = load_generate().FILES


@pytest.mark.parametrize("name", FILES)
def test_generated_file_is_up_to_date(name):
    assert (ROOT / name).read_text(encoding="utf-8") == FILES[name](), "run .venv/bin/python scripts/dev/generate"


@pytest.mark.slow
@pytest.mark.parametrize("name", FILES)
def test_generation_is_deterministic(name):
    assert FILES[name]() == FILES[name]()
