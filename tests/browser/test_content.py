"""Reading untrusted mail in the browser."""

import select
import smtplib
import socket
from email.message import EmailMessage
from pathlib import Path

import httpx2
import pytest
from playwright.sync_api import expect

from tests.support.browser import accessibility_violations
from tests.support.console import SCRIPT, console_stack
from tests.support.instance import wait_until

ROLES = {"admin": "admin", "operator": "operate", "viewer": "view", "teacher": "view@school.example"}


@pytest.fixture(scope="module")
def relay(tmp_path_factory):
    users = "hardcoded://" + ",".join(f"{user}:secret" for user in ROLES)
    roles = ",".join(f"{user}={role}" for user, role in ROLES.items())
    with console_stack(tmp_path_factory.mktemp("console"), www_auth=users, www_roles=roles) as running:
        yield running


@pytest.fixture(scope="module")
def tracker():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


@pytest.fixture(scope="module")
def message_path(relay, tracker):
    """Send HTML mail that is deferred, and return the path of its trace."""
    url = f"http://127.0.0.1:{tracker.getsockname()[1]}/"
    mail = EmailMessage()
    mail["From"], mail["Subject"] = "ada@example.org", f"Größe {SCRIPT}"
    mail.set_content(f"first line\n{SCRIPT}\n")
    mail.add_alternative(
        f'<link rel=preconnect href="{url}"><meta http-equiv=refresh content="0;url={url}"><img src="{url}">'
        f'<style>@import "{url}"; p {{ color: rgb(1, 2, 3); background: url({url}) }}</style><iframe src="{url}">'
        f'</iframe><p>Hello</p><a href="{relay.url}/live">Reset</a><script>document.body.remove()</script>',
        subtype="html",
    )
    mail.add_attachment(SCRIPT.encode(), maintype="image", subtype="svg+xml", filename="größe.svg")
    with smtplib.SMTP("127.0.0.1", relay.relay.port, "client.test") as client:
        client.send_message(mail, to_addrs="info@school.example")
    with httpx2.Client(base_url=relay.url, trust_env=False) as client:
        client.post("/login", data={"user": "admin", "password": "secret"})

        def list_deferred():
            return [row for row in client.get("/api/v1/messages").json()["rows"] if row["status"] == "deferred"]

        return f"/messages/{wait_until(list_deferred, 'the deferral')[0]['id']}"


def test_html_mail_is_shown_without_scripts_or_remote_content(browser, relay, tracker, message_path):
    with browser.new_context(base_url=relay.url) as context:  # the page fixture fails when content is blocked
        context.request.post("/login", form={"user": "admin", "password": "secret"})
        page = context.new_page()
        page.goto(message_path)
        page.get_by_role("link", name="View content").click()
        expect(page.get_by_role("heading", level=1)).to_have_text(f"Größe {SCRIPT}")
        assert page.locator("pre").inner_text() == f"first line\n{SCRIPT}\n"
        frame = page.frame_locator("iframe")
        expect(frame.get_by_text("Hello")).to_have_css("color", "rgb(1, 2, 3)")
        assert accessibility_violations(page, iframes=False) == []
        with context.expect_page() as new_tab:
            frame.get_by_role("link", name="Reset").click()
        expect(new_tab.value.locator("body")).to_have_text("alive")
        with page.expect_download() as download:
            page.get_by_role("link", name="größe.svg").click()
        assert (download.value.suggested_filename, Path(download.value.path()).read_text()) == ("größe.svg", SCRIPT)

        page.goto(f"{message_path}/content/html")
        expect(page.get_by_text("Hello")).to_be_visible()
    assert select.select([tracker], [], [], 0)[0] == []


@pytest.mark.parametrize(("user", "status"), [("operator", 200), ("viewer", 403), ("teacher", 403)])
def test_viewing_message_content_requires_operate_role(relay, message_path, user, status):
    with httpx2.Client(base_url=relay.url, trust_env=False) as client:
        client.post("/login", data={"user": user, "password": "secret"})
        for part in ("", "/html", "/attachments/1"):
            assert client.get(f"{message_path}/content{part}").status_code == status
        assert client.get(f"{message_path}/content/attachments/2").status_code == (403 if status == 403 else 404)
