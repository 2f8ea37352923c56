"""List the licences of the packages in requirements/runtime.txt, and collect their texts.

``python scripts/dev/licenses.py DIRECTORY`` copies the texts, for the image. It needs only the standard library, and
reads the packages that are installed for the interpreter that runs it.
"""

from __future__ import annotations

import re
import shutil
import sys
from importlib.metadata import distribution
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "reference" / "licenses.md"
#: The texts that packages publish only in their source.
EXTRA_TEXTS = ROOT / "requirements" / "licenses"
TABLE_HEADER = "| Package | Version | Licence |\n|---|---|---|\n"

#: SPDX identifiers that older metadata has in its free-form License field.
_IDENTIFIERS = frozenset(("Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MIT", "MPL-2.0"))
#: Packages whose metadata has no identifier. These are taken from their licence texts.
_FROM_TEXT = {
    "dkimpy": "Zlib",
    "expiringdict": "Apache-2.0",
    "google-re2": "BSD-3-Clause",
    "hyperframe": "MIT",
    "jinja2": "BSD-3-Clause",
    "obstore": "MIT",
    "pyleri": "MIT",
    "pyspf": "PSF-2.0",
    "tnefparse": "LGPL-3.0-only",
    "uvloop": "MIT OR Apache-2.0",
}
_is_license_file = re.compile("LICEN[CS]E|COPYING|NOTICE", re.IGNORECASE).match


def read_lock() -> dict[str, str]:
    """Return the version of each locked runtime package."""
    return dict(re.findall(r"^([\w.-]+)==(\S+)", (ROOT / "requirements" / "runtime.txt").read_text(), re.MULTILINE))


def find_license(package: str) -> str:
    """Return the SPDX expression for *package*. Raises ``LookupError`` if somebody has to read its licence first."""
    metadata = distribution(package).metadata
    declared = metadata.get_all("License-Expression") or _IDENTIFIERS.intersection(metadata.get_all("License", ()))
    if not declared and package not in _FROM_TEXT:
        raise LookupError(f"{package} declares no SPDX licence; read its text, and add it to scripts/dev/licenses.py")
    return str(next(iter(declared))) if declared else _FROM_TEXT[package]


def find_texts(package: str) -> dict[str, Path]:
    """Return the licence and notice files of *package* by name. Raises ``LookupError`` if it has none."""
    texts = {
        "-".join(part for part in file.parts[1:] if part != "licenses"): Path(file.locate())
        for file in distribution(package).files or ()
        if file.parts[0].endswith(".dist-info") and (file.parts[1] == "licenses" or _is_license_file(file.name))
    }
    if (extra := EXTRA_TEXTS / f"{package}.txt").exists():
        texts[extra.name] = extra
    if not texts:
        raise LookupError(f"{package} includes no licence text; save it as requirements/licenses/{package}.txt")
    return texts


def render_licenses() -> str:
    """Return the reference page, with its last table regenerated."""
    introduction = PAGE.read_text(encoding="utf-8").partition(TABLE_HEADER)[0]
    rows = (f"| {package} | {version} | {find_license(package)} |\n" for package, version in read_lock().items())
    return introduction + TABLE_HEADER + "".join(rows)


def copy_texts(directory: Path) -> None:
    """Fill *directory* with the list of licences, and a subdirectory of texts for mtaq and each package."""
    for package in ("mtaq", *read_lock()):
        (directory / package).mkdir(parents=True)
        for name, path in find_texts(package).items():
            shutil.copyfile(path, directory / package / name)
    shutil.copyfile(PAGE, directory / "README.md")


if __name__ == "__main__":
    copy_texts(Path(sys.argv[1]))
