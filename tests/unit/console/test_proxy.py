"""The console behind a reverse proxy: ``www-url`` and ``www-proxies``. tests/browser has the same with nginx."""

from __future__ import annotations

import html
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient

from mtaq.config import ConfigErrors, Settings, load
from mtaq.console.app import create_app
from mtaq.console.auth.login import MAX_FAILURES
from mtaq.console.console import Console
from mtaq.console.proxy import apply_forwarded_headers
from tests.unit.receive.fakes import event_log

PROXY = "10.0.0.1"
URL = "https://admin.example.com/mtaq/"
USERS = ("--www-auth=hardcoded://ann:secret,bob:secret,carol:secret",)
USERS += ("--www-roles=ann=admin, bob=operate, carol=view@example.com",)
BROWSER = {"Accept": "text/html", "Origin": "https://admin.example.com"}

Connect = Callable[..., TestClient]


def configure(*options: str) -> Settings:
    """Load settings from command-line options alone."""
    return load(path=None, environ={}, overrides=options)


@pytest.fixture
def connect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Connect:
    """Start a console, and connect to it as a proxy that replaces the Host header."""
    monkeypatch.setattr("mtaq.console.auth.login.FAILURE_DELAY_S", 0.0)

    def start(*options: str) -> TestClient:
        paths = [f"--data-directory={tmp_path}", f"--run-directory={tmp_path}"]
        settings = configure(*paths, f"--rabbitmq-address=embedded://{tmp_path}/queue", f"--www-url={URL}", *options)
        events, _ = event_log()
        app = create_app(Console(settings, events), events)
        return TestClient(app, "https://backend.test:8485", follow_redirects=False, headers=BROWSER, client=(PROXY, 1))

    return start


def log_in(client: TestClient, user: str, password: str = "secret", **headers: str) -> Any:
    """Submit the login form."""
    return client.post("/mtaq/login", data={"user": user, "password": password, "then": "/sites"}, headers=headers)


@pytest.mark.slow
def test_every_link_stays_below_the_sub_path(connect: Connect) -> None:
    """Follows links from the dashboard and from the login and error pages."""
    client = connect(*USERS)
    log_in(client, "ann")
    pending, seen = ["/mtaq/", "/mtaq/login", "/mtaq/nowhere", "/mtaq/messages/act/suppress?query=x"], set()
    while pending:
        url = pending.pop()
        response = client.get(url)
        assert response.status_code < 500, url
        attributes = r'\b(href|src|action|data-(?:live|tail|trace|filter))="([^"#][^"]*)"'
        for name, target in re.findall(attributes, response.text):
            assert target.startswith("/mtaq/"), (url, target)
            if name == "href" and target not in seen and not target.startswith(("/mtaq/api", "/mtaq/queues")):
                seen.add(target)
                pending.append(html.unescape(target))
    assert {"/mtaq/tail", "/mtaq/local-addresses?new=1", "/mtaq/tokens"} <= seen


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["/mtaq", ""], ids=["kept", "removed"])
def test_redirects_and_cookies_use_the_sub_path(connect: Connect, prefix: str) -> None:
    """The proxy may pass the sub-path on or remove it."""
    client = connect(*USERS)
    assert client.get(f"{prefix}/sites").headers["location"] == "/mtaq/login?then=/sites"
    response = log_in(client, "ann")
    assert response.headers["location"] == "/mtaq/sites"
    assert {"Path=/mtaq", "Secure", "HttpOnly"} <= set(response.headers["set-cookie"].split("; "))
    # A proxy's own Basic authentication must not be mistaken for a token.
    client.headers |= {"Cookie": response.headers["set-cookie"].partition(";")[0], "Authorization": "Basic YTpi"}
    assert client.get(f"{prefix}/sites/").status_code == 404
    assert client.get(f"{prefix}/pauses/?new=1").headers["location"] == "/mtaq/pauses?new=1"
    saved = client.post(f"{prefix}/pauses", data={"all": "on", "do": "save"}).headers["location"]
    [undo] = re.findall(r'action="/mtaq(/undo/[^"]+)"', client.get(saved).text)
    assert client.post(prefix + undo).headers["location"].startswith("/mtaq/pauses?")
    themed = client.post(f"{prefix}/preferences", data={"theme": "dark"}, headers={"Referer": f"{URL}tail?query=a"})
    assert themed.headers["location"] == "/mtaq/tail?query=a"
    assert client.get(f"{prefix}/api/v1/openapi.json").json()["servers"] == [{"url": URL.removesuffix("/")}]
    assert client.post(f"{prefix}/logout").headers["location"] == "/mtaq/login"


def test_permissions_apply_below_the_sub_path(connect: Connect) -> None:
    """Roles, domain restrictions, body limits and the cross-site check all see the same path as the router."""
    client = connect(*USERS)
    assert client.post("/mtaq/login", content=b"a" * 20_000).status_code == 413
    assert log_in(client, "bob", Origin="https://other.example.com").status_code == 403
    log_in(client, "bob")
    assert client.post("/mtaq/api/v1/tokens", json={"name": "ci"}).status_code == 403
    assert client.post("/mtaq/mtaq/api/v1/tokens", json={"name": "ci"}).status_code == 404
    log_in(client, "carol")
    assert client.get("/mtaq").headers["location"] == "/mtaq/messages"
    assert 'href="/mtaq/tail"' in client.get("/mtaq/messages").text
    assert client.get("/mtaq/sites").status_code == 403


@pytest.mark.parametrize(("proxies", "status"), [(PROXY, 303), ("", 429)])
def test_lockout_is_per_client_behind_a_trusted_proxy(connect: Connect, proxies: str, status: int) -> None:
    """An untrusted peer cannot escape its lockout with X-Forwarded-For."""
    client = connect(*USERS, f"--www-proxies={proxies}")
    for _ in range(MAX_FAILURES):
        log_in(client, "ann", "wrong", **{"X-Forwarded-For": "192.0.2.1"})
    assert log_in(client, "ann", **{"X-Forwarded-For": "192.0.2.9, 192.0.2.1"}).status_code == 429
    assert log_in(client, "ann", **{"X-Forwarded-For": "192.0.2.2"}).status_code == status


@pytest.mark.parametrize(
    ("values", "client"),
    [
        ([], PROXY),
        (["192.0.2.9, 192.0.2.1, 10.0.0.2"], "192.0.2.1"),
        (["192.0.2.9", "192.0.2.1:4711"], "192.0.2.1"),
        (["[2001:DB8::1]:4711"], "2001:db8::1"),
        (["2001:db8::1"], "2001:db8::1"),
        (["192.0.2.9, unknown"], PROXY),
    ],
)
def test_client_ip_is_last_untrusted_x_forwarded_for_address(values: list[str], client: str) -> None:
    scope = {"client": (PROXY, 1), "headers": [(b"x-forwarded-for", value.encode()) for value in values]}
    assert apply_forwarded_headers(scope, configure("--www-proxies=10.0.0.0/24").console)["client"][0] == client


def test_without_auth_public_host_is_allowed_with_a_warning(connect: Connect) -> None:
    client = connect()
    assert client.get("/mtaq/pauses", headers={"Host": "admin.example.com"}).status_code == 200
    assert client.get("/mtaq/pauses", headers={"Host": "other.example.com"}).status_code == 421
    assert any("www-url" in warning for warning in configure(f"--www-url={URL}").warnings)
    assert not any("www-" in warning for warning in configure(f"--www-url={URL}", *USERS).warnings)


def test_www_url_is_normalized() -> None:
    """Browsers send the host in lower case and omit the default port."""
    assert configure("--www-url=HTTPS://Example.com:443/a/B/").console.www_url == "https://example.com/a/B"
    assert configure("--www-url=http://[::1]:8080").console.public_host == "[::1]:8080"


@pytest.mark.parametrize(
    "url", ["/mtaq", "example.com", "ftp://a/", "https://u:pw@a/", "https://a/?q", "https://a//b", "https://a/../b",
            "https://a:99999/", "https://a/b c"],
)  # fmt: skip
def test_invalid_urls_are_rejected(url: str) -> None:
    """The error names the key."""
    with pytest.raises(ConfigErrors, match="www-url"):
        configure(f"--www-url={url}")
