"""The console behind nginx, over HTTPS and below a sub-path."""

from __future__ import annotations

import re
import socket
import subprocess
from collections.abc import Iterator
from typing import NamedTuple

import pytest
import trustme
from playwright.sync_api import Browser, expect

from tests.support.browser import reader
from tests.support.console import ConsoleStack, console_stack
from tests.support.instance import ROOT, free_port, wait_until
from tests.support.programs import program_path

pytestmark = pytest.mark.peers("nginx")

NGINX_CONF = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    ssl_certificate server.pem; ssl_certificate_key server.pem;
    server { listen 127.0.0.1:%(guide)d ssl; %(location)s }
    server { listen 127.0.0.1:%(bare)d ssl; location /mtaq/ { proxy_pass http://127.0.0.1:8485/; } }
}
"""


class Proxied(NamedTuple):
    """A relay, and nginx's port for each configuration."""

    relay: ConsoleStack
    ports: dict[str, int]


@pytest.fixture(scope="module")
def proxied(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Proxied]:
    """nginx with the guide's configuration, and with a bare one that removes the sub-path and adds no headers."""
    directory, ports = tmp_path_factory.mktemp("nginx"), {"guide": free_port(), "bare": free_port()}
    [location] = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/guide/console.md").read_text(), re.DOTALL)
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(directory / "server.pem")
    options = {"www_url": f"https://localhost:{ports['guide']}/mtaq/", "www_proxies": "127.0.0.1"}
    with console_stack(directory, www_auth="hardcoded://ann:secret", www_roles="ann=admin", **options) as relay:
        text = NGINX_CONF % {**ports, "location": location}
        (directory / "nginx.conf").write_text(text.replace("127.0.0.1:8485", f"127.0.0.1:{relay.www_port}"))
        with subprocess.Popen([program_path("nginx"), "-p", directory, "-c", "nginx.conf", "-e", "stderr"]) as nginx:
            try:
                wait_until(lambda: is_listening(ports["bare"]), "nginx")
                yield Proxied(relay, ports)
            finally:
                nginx.terminate()


def is_listening(port: int) -> bool:
    """Return whether a local port accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize("configuration", ["guide", "bare"])
def test_console_session_works_behind_nginx_under_sub_path(
    browser: Browser, proxied: Proxied, configuration: str
) -> None:
    """Log in, follow the live tail to a trace, save and undo a rule, and log out."""
    url, recipient = f"https://localhost:{proxied.ports[configuration]}", f"{configuration}@example.com"
    with reader(browser, url) as page:
        requested: list[str] = []
        page.on("request", lambda request: requested.append(request.url))
        page.goto("/mtaq/tail?query=event:delivered")
        page.get_by_label("Username").fill("ann")
        page.get_by_label("Password").fill("secret")
        page.get_by_role("button", name="Log in").click()
        expect(page.get_by_role("heading", level=1)).to_contain_text("0 events")  # the first batch has arrived
        [cookie] = page.context.cookies()
        assert (cookie["path"], cookie["secure"]) == ("/mtaq", True)

        proxied.relay.send(recipient)
        search = f"/mtaq/api/v1/messages?query=to:{recipient}&outcome=delivered"
        wait_until(lambda: page.request.get(search).json()["rows"], "the delivery")
        page.get_by_text(recipient).click()
        page.get_by_role("link", name="View trace").click()
        expect(page.get_by_role("region", name="Message trace")).to_be_visible()
        assert page.locator("[href^='/']:not([href^='/mtaq/']), [action^='/']:not([action^='/mtaq/'])").count() == 0

        page.get_by_role("link", name="Pauses").click()
        page.get_by_role("link", name="New pause").click()
        page.get_by_label("Tag").fill("spring")
        expect(page.get_by_text("mtaq pause add --tag spring")).to_be_visible()
        page.get_by_role("button", name="Save").click()
        expect(page.get_by_role("row", name="spring")).to_be_visible()
        page.get_by_role("button", name="Undo").click()
        expect(page.get_by_role("row", name="spring")).to_have_count(0)

        page.get_by_role("button", name="Log out").click()
        expect(page.get_by_label("Password")).to_be_visible()
        assert page.context.cookies() == []
        assert [each for each in requested if not each.startswith(f"{url}/mtaq/")] == []
