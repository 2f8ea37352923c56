"""The site's builder, on small repositories. ``tests/browser/test_docs_site.py`` checks the real site."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from docs_site.build import ICON, BuildError, build_site

from tests.support.docs_site import list_structure, needs_zensical, read_article, render_commonmark

pytestmark = [pytest.mark.peers, needs_zensical]

INDEX = """\
# Documentation

| Guides | Topics |
|---|---|
| [The "first" guide](guide/first.md) | Also see the [changelog](../CHANGELOG.md) |
| [Security](../SECURITY.md) | |
"""


def build(root: Path, guide: str) -> Path:
    files = {
        "README.md": "# Project\n",
        "CHANGELOG.md": "# Changelog\n\n## 0.4.0 (`new` & old)\n",
        "SECURITY.md": "# Security\n",
        "docs/README.md": INDEX,
        "docs/guide/first.md": f"# First\n\n{guide}\n",
        "docs/schema/inbox.json": "{}\n",
        "scripts/example.py": 'print("<b>```</b>")\n',
        "local/password": "unlinked\n",
        str(ICON): "<svg/>",
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    build_site(root, root / "site")
    return root / "site"


@pytest.mark.parametrize(
    "link",
    [
        "[page](missing.md)",
        "[anchor](#missing)",
        "[anchor](../../CHANGELOG.md#missing)",
        "[file](../../scripts/missing.py)",
        "[directory](../missing/)",
        "[outside](../../../outside.md)",
        "[absolute](/docs/README.md)",
        "![image](missing.png)",
        "[reference][1]\n\n[1]: missing.md",
    ],
)
def test_broken_link_fails_the_build(tmp_path, link):
    (tmp_path / "outside.md").write_text("# Outside\n")
    with pytest.raises(BuildError, match=r"docs/guide/first\.md"):
        build(tmp_path / "repository", link)
    assert not (tmp_path / "repository" / "site").exists()


LINKS = """\
[Release](../../CHANGELOG.md#040-new--old), [script](../../scripts/example.py), [line](../../scripts/example.py#L1),
[schemas](../schema/), [home](../../README.md), [web](https://example.com/missing.md), `[code](missing.md)`.
"""
COMMONMARK = """\
A list right after a paragraph:
- one
  - nested by two spaces
- two

1. A step with code:

   ```sh
   first
     indented
   ```
2. A step with a table:

   | Flag | Values |
   |---|---|
   | `--kind a\\|b` | a \\| b |

3. The last step.
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Path:
    return build(tmp_path_factory.mktemp("repository"), f"{LINKS}\n{COMMONMARK}")


def test_links_outside_docs_lead_to_pages(site):
    links = re.findall(r'<a href="([^"]+)"', read_article(site / "docs/guide/first.html"))
    assert links == [
        "../../CHANGELOG.html#040-new--old",
        "../../scripts/example.py.html",
        "../../scripts/example.py.html",
        "../schema/index.html",
        "../../index.html",
        "https://example.com/missing.md",
    ]
    assert 'print("<b>```</b>")' in list_structure(read_article(site / "scripts/example.py.html"))
    assert 'href="inbox.json.html"' in read_article(site / "docs/schema/index.html")
    assert (site / "docs/schema/inbox.json").read_text() == "{}\n"


def test_unlinked_files_are_not_published(site):
    assert not (site / "local").exists()


def test_navigation_follows_the_index(site):
    titles = re.findall(
        r'class="md-nav__link[^>]*>\s*<span class="md-ellipsis">\s*(.+)', (site / "index.html").read_text()
    )
    assert [title.replace("&quot;", '"') for title in titles[-4:]] == [
        "All pages",
        "Guides",
        'The "first" guide',
        "Security",
    ]


def test_commonmark_lists_and_tables_keep_their_structure(site):
    expected = render_commonmark(f"# First\n\n{LINKS}\n{COMMONMARK}")
    assert list_structure(read_article(site / "docs/guide/first.html")) == list_structure(expected)
