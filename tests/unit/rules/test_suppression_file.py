"""Reading suppression lists that mtaq and other products export."""

from __future__ import annotations

import io
import json

import pytest

from mtaq.admin.csv_export import export_suppressions
from mtaq.protocols.tables.columns import TableError
from mtaq.rules.suppression_file import SuppressionFile, export_row
from mtaq.rules.suppressions import Suppression

ANN = "ann@example.com"

EXPORTS = {
    "Mailgun unsubscribes": f'address,tags,created_at\n{ANN},spring,"Tue, 03 Mar 2026 09:00:00 UTC"\n',
    "Mailgun bounces": f'address,code,error,created_at\n{ANN},550,"5.1.1 No such user\n5.1.1 <{ANN}>",2026-03-03\n',
    "Mailgun API": json.dumps({"items": [{"address": ANN, "tags": ["a"], "tag": "*"}], "paging": {"next": "x"}}),
    "SendGrid": f"status,reason,email,created\n5.1.1,unknown,{ANN},1772528400\n",
    "SendGrid API": json.dumps([{"created": 1772528400, "email": ANN, "reason": 'a "b"\n' * 2000}]),
    "SendGrid group": json.dumps([ANN]),
    "Postmark": f"Email Address,Suppression Reason,Origin,Date,From Email\n{ANN},HardBounce,Recipient,,a@b.test\n",
    "SES": json.dumps({"SuppressedDestinationSummaries": [{"EmailAddress": ANN, "Reason": "BOUNCE"}]}, indent=4),
    "SES pages": json.dumps({"Items": [{"EmailAddress": ANN}], "NextToken": "x"}) + '\n{"Items": []}\n',
    "Mailchimp": (
        "Email Address,Address,Sender name,UNSUB_REASON,UNSUB_REASON,UNSUB_REASON_OTHER,NOTES,TAGS\n"
        f'{ANN},1 Mill Lane,Ann,NORMAL,NORMAL,,,"""Customer"",""2026"""\n'
    ),
    "Mandrill": f"email,reason,expires_at,expired,sender,expires_at\n{ANN},spam,2036-01-01,false,a@b.test,2036-01-01\n",
    "listmonk": f'uuid,email,name,attributes,status\n5e1f,{ANN},Ann,"{{""a"": 1, ""b"": ""c""}}",blocklisted\n',
    "Postal": f"id,type,address,reason,timestamp,keep_until\n1,recipient,{ANN},hard fail,1772528400.5,1775120400.5\n",
    "address and domain": f"domain,address,from_email,recipient_id\nexample.com,{ANN},a@b.test,7\n",
    "order number": f"order,email,Accepts Email\n# a comment\n#1001,{ANN},no\n",
    "dotted names": f"id,email,profile.name\n1,{ANN},Ann\n",
    "wildcards": f"email,tag,sender-domain,expires\n{ANN},*,*,Never\n",
    "list of tags": f'email,tag,expires\n{ANN},"spring, *",NULL\n',
}  # fmt: skip


def read(text: str) -> tuple[list[Suppression], list[int], list[str]]:
    """Return the entries, the numbers of the invalid lines, and the notes."""
    lines: list[int] = []
    file = SuppressionFile(io.BytesIO(text.encode()), {}, on_error=lambda line, _: lines.append(line))
    return list(file.entries()), lines, file.notes


@pytest.mark.parametrize("text", EXPORTS.values(), ids=EXPORTS)
def test_export_of_another_product_suppresses_all_mail(text):
    [entry], invalid_lines, notes = read(text)
    assert (entry.pattern, entry.tag, entry.sender_domain, entry.expires_at) == (ANN, None, None, None)
    assert invalid_lines == []
    assert "restricted" not in str(notes)


def test_domain_column_is_not_mistaken_for_the_recipient():
    with pytest.raises(TableError, match="Customer email"):
        read(f"Customer email,Domain\n{ANN},example.com\n")


def test_invalid_json_entry_is_reported_by_its_number():
    entries, invalid_lines, _ = read(json.dumps([{"email": "ann@"}, {"email": ANN}, {"id": 3}, {"email": [ANN]}]))
    assert ([entry.pattern for entry in entries], invalid_lines) == ([ANN], [1, 3, 4])


def test_own_exports_round_trip_and_restricted_entries_are_counted():
    entries = [
        Suppression(pattern=ANN, tag="spring", reason='said "no", twice'),
        Suppression(pattern="#sales@example.com", tag="list:a, b*"),
        Suppression(pattern="*.example.org", sender_domain=""),
    ]
    for text in ("".join(export_suppressions(entries)), "\n".join(json.dumps(export_row(each)) for each in entries)):
        found, invalid_lines, notes = read(text)
        assert (found, invalid_lines) == (entries, [])
        assert [note.split()[0] for note in notes] == ["2", "1"]
