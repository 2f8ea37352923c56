"""The documentation site in Chromium, opened as files and from a web server."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from docs_site.build import build_site
from playwright.sync_api import Browser, Page, Route, expect

from tests.support.browser import PHONE, reader
from tests.support.docs_site import list_structure, needs_zensical, read_article, render_commonmark
from tests.support.instance import ROOT

pytestmark = needs_zensical

SEARCHES = {
    "disclaimer": "docs/guide/(consumers|editing-mail).html",
    "disk full": "docs/guide/troubleshooting.html",
    "Microsoft 365": "docs/guide/(recipes|smarthosts).html",
    "smtp-rate-per-ip": "docs/(guide/access-control|reference/configuration).html",
    "add_note": "docs/reference/client.html",
}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("docs") / "site"
    build_site(ROOT, directory)
    return directory


@pytest.fixture(params=["file", "http"])
def url(request: pytest.FixtureRequest, site: Path) -> Iterator[str]:
    if request.param == "file":
        yield f"{site.as_uri()}/"
        return
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site.parent)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/{site.name}/"
        server.shutdown()


@contextlib.contextmanager
def offline_reader(browser: Browser, url: str, *, phone: bool = False) -> Iterator[Page]:
    """Open the site. A request for anything outside it is blocked, and fails the test."""
    outside: list[str] = []

    def block(route: Route) -> None:
        outside.append(route.request.url)
        route.abort()

    with reader(browser, url, phone=phone) as page:
        page.context.route(re.compile(f"^(?!{re.escape(url)})"), block)
        yield page
        assert outside == []


def test_search_finds_the_right_page_first(browser, url):
    with offline_reader(browser, url) as page:
        for query, expected_page in SEARCHES.items():
            page.goto("index.html")
            page.get_by_role("button", name="Search").click()
            page.get_by_role("combobox").fill(query)
            first_result = page.get_by_role("option").first
            expect(first_result).to_contain_text(query, ignore_case=True)
            first_result.click()
            expect(page).to_have_url(re.compile(re.escape(url) + expected_page))


@pytest.mark.parametrize("url", ["http"], indirect=True)
def test_request_outside_the_site_is_noticed(browser, url):
    def fetch_outside():
        with offline_reader(browser, url) as page:
            page.goto("index.html")
            page.evaluate("fetch('/outside.css').catch(() => {})")

    with pytest.raises(AssertionError, match=r"outside\.css"):
        fetch_outside()


def test_diagrams_images_and_wide_tables_load_offline_and_fit_a_phone(browser, site):
    with offline_reader(browser, f"{site.as_uri()}/", phone=True) as page:
        for name in ("index.html", "ARCHITECTURE.html", "docs/reference/storage.html", "docs/reference/client.html"):
            page.goto(name)
            assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], name
            assert page.evaluate("[...document.images].every(image => image.naturalWidth > 0)"), name
            widths = page.locator("article table").evaluate_all("tables => tables.map(table => table.scrollWidth)")
            assert max(widths) <= PHONE["width"], name


def test_no_page_embeds_anything_from_another_site(site):
    embedded = re.compile(r"<(?:img|script|link|iframe)\b[^>]*\b(?:src|href)=.(?:\w+:)?//")
    assert [page.name for page in site.rglob("*.html") if embedded.search(page.read_text(encoding="utf-8"))] == []


def test_pages_read_the_same_as_on_a_code_host(site):
    for source in [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]:
        name = source.relative_to(ROOT)
        page = site / (name.with_name("index.html") if name.name == "README.md" else name.with_suffix(".html"))
        expected = render_commonmark(source.read_text(encoding="utf-8"))
        assert list_structure(read_article(page)) == list_structure(expected), name
