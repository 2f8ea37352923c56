"""Console access control: logins, roles, tokens and cross-site requests."""

from __future__ import annotations

import asyncio
import html
import json
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from reference.schema import OUTBOX
from starlette.testclient import TestClient

from mtaq.admin.history import record_events
from mtaq.config import ConfigErrors, load
from mtaq.config.logins import FileAuthConfig
from mtaq.console.app import create_app
from mtaq.console.auth.credentials import Credentials
from mtaq.console.auth.login import FAILURE_DELAY_S, MAX_FAILURES
from mtaq.console.auth.permissions import get_required_scope
from mtaq.console.auth.send_scope import PRIVILEGED_PROPERTIES
from mtaq.console.auth.sessions import SESSION_COOKIE, SESSION_TTL_S, Sessions
from mtaq.console.console import Console
from mtaq.console.pages.rules import PAGES
from mtaq.model.times import utc_now
from mtaq.rules.database import Database
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.token import hash_token, new_token
from mtaq.telemetry.event_types import MESSAGE_INJECTED
from tests.unit.receive.fakes import event_log

LOGINS = "hardcoded://ann:a-secret,bob:b-secret,carol:c-secret,dave:d-secret"
ROLES = "ann=admin, bob=operate, carol=view@example.com+example.org, eve=admin"

ConsoleFactory = Callable[..., TestClient]


@pytest.fixture
def console(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ConsoleFactory:
    """Return a factory for clients of a console with the given settings."""
    monkeypatch.setattr("mtaq.console.auth.login.FAILURE_DELAY_S", 0.0)
    assert FAILURE_DELAY_S > 0

    def opened(host: str = "localhost", **options: str) -> TestClient:
        given = {
            "data-directory": tmp_path, "run-directory": tmp_path, "rabbitmq-address": f"embedded://{tmp_path}/queue",
        } | {key.replace("_", "-"): value for key, value in options.items()}  # fmt: skip
        settings = load(path=None, environ={}, overrides=[f"--{key}={value}" for key, value in given.items()])
        events, _ = event_log()
        made = Console(settings, events)
        opened.console = made  # type: ignore[attr-defined]
        return TestClient(create_app(made, events), base_url=f"http://{host}", follow_redirects=False)

    return opened


def log_in(client: TestClient, user: str, password: str = "", then: str = "/") -> Any:
    """Submit the login form."""
    return client.post("/login", data={"user": user, "password": password or f"{user[0]}-secret", "then": then})


def test_without_auth_only_localhost_host_header_is_accepted(console: ConsoleFactory) -> None:
    """This prevents DNS rebinding."""
    assert console().get("/api/v1/settings").status_code == 200
    assert console("127.0.0.1:8485").get("/api/v1/settings").status_code == 200
    answer = console("evil.example").get("/api/v1/settings")
    assert answer.status_code == 421
    assert "localhost" in answer.json()["detail"]


@pytest.mark.parametrize(
    "headers",
    [{"Origin": "http://evil.example"}, {"Sec-Fetch-Site": "cross-site"}, {"Origin": "null"}],
)
def test_cross_site_post_is_rejected(console: ConsoleFactory, headers: dict[str, str]) -> None:
    client = console()
    answer = client.post("/api/v1/pauses", json={"all": True}, headers=headers)
    assert answer.status_code == 403
    assert client.get("/api/v1/pauses").json()["rows"] == []


def test_every_response_has_security_headers(console: ConsoleFactory) -> None:
    client = console(www_auth=LOGINS)
    for path in ("/login", "/api/v1/settings", "/static/console.css", "/nowhere"):
        headers = client.get(path).headers
        assert "require-trusted-types-for 'script'" in headers["content-security-policy"]
        assert "unsafe" not in headers["content-security-policy"]
        assert headers["x-content-type-options"] == "nosniff"


def test_login_is_required_and_role_limits_access(console: ConsoleFactory) -> None:
    client = console("console.example.com", www_auth=LOGINS, www_roles=ROLES)
    assert client.get("/api/v1/settings").status_code == 401
    turned_away = client.get("/sites?cursor=a")
    assert (turned_away.status_code, turned_away.headers["location"]) == (303, "/login?then=/sites%3Fcursor%3Da")
    assert log_in(client, "bob", "wrong").status_code == 401
    answer = log_in(client, "bob", then="/sites?cursor=a")
    assert (answer.status_code, answer.headers["location"]) == (303, "/sites?cursor=a")
    assert "httponly" in answer.headers["set-cookie"].lower()
    assert "samesite=lax" in answer.headers["set-cookie"].lower()
    frame = client.get("/api/v1/frame").json()
    assert (frame["user"], frame["role"]) == ("bob", "operate")
    assert client.post("/api/v1/pauses", json={"all": True}).status_code == 200
    assert client.post("/api/v1/tokens", json={"name": "x"}).json()["detail"] == "Requires the role admin."
    [change] = client.get("/api/v1/changes").json()["rows"]
    assert (change["user"], change["way"], change["before"]) == ("bob", "console", None)
    assert change["what"].startswith("Added pause ")
    client.post("/logout")
    assert client.get("/api/v1/frame").status_code == 401


def test_user_without_role_cannot_log_in(console: ConsoleFactory) -> None:
    client = console(www_auth=LOGINS, www_roles=ROLES)
    answer = log_in(client, "dave")
    assert answer.status_code == 403
    assert "www-roles" in answer.text
    assert SESSION_COOKIE not in client.cookies


@pytest.mark.parametrize("then", ["//evil.example", "https://evil.example", "/\\evil.example", "javascript:alert(1)"])
def test_login_does_not_redirect_to_other_sites(console: ConsoleFactory, then: str) -> None:
    client = console(www_auth=LOGINS, www_roles=ROLES)
    assert log_in(client, "ann", then=then).headers["location"] == "/"
    assert "evil" not in client.get("/login", params={"then": then}).text


def test_repeated_failed_logins_cause_lockout(console: ConsoleFactory) -> None:
    client = console(www_auth=LOGINS, www_roles=ROLES)
    for _ in range(MAX_FAILURES):
        assert log_in(client, "ann", "wrong").status_code == 401
    assert log_in(client, "ann").status_code == 429


def test_domain_restricted_user_cannot_see_global_data(console: ConsoleFactory) -> None:
    client = console(www_auth=LOGINS, www_roles=ROLES)
    log_in(client, "carol")
    assert client.get("/").headers["location"] == "/messages"
    assert client.get("/api/v1/messages").status_code == 200
    assert client.get("/api/v1/frame").json()["domains"] == ["example.com", "example.org"]
    for path in ("now", "sites", "settings", "pauses", "tokens", "live", "queues", "queues/outbox/messages"):
        assert client.get(f"/api/v1/{path}").status_code == 403
    assert client.get("/metrics").status_code == 403


def test_menu_of_restricted_user_has_only_permitted_pages(console: ConsoleFactory) -> None:
    client = console(www_auth=LOGINS, www_roles=ROLES)
    log_in(client, "carol")
    page = client.get("/messages").text
    menu = re.findall(r'href="(/[^"?#]*)"', page[page.index('id="menu"') : page.index('id="content"')])
    assert "/messages" in menu
    assert "/tail" in menu
    assert {client.get(path).status_code for path in menu} == {200}
    assert 'data-live=""' in page


def test_api_token_is_limited_by_scopes_and_expiry(console: ConsoleFactory, tmp_path: Path) -> None:
    client = console("relay.example.com", www_auth=LOGINS, www_roles=ROLES)
    texts = {"reader": ("view",), "sender": ("inject",), "script": ("operate",), "gone": ("admin",)}
    tokens = {name: new_token() for name in texts}
    entries = [
        RULE_TYPES["tokens"].build_rule(
            {"name": name, "scopes": list(texts[name]), "sha256": hash_token(token)}, utc_now()
        )
        for name, token in tokens.items()
        if name != "gone"
    ]
    console.console._state.rules = {"tokens": entries}  # type: ignore[attr-defined]  # as it is read every 2 s

    def status(name: str, method: str, path: str) -> int:
        headers = {"Authorization": f"Bearer {tokens[name]}"}
        return client.request(method, f"/api/v1/{path}", headers=headers, json={}).status_code

    assert status("reader", "GET", "settings") == 200
    assert status("reader", "POST", "inject") == 403
    assert status("sender", "POST", "inject") == 422
    assert status("sender", "GET", "settings") == 403
    assert status("script", "GET", "settings") == 200
    assert status("script", "DELETE", "pauses/x") == 404
    assert status("script", "POST", "tokens") == 403
    assert status("gone", "GET", "settings") == 401


def test_session_cookie_survives_restart_expires_and_cannot_be_forged(tmp_path: Path) -> None:
    sessions, now = Sessions(tmp_path / "key"), time.time()
    cookie = sessions.create("ann:x", now)
    assert Sessions(tmp_path / "key").authenticate(cookie, now + SESSION_TTL_S - 1) == "ann:x"
    assert sessions.authenticate(cookie, now + SESSION_TTL_S) is None
    assert Sessions(tmp_path / "another").authenticate(cookie, now) is None
    text, _, signature = cookie.partition(".")
    changed = f"{signature[:-1]}{'1' if signature[-1] == '0' else '0'}"
    for other in ("", "x", f"{text}.", f"{text}.{changed}", f"{text[:-4]}AAAA.{signature}", "ä.ö"):
        assert sessions.authenticate(other, now) is None
    assert (tmp_path / "key").stat().st_mode & 0o77 == 0


def test_unlisted_write_routes_require_operate_scope() -> None:
    assert get_required_scope("GET", "/whatever") == "view"
    assert get_required_scope("POST", "/api/v1/whatever") == "operate"
    assert get_required_scope("DELETE", "/api/v1/tokens/x") == "admin"


def test_only_token_hash_is_stored(tmp_path: Path, console: ConsoleFactory) -> None:
    client = console()
    token = client.post("/api/v1/tokens", json={"name": "ci", "scopes": ["view"]}).json()["token"]
    assert token.startswith("mtaq_")
    database = Database(f"sqlite://{tmp_path}/mtaq.db")
    database.open()
    (entry,) = database.list_rules("tokens")
    database.close()
    assert token not in repr(entry)
    assert entry.sha256 == hash_token(token)
    assert entry.sha256 not in client.get("/api/v1/tokens").text


@pytest.mark.parametrize(
    "roles", ["ann", "ann=root", "ann=admin@example.com", "ann=view@", "=view", "ann=view@exa mple"]
)
def test_invalid_www_roles_is_a_config_error(roles: str) -> None:
    with pytest.raises(ConfigErrors, match="www-roles"):
        load(path=None, environ={}, overrides=[f"--www-roles={roles}"])


BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


def test_browsers_get_html_errors_and_api_clients_get_json(console: ConsoleFactory) -> None:
    client = console()
    for path in ("/nowhere", "/?span=week"):
        answer = client.get(path, headers=BROWSER | {"Referer": "http://localhost/sites?cursor=a"})
        assert answer.status_code in (404, 422)
        assert answer.headers["content-type"].startswith("text/html")
        assert 'href="/sites?cursor=a"' in answer.text
        assert client.get(path).headers["content-type"] == "application/problem+json"
    assert client.get("/api/v1/nowhere", headers=BROWSER).headers["content-type"] == "application/problem+json"
    elsewhere = client.get("/nowhere", headers=BROWSER | {"Referer": "http://evil.example/there"})
    assert "there" not in elsewhere.text.partition("<main>")[2].replace("There is", "")


def test_form_post_after_session_expiry_links_to_login_and_back(console: ConsoleFactory) -> None:
    client = console("console.example.com", www_auth=LOGINS, www_roles=ROLES)
    came_from = {"Referer": "http://console.example.com/pauses?new=1"}
    answer = client.post("/pauses?new=1", data={"do": "save"}, headers=BROWSER | came_from)
    assert answer.status_code == 401
    assert 'href="/login?then=/pauses%3Fnew%3D1"' in answer.text


def test_head_requests_work_with_same_permissions_as_get(console: ConsoleFactory) -> None:
    client = console()
    for path in ("/", "/live", "/messages", "/api/v1/settings", "/static/console.css"):
        answer = client.head(path)
        assert (answer.status_code, answer.content) == (200, b""), path
    assert client.head("/ready").status_code == 503
    assert console(www_auth=LOGINS, www_roles=ROLES).head("/api/v1/settings").status_code == 401


def session_status(client: TestClient, cookie: str) -> int:
    """Send a copy of a session cookie, after another application's cookie."""
    return client.get("/api/v1/frame", headers={"Cookie": f'prefs={{"a":1}}; {SESSION_COOKIE}={cookie}'}).status_code


def test_logout_revokes_only_that_session_even_after_restart(console: ConsoleFactory) -> None:
    client = console(www_auth=LOGINS)
    other, cookie = (log_in(client, "ann").cookies[SESSION_COOKIE] for _ in range(2))
    client.post("/logout")
    for each in (client, console(www_auth=LOGINS)):
        assert (session_status(each, other), session_status(each, cookie)) == (200, 401)


@pytest.mark.parametrize(("users", "status"), [("ann:a-secret", 200), ("ann:changed", 401), ("bob:b-secret", 401)])
def test_session_is_invalidated_when_its_credentials_change(console: ConsoleFactory, users: str, status: int) -> None:
    cookie = log_in(console(www_auth=LOGINS), "ann").cookies[SESSION_COOKIE]
    assert session_status(console(www_auth=f"hardcoded://{users}"), cookie) == status


def test_removal_from_a_users_file_needs_no_restart(tmp_path: Path) -> None:
    """The file is checked on each request."""
    users = tmp_path / "users"
    users.write_text("ann:$6$a\nbob:$6$b\n")
    sessions = Sessions(tmp_path / "key", Credentials([FileAuthConfig(str(users))]).fingerprint)
    cookies = [sessions.create(user, 0) for user in ("ann", "bob")]
    users.write_text("bob:$6$b\n")
    assert [sessions.authenticate(cookie, 1) for cookie in cookies] == [None, "bob"]


@pytest.mark.parametrize(
    ("path", "size_bytes"),
    [("/login", 20_000), ("/pauses", 1_100_000), ("/api/v1/pauses", 1_100_000), ("/api/v1/inject", 3_000_000)],
)
def test_large_bodies_are_rejected(console: ConsoleFactory, path: str, size_bytes: int) -> None:
    """With a Content-Length, and chunked."""
    client, body = console(smtp_maxsize="2000000"), b"a" * size_bytes
    headers = {"Content-Type": "application/json" if "api" in path else "application/x-www-form-urlencoded"}
    for content in (body, iter([body])):
        assert client.post(path, content=content, headers=headers).status_code == 413
    message = {"recipient": "bob@example.com", "mime": "a" * 2_000_000}
    assert client.post("/api/v1/inject?dry_run=true", json=message).status_code == 202


def test_every_outbox_property_is_classified_as_allowed_or_privileged_for_send_scope() -> None:
    """A new property must be added here or be made privileged."""
    assert {row.name for row in OUTBOX} - set(PRIVILEGED_PROPERTIES) == {
        "recipient", "envelope", "pool", "tags", "nextattempt", "delayed", "maxdelivertime", "maxattempts", "retries",
        "priority", "headers", "keepmime", "body", "smtputf8", "requiretls", "dsn", "idempotency-key", "dkim", "mime",
        "mime-base64", "data", "inlinecss", "list", "feedback",
    }  # fmt: skip


def test_smarthost_passwords_are_masked_and_survive_editing(console: ConsoleFactory) -> None:
    """The stored password is never reused for another host."""
    client = console()
    smarthost = {"hostname": "relay.example.com", "username": "shop", "password": "hunter2"}
    setting = {"properties": f"smarthost={json.dumps(smarthost)}"}
    added = client.post("/api/v1/rewrite-rules", json={"recipient": "*@example.com"} | setting)
    editor = f"/rewrites?edit={added.json()['ids'][0]}"
    for answer in (
        added,
        client.post("/api/v1/response-patterns", json={"state": "rcptto"} | setting),
        client.post("/api/v1/rewrite-rules/test", json={"recipient": "bob@example.com"}),
        *map(client.get, (editor, "/api/v1/rewrite-rules", "/api/v1/response-patterns")),
    ):
        assert "***" in answer.text
        assert "hunter2" not in answer.text
    masked = setting["properties"].replace("hunter2", "***")
    assert masked in html.unescape(client.get(editor).text)
    form = {"do": "save", "recipient": "*@example.net"}
    assert client.post(editor, data=form | {"properties": masked.replace("relay.", "other.")}).status_code == 422
    assert client.post(editor, data=form | {"properties": masked}).status_code == 303
    database = Database(console.console.settings_now.database_address)  # type: ignore[attr-defined]
    database.open()
    [rule] = database.list_rules("rewrite_rules")
    database.close()
    assert (rule.recipient, rule.properties) == ("*@example.net", {"smarthost": smarthost})


@pytest.mark.parametrize("path", ["/api/v1/tokens", "/api/v1/tokens%0A", "/tokens%0A", "/signing/keys%0A"])
def test_operator_role_cannot_create_secrets(console: ConsoleFactory, path: str) -> None:
    """The router and the permission check must agree on the path."""
    client = console(www_auth=LOGINS, www_roles=ROLES)
    log_in(client, "bob")
    assert client.post(path, json={"name": "ci"}).status_code in (403, 404)


def test_rule_pages_need_the_same_role_as_the_api() -> None:
    """Otherwise a form offers what it cannot save."""
    for path, page in PAGES.items():
        for name in page.tabs:
            api_scope = get_required_scope("POST", f"/api/v1/{name.replace('_', '-')}")
            assert get_required_scope("POST", f"/{path}") == api_scope, name


def test_metrics_without_credentials_are_401(console: ConsoleFactory) -> None:
    """Prometheus would follow a redirect and fail to parse the login page."""
    assert console(www_auth=LOGINS).get("/metrics").status_code == 401


def test_new_token_works_at_once(console: ConsoleFactory) -> None:
    client = console()
    for name in ("first", "second"):
        token = client.post("/api/v1/tokens", json={"name": name, "scopes": ["view"]}).json()["token"]
        assert client.get("/api/v1/settings", headers={"Authorization": f"Bearer {token}"}).status_code == 200
    assert client.get("/api/v1/settings", headers={"Authorization": f"Bearer {new_token()}"}).status_code == 401


async def test_concurrent_unknown_tokens_share_database_queries(
    console: ConsoleFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    console()
    queries = []

    async def reload_rules() -> None:
        queries.append(await asyncio.sleep(0))

    monkeypatch.setattr(console.console, "_reload_rules", reload_rules)
    await asyncio.gather(*(console.console.refresh_rules() for _ in range(100)))
    assert 1 <= len(queries) <= 2


def test_routes_page_names_the_smarthost(console: ConsoleFactory) -> None:
    assert "smtp.provider.example:2587" in console(smarthost="smtp.provider.example:2587").get("/routes").text


def test_live_tail_starts_with_recent_events_that_the_user_may_see(console: ConsoleFactory) -> None:
    client = console("relay.example.com", www_auth=LOGINS, www_roles=ROLES)
    recipients = ["x'><b>@example.com", "bob@other.example", "skipped@example.com"]
    records = [{"reverse_path": "a@other.example", "forward_path": recipient} for recipient in recipients]
    record_events(console.console.settings_now, MESSAGE_INJECTED, records, at=utc_now())
    log_in(client, "carol")
    page = client.get("/tail?query=-to:skipped").text
    events = json.loads(re.search("data-recent='([^'<>]*)'", page)[1])
    assert [event["forward_path"] for event in events] == recipients[:1]
