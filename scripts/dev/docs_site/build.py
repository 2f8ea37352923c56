"""Copy the pages to a temporary Zensical project, and build it.

The project has the same layout as the repository, so a relative link means the same on the site as on a code host.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import unquote, urlsplit

from docs_site.pages import find_links, read_navigation, render_directory, render_file, to_python_markdown

HERE = Path(__file__).parent
INDEX = Path("docs/README.md")
ICON = Path("mtaq/console/static/icon.svg")

_IMAGE_SUFFIXES = {".gif", ".jpg", ".png", ".svg", ".webp"}
_COLOUR_CODE = re.compile(r"\x1b\[[\d;]*m")


class BuildError(Exception):
    """The site has a broken link, or Zensical failed. The text names the page."""


def build_site(root: Path, site: Path) -> None:
    """Build the documentation of the repository at *root*, and replace the directory *site* if that succeeds."""
    with tempfile.TemporaryDirectory() as directory:
        project = Path(directory)
        shutil.copytree(HERE / "assets", project / "source" / "assets")
        _copy_pages(root, project / "source")
        (project / "zensical.toml").write_text(_render_config(root), encoding="utf-8")
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        result = subprocess.run(command, cwd=project, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        if result.returncode:
            raise BuildError(_COLOUR_CODE.sub("", result.stdout).partition("Traceback")[0] or result.stdout)
        shutil.rmtree(site, ignore_errors=True)
        shutil.copytree(project / "site", site)


def _copy_pages(root: Path, source: Path) -> None:
    """Copy the pages in the root directory and in docs/, and every file that they link to, directly or not."""
    pending = [ICON, *(page.relative_to(root) for page in (*root.glob("*.md"), *(root / "docs").rglob("*.md")))]
    copied = set()
    while pending:
        path = pending.pop()
        if path in copied:
            continue
        copied.add(path)
        (source / path).parent.mkdir(parents=True, exist_ok=True)
        if (root / path).is_dir():
            text = render_directory(path, [file.name for file in sorted((root / path).iterdir()) if file.is_file()])
        elif path.suffix == ".md":
            text = (root / path).read_text(encoding="utf-8")
        else:
            shutil.copyfile(root / path, source / path)
            if path.suffix not in _IMAGE_SUFFIXES:
                page = render_file(path, (root / path).read_text(encoding="utf-8", errors="replace"))
                (source / _get_page(root, path)).write_text(page, encoding="utf-8")
            continue
        page_path = _get_page(root, path)
        for link in find_links(text):
            if (target := _resolve(root, page_path, link)) is not None:
                pending.append(target)
                if (target_page := _get_page(root, target)) != target:
                    text = text.replace(f"]({link})", f"]({os.path.relpath(target_page, page_path.parent)})")
        (source / page_path).parent.mkdir(exist_ok=True)
        (source / page_path).write_text(to_python_markdown(text), encoding="utf-8")


def _resolve(root: Path, page: Path, link: str) -> Path | None:
    """Return the file or directory that a link names; ``None`` for another site or an anchor on the same page.

    Zensical checks the anchors, but would not notice a missing source file or directory.
    """
    url = urlsplit(link)
    if url.scheme or not url.path:
        return None
    target = Path(os.path.normpath(page.parent / unquote(url.path)))
    if target.is_absolute() or ".." in target.parts or not (root / target).exists():
        raise BuildError(f"{page}: broken link: {link} is not a relative path to a file in the repository")
    return target


def _get_page(root: Path, path: Path) -> Path:
    """Return the page that shows *path*. Browsers would download most source files instead of showing them."""
    if (root / path).is_dir():
        return path / "index.md"
    return path if path.suffix in (".md", *_IMAGE_SUFFIXES) else path.with_name(f"{path.name}.md")


def _render_config(root: Path) -> str:
    """Return ``zensical.toml`` with the navigation added, which is that of docs/README.md."""
    lines = ['[[project.nav]]\nOverview = "README.md"', f'[[project.nav]]\n"All pages" = "{INDEX}"']
    for section, links in read_navigation((root / INDEX).read_text(encoding="utf-8")).items():
        pages = {title: _get_page(root, Path(os.path.normpath(INDEX.parent / link))) for title, link in links.items()}
        entries = ", ".join(f"{{ {json.dumps(title)} = {json.dumps(str(page))} }}" for title, page in pages.items())
        lines.append(f"[[project.nav]]\n{json.dumps(section)} = [{entries}]")
    return "\n".join([(HERE / "zensical.toml").read_text(encoding="utf-8"), *lines, ""])
