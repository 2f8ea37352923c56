"""The return path of an untrusted client's mail never authenticates a forged From header."""

from __future__ import annotations

import pytest

from mtaq.deliver.forwarding import UNVERIFIED_SENDER, choose_return_path
from mtaq.model.address import Address
from mtaq.model.dns import DnsAnswer, DnsStatus
from mtaq.model.outbox import parse_outbox_properties

OURS, OUTSIDE, FORGED = "bounces@feedback.example.org", "web@example.net", "From: accounts@example.org"
LAST_RESORT, OFFICE_IP = str(UNVERIFIED_SENDER), "192.0.2.7"
ZONE = {
    "_dmarc.example.org": "v=DMARC1; p=reject",
    "_dmarc.ours.co.uk": "v=DMARC1; p=reject",
    "_dmarc.theirs.co.uk": "v=DMARC1; p=reject",
    "example.org": f"v=spf1 ip4:{OFFICE_IP} -all",
    "example.net": "v=spf1 +all",
}
WITH_EHLO_SPF = ZONE | {"relay.example.org": "v=spf1 a -all"}


async def choose(
    header=FORGED, *, sender=OUTSIDE, path=OURS, zone=ZONE, ip="192.0.2.66", authors=None, edited=None,
    feedback="feedback.example.org", **properties,
):  # fmt: skip
    async def lookup(query):
        if zone is None:
            return DnsAnswer(DnsStatus.FAILED)
        text = zone.get(query.name)
        return DnsAnswer(DnsStatus.RECORDS, ((text.encode(),),)) if text else DnsAnswer(DnsStatus.NO_NAME)

    connection = {"trusted": False, "remote-ip": ip, "authors": authors}
    mail = {"envelope": sender, "recipient": "ann@example.com", "mime": f"{header}\r\n\r\n", "connection": connection}
    result = await choose_return_path(
        parse_outbox_properties(mail | properties),
        f"{edited or header}\r\n\r\n".encode(),
        Address(*path.split("@")) if path else None,
        feedback_domain=feedback,
        ehlo_name="relay.example.org",
        new_dns_lookup=lambda: lookup,
    )
    return str(result or "")


@pytest.mark.parametrize(
    ("mail", "expected"),
    [
        ({}, OUTSIDE),
        ({"header": "from : A <a@News.EXAMPLE.org>"}, OUTSIDE),
        ({"header": "From: a@news.example.org", "zone": {"_dmarc.news.example.org": "v=DMARC1; p=none"}}, OUTSIDE),
        ({"header": "From: a@other.test, b@example.org"}, OUTSIDE),
        ({"header": "From: a@ours.co.uk", "path": "b@feedback.ours.co.uk"}, OUTSIDE),
        ({"zone": None}, OUTSIDE),
        ({"ip": OFFICE_IP}, OUTSIDE),
        ({"path": "rewritten@example.org", "feedback": ""}, OUTSIDE),
        ({"checks": [{"spf": "pass"}, {"dmarc": "fail"}]}, OUTSIDE),
        ({"edited": "From: External <Accounts@example.org>"}, OUTSIDE),
        ({"authors": ["=?utf-8?q?accounts?=@example.org"]}, OUTSIDE),
        ({"authors": []}, OUTSIDE),
        ({"header": f"From: a@other.test\r\n{FORGED}"}, ""),
        ({"header": 'From: "a@example.org"'}, ""),
        ({"header": "From: Bob :) <a@exa(x)mple.\r\n ORG>"}, ""),
        ({"header": "From: a@other.test\r\nFrom\x0b: a@example.org"}, ""),
        ({"header": "From: a@other.test\r\nTo: b\r\nFr\x00om: a@example.org"}, ""),
        ({"sender": "a@example.org"}, ""),
        ({"sender": "a@feedback.example.org"}, ""),
        ({"sender": "a@example.org", "path": "a@example.org"}, ""),
        ({"sender": "a@example.org", "zone": WITH_EHLO_SPF}, LAST_RESORT),
        ({"sender": "", "path": "", "zone": WITH_EHLO_SPF}, LAST_RESORT),
    ],
)
async def test_forged_mail_gets_an_unaligned_return_path(mail, expected):
    assert await choose(**mail) == expected


@pytest.mark.parametrize(
    "mail",
    [
        {"header": "From: bob@example.net", "zone": None},
        {"header": "From: bob@notexample.org", "zone": None},
        {"header": 'From: "a@example.org" <bob@example.net>'},
        {"header": "From: a@theirs.co.uk", "path": "b@feedback.ours.co.uk"},
        {"header": "Subject: no author"},
        {"header": "From: root"},
        {"header": "From: Bob :) <bob@example.net>\r\nTo: info@example.org"},
        {"header": 'From: 27" Screens <shop@example.net>'},
        {"header": "From: bob@example.net\r\nFrom: bob@example.net"},
        {"zone": {}},
        {"zone": {"_dmarc.example.org": "v=DMARC1; p=reject; aspf=s"}},
        {"checks": [{"dmarc": "pass"}]},
        {"ip": OFFICE_IP, "sender": "accounts@example.org"},
        {"authors": ["bob@example.net"]},
        {"edited": "From: info@example.org"},
        {"sender": "a@example.org", "path": "a@example.org", "feedback": ""},
        {"sender": "", "path": "", "zone": WITH_EHLO_SPF, "connection": {"trusted": False}},
    ],
)
async def test_other_forwarded_mail_keeps_its_return_path(mail):
    assert await choose(**mail) == mail.get("path", OURS)
