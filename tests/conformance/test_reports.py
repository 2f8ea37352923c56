"""Real bounces and reports collected by other projects.

Nonstandard bounces are parsed with a null sender, as they would arrive. Machine-readable fields are compared
ignoring comments, brackets and folding whitespace.
"""

from __future__ import annotations

import gzip
import io
import re
import zipfile
from typing import Any

import orjson
import pytest
from jsonschema import Draft202012Validator
from reference.schema import schema

from mtaq.protocols.reports import may_be_report, parse_report
from tests.conformance.vectors import HERE, departs, home, params

SCHEMA = Draft202012Validator(schema("report")["properties"]["report"])
TYPES = {"dmarc-aggregate": "dmarc", "dmarc-aggregate-invalid": "dmarc", "dmarc-failure": "arf"}
#: Out-of-office replies that the other projects count as bounces.
ANSWERS = {"vacation"}

Json = dict[str, Any]


def read(content: bytes, envelope: str = "") -> Json:
    """Return the parsed report, or an empty one.

    Also assert that line endings don't matter and that the pre-check agrees.
    """
    report = parse_report(content, envelope=envelope)
    assert report is None or may_be_report(content, envelope)
    found = {} if report is None else report.to_json()
    assert not found or [error.message for error in SCHEMA.iter_errors(found)] == []
    assert orjson.loads(orjson.dumps(found)) == found
    if b"\r\n" not in content and b"\n\n" in content and b"Encoding: binary" not in content:
        on_the_wire = parse_report(content.replace(b"\n", b"\r\n"), envelope=envelope)
        assert (on_the_wire.to_json() if on_the_wire else {}).keys() == found.keys()
    return found


def message(suite: str, case: Json) -> bytes:
    return (home(suite) / case["file"]).read_bytes()


def assert_conforms(suite: str, case: Json, got: object, wanted: object) -> None:
    """Assert that the case passes, or that it fails if it is a listed departure."""
    assert (got == wanted) is not departs(suite, case["id"]), f"{got} for {wanted}"


@pytest.mark.parametrize("case", params("reports/own"))
def test_report_parser_recognizes_each_type_of_mail_report_and_ignores_lookalikes(case: Json) -> None:
    found = read(message("reports/own", case), "someone@reporter.example")
    assert_conforms("reports/own", case, found.get("type"), case["type"])
    for name, value in case["expect"].items():
        if name == "recipients":
            names = ("final-recipient", "action", "status")
            assert [[one[name] for name in names] for one in found["recipients"]] == value
        elif name == "policies":
            assert len(found["tls-report"]["policies"]) == value
        elif name == "feedback_type":
            assert found["feedback-type"] == value


def zipped(raw: bytes) -> bytes:
    held = io.BytesIO()
    with zipfile.ZipFile(held, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("report.xml", raw)
    return held.getvalue()


CARRIERS = {
    "application/octet-stream": lambda raw: raw,
    "application/gzip": gzip.compress,
    "application/zip": zipped,
}


def mails(suite: str, case: Json) -> list[bytes]:
    """Return the case's message, or messages with its document attached."""
    content = message(suite, case)
    if case["form"] == "mail":
        return [content]
    head = "Content-Transfer-Encoding: binary\nContent-Type: "
    return [f"{head}{kind}\n\n".encode() + pack(content) for kind, pack in CARRIERS.items()]


@pytest.mark.parametrize("case", params("reports/parsedmarc"))
def test_parsedmarc_sample_reports_are_recognized_in_every_container_format(case: Json) -> None:
    wanted = TYPES.get(case["type"], case["type"])
    found = [read(mail, "a@b.example") for mail in mails("reports/parsedmarc", case)]
    assert_conforms("reports/parsedmarc", case, {one.get("type") for one in found}, {wanted})
    assert all(one == found[0] for one in found)


@pytest.mark.parametrize("case", params("reports/mail-auth"))
def test_parsed_reports_contain_every_value_that_the_mail_auth_library_finds(case: Json) -> None:
    theirs = orjson.loads((home("reports/mail-auth") / case["parsed"]).read_bytes())
    for mail in mails("reports/mail-auth", case):
        found = read(mail, "a@b.example")
        assert_conforms("reports/mail-auth", case, found.get("type"), TYPES.get(case["type"], case["type"]))
        if found["type"] == "tlsrpt":
            assert found["tls-report"] == theirs
        elif found["type"] == "dmarc":
            assert missing(theirs, found["feedback"]) == []
        else:
            assert missing({name.replace("_", "-"): value for name, value in theirs.items()}, found) == []


#: Maps their field names to the standard ones.
WORDS = {"relaxed": "r", "strict": "s", "authfailure": "auth-failure", "mailfrom": "mfrom", "other": "sampled_out"}
#: Fields that their parser derives, or fills with a default.
THEIR_OWN = {"version", "testing", "arrival-date", "message", "headers", "incidents", "source-port", "extensions"}


def missing(theirs: Any, ours: Any, name: str = "") -> list[str]:
    """Return the values that their result has and ours lacks."""
    if isinstance(theirs, dict):
        inner = ours if isinstance(ours, dict) else {}
        return [
            text
            for key, value in theirs.items()
            if key not in THEIR_OWN
            for text in missing(value, inner.get(key.rstrip("_")), key)
        ]
    if isinstance(theirs, list):
        items = ours if isinstance(ours, list) else [ours] * len(theirs)
        return [text for one, other in zip(theirs, items, strict=True) for text in missing(one, other, name)]
    if theirs in (None, "", "Unspecified"):
        return []
    if isinstance(ours, list):
        return [] if plain(theirs) in map(plain, ours) else [f"{name}: {theirs!r} not in {ours!r}"]
    words = [plain(theirs), WORDS.get(plain(theirs), plain(theirs))]
    return [] if plain(ours) in words else [f"{name}: {theirs!r}, not {ours!r}"]


def plain(value: Any) -> str:
    text = re.sub(r"\s+", " ", str(value)).strip().lower()
    return text.removeprefix("<").removesuffix(">")


@pytest.mark.parametrize("suite", ["reports/flufl", "reports/sisimai"])
def test_bounce_samples_from_flufl_and_sisimai_are_loaded(suite: str) -> None:
    assert len(params(suite)) > 50


@pytest.mark.parametrize("case", params("reports/flufl"))
def test_bounce_parsing_agrees_with_flufl_bounce(case: Json) -> None:
    found = read(message("reports/flufl", case))
    if case["mime"]["type"]:
        assert_conforms("reports/flufl", case, summary(found), wanted_summary(case["mime"], found))
    else:
        wanted = {(address, "failed") for address in case["flufl"]["permanent"]}
        wanted |= {(address, "delayed") for address in case["flufl"]["temporary"]}
        got = {(one["final-recipient"], one["action"]) for one in found.get("recipients", ())}
        assert_conforms("reports/flufl", case, got, wanted)


@pytest.mark.slow
@pytest.mark.parametrize("case", params("reports/sisimai"))
def test_bounce_parsing_agrees_with_sisimai(case: Json) -> None:
    found = read(message("reports/sisimai", case))
    if case["mime"]["type"]:
        assert_conforms("reports/sisimai", case, summary(found), wanted_summary(case["mime"], found))
    else:
        bounces = [one for one in case["sisimai"] if one["reason"] not in ANSWERS]
        wanted = {one["recipient"].lower() for one in bounces}
        got = {one["final-recipient"].lower() for one in found.get("recipients", ())}
        assert_conforms("reports/sisimai", case, (found.get("type"), got), ("dsn" if wanted else None, wanted))


def summary(found: Json) -> tuple[Any, ...]:
    """Return the fields of a report that the vectors cover."""
    if found.get("type") == "arf":
        return "arf", found["feedback-type"]
    rows = [
        (one["final-recipient"], one.get("action"), one.get("status"), one.get("diagnostic-code", "")[:200])
        for one in found.get("recipients", ())
        if "final-recipient" in one and "recognised-by" not in found
    ]
    return found.get("type"), rows


def wanted_summary(mime: Json, found: Json) -> tuple[Any, ...]:
    if mime["type"] == "arf":
        assert missing(mime["fields"], found) == []
        return "arf", mime["feedback_type"]
    rows = [
        (
            one["final_recipient"].strip("<>"),
            re.sub(r"\(.*?\)", "", one["action"]).strip().lower() if one["action"] else None,
            one["status"] and re.sub(r"\(.*?\)", "", one["status"]).strip(),
            re.sub(r"\s+", " ", one["diagnostic"] or "")[:200],
        )
        for one in mime.get("recipients", ())
    ]
    return mime["type"], rows


@pytest.mark.parametrize("name", sorted(path.name for path in (HERE / "reports" / "sisimai-not").iterdir()))
def test_sisimai_non_bounce_samples_are_not_reports(name: str) -> None:
    content = (HERE / "reports" / "sisimai-not" / name).read_bytes()
    assert read(content, "shironeko@example.com") == {}
    assert read(content) == {}
