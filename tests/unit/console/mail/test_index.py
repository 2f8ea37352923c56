"""The message index and its search."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from mtaq.console.mail import chunks, scan
from mtaq.console.mail.digest import build_digest
from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.search import PAGE_SIZE, find_messages
from mtaq.console.problems import FieldError
from mtaq.console.schemas.mail import MessageList
from mtaq.storage.history.lookup import find_traces
from mtaq.telemetry.events import format_json_line
from mtaq.telemetry.message_trace import build_traces
from mtaq.telemetry.query import MAX_TERMS, QueryError, parse_query

AT = datetime(2026, 5, 1, 12, tzinfo=UTC)
ACCEPTED = {
    "event": "message.accepted", "at": AT.isoformat(), "message_id": "relay1.06eaih8a000020g30g2gc1o814",
    "reverse_path": "billing@shop.example", "forward_path": "ann@example.com Bob@example.net",
    "peer_ip": "198.51.100.7", "size_bytes": 84_000, "subject": "Your invoice 2026-1187", "tags": "invoice,shop",
}  # fmt: skip
ID = f"{ACCEPTED['message_id']}.1"


def attempt(word: str, seconds: float, number: int = 1, **more: Any) -> dict[str, Any]:
    """Return the event of an attempt."""
    return {
        "event": f"delivery.{word}", "at": (AT + timedelta(seconds=seconds)).isoformat(), "message_id": ID,
        "reverse_path": "billing@shop.example", "forward_path": "ann@example.com", "attempt": number,
        "site": "mx1.example.com,mx2.example.com", "mx_host": "mx1.example.com", "egress_source": "192.0.2.10",
    } | more  # fmt: skip


DEFERRED = attempt(
    "deferred", 1, reply_code=450, enhanced_code="4.2.0", reply_text="Greylisted",
    next_attempt_at=(AT + timedelta(minutes=5)).isoformat(),
)  # fmt: skip
DELIVERED = attempt("delivered", 251, 2, reply_code=250, enhanced_code="2.0.0", reply_text="Ok: queued as 4dKq2T1yYz")


@pytest.fixture
def index(tmp_path: Path) -> Iterator[MailIndex]:
    found = MailIndex(tmp_path / "console.db")
    yield found
    found.close()


def find(index: MailIndex, query: str = "", **how: Any) -> MessageList:
    """Search as the messages page does."""
    given: dict[str, Any] = {"outcome": "all", "cursor": None, "domains": None, "now": AT + timedelta(hours=1)} | how
    return find_messages(index, query, **given)


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
@pytest.mark.parametrize("is_one_batch", [True, False])
def test_newest_event_determines_status_in_any_read_order(
    index: MailIndex, order: tuple[int, ...], is_one_batch: bool
) -> None:
    events = [(ACCEPTED, DEFERRED, DELIVERED)[place] for place in order]
    for batch in [events] if is_one_batch else [[event] for event in events]:
        index.add(batch)
    found = find(index, "to:ann@example.com")
    (row,) = found.rows
    assert (row.id, row.outcome, row.attempts, row.duration_s) == (ID, "delivered", 2, 251)
    assert (row.subject, row.client_ip, row.tags) == ("Your invoice 2026-1187", "198.51.100.7", ["invoice", "shop"])
    assert row.sender == "billing@shop.example"
    assert row.answer == "Accepted by mx1.example.com"
    assert "accepted by mx1.example.com" in row.for_whoever_asks
    assert "4dKq2T1yYz" in row.for_whoever_asks
    assert find(index).counts == {"all": 2, "delivered": 1, "waiting": 1, "failed": 0, "refused": 0}


def test_rewritten_recipient_updates_index_row_and_copy_gets_its_own_row(index: MailIndex) -> None:
    index.add([ACCEPTED])
    index.add([attempt("delivered", 1, forward_path="archive@example.org")])
    assert [row.recipient for row in find(index, f"id:{ID}").rows] == ["archive@example.org"]
    index.add([attempt("failed", 2, forward_path="ann@example.com", reply_text="no such user")])
    assert {row.recipient: row.outcome for row in find(index, f"id:{ID}").rows} == {
        "archive@example.org": "delivered",
        "ann@example.com": "failed",
    }


def test_injected_message_is_searchable_by_subject_and_tag(index: MailIndex) -> None:
    index.add([attempt("delivered", 1, subject="Your invoice 2026-1187", size_bytes=900, tags="invoice")])
    [row] = find(index, "invoice tag:invoice").rows
    assert (row.subject, row.size_bytes, row.tags) == ("Your invoice 2026-1187", 900, ["invoice"])


def test_messages_without_id_get_separate_rows(index: MailIndex) -> None:
    first, later = DEFERRED | {"message_id": None}, DELIVERED | {"message_id": None}
    index.add([first])
    index.add([later])
    index.add([attempt("failed", 900, message_id=None)])
    rows = find(index).rows
    assert [(row.outcome, row.attempts) for row in rows] == [("failed", 1), ("delivered", 2)]
    assert all(row.id for row in rows)


@pytest.mark.parametrize(
    ("query", "number"),
    [
        ("", 3),
        ("ann@example.com", 1),
        ("to:ann", 1),
        ("to:@example.net", 1),
        ("from:*@shop.example", 2),
        ("from:<>", 1),
        ("-to:ann@example.com", 2),
        ("site:mx2.example.com", 1),
        ("tag:invoice", 2),
        ("tag:invoic", 0),
        ("event:deferred", 1),
        ("event:refused", 1),
        ("event:accepted", 2),
        ("event:parked", 0),
        ("code:450", 1),
        ("code:4xx", 1),
        ("code:4.2", 1),
        ("code:5.7", 1),
        (f"id:{ID}", 1),
        (f"id:{ACCEPTED['message_id']}", 2),
        ("invoice", 2),
        ("100%", 0),
        ("your invoice", 2),
        ("your parcel", 0),
        ("subject:INVOICE subject:1187", 2),
        ("subject:billing", 0),
        ("event:bounced", 0),
        ("event:rejected", 1),
        ("until:2h", 0),
        ("until:10m", 3),
        ("until:2026-05-01", 3),
        ("until:2026-04-30", 0),
        ("198.51.100.7", 2),
        ("since:2h", 3),
        ("since:10m", 0),
        ("to:ann@example.com to:bob@example.net", 2),
    ],
)
def test_search_terms_select_matching_messages(index: MailIndex, query: str, number: int) -> None:
    refused = {
        "event": "message.refused", "at": AT.isoformat(), "session_id": "s1", "reverse_path": "", "reply_code": 550,
        "enhanced_code": "5.7.1", "forward_path": "eve@example.com", "reason": "relaying denied",
    }  # fmt: skip
    index.add([ACCEPTED, DEFERRED, refused])
    assert find(index, query).counts["all"] == number


def test_domain_restriction_matches_sender_or_recipient(index: MailIndex) -> None:
    index.add([ACCEPTED, DELIVERED])
    assert [row.recipient for row in find(index, domains=["example.net"]).rows] == ["bob@example.net"]
    assert len(find(index, domains=["shop.example"]).rows) == 2
    assert find(index, "to:ann@example.com", domains=["example.net"]).rows == []
    assert find(index, domains=[]).rows == []


def test_pagination_is_stable_while_new_messages_arrive(index: MailIndex) -> None:
    one = ACCEPTED | {"forward_path": "ann@example.com"}
    many = [one | {"message_id": f"relay1.{number:026}"} for number in range(120)]
    index.add(many)
    ids, cursor = [], None
    while True:
        page = find(index, cursor=cursor)
        ids += [row.id for row in page.rows]
        cursor = page.next
        index.add([one | {"message_id": f"relay1.new{len(ids)}"}])
        if cursor is None:
            break
        assert len(page.rows) == PAGE_SIZE
    assert ids == [f"{each['message_id']}.1" for each in reversed(many)]


def test_search_headline_says_older_messages_after_first_page(index: MailIndex) -> None:
    index.add([ACCEPTED | {"message_id": f"relay1.{number:026}", "forward_path": "ann@x.test"} for number in range(60)])
    first = find(index)
    assert "older" not in first.headline.text
    assert "older" in find(index, cursor=first.next).headline.text
    assert "older" in find(index, cursor="1").headline.text


@pytest.mark.parametrize("cursor", ["abc", "-1", "²", "9" * 30])
def test_invalid_cursor_is_rejected(index: MailIndex, cursor: str) -> None:
    """Restarting from the first page would make an API client loop forever."""
    with pytest.raises(FieldError) as caught:
        find(index, cursor=cursor)
    assert caught.value.field == "cursor"


@pytest.mark.parametrize(
    ("typed", "suggestion"),
    [
        ("too:ann@example.com", "to:ann@example.com"),
        ("subjct:invoice code:450", "subject:invoice code:450"),
        ("sender:billing@shop.example", "billing@shop.example"),
    ],
)
def test_misspelled_filter_gets_a_suggestion(index: MailIndex, typed: str, suggestion: str) -> None:
    index.add([ACCEPTED, DEFERRED])
    assert suggestion in find(index, typed).hints


@pytest.mark.slow
def test_index_is_pruned_by_age_and_size(index: MailIndex) -> None:
    many = [
        ACCEPTED | {"message_id": f"relay1.{number:026}", "at": (AT + timedelta(seconds=number)).isoformat()}
        for number in range(5000)
    ]
    index.add(many)
    index.prune(size_bytes=1 << 30, not_before=(AT + timedelta(seconds=1000)).timestamp())
    assert index.query("SELECT count(*) AS number FROM messages")[0]["number"] == 8000
    before = index.size_bytes()
    index.prune(size_bytes=before // 2, not_before=0)
    assert index.size_bytes() < before * 0.7
    assert find(index).rows[0].id == f"relay1.{4999:026}.2"


def test_queue_summary_groups_waiting_mail_by_cause_and_due_time(index: MailIndex) -> None:
    parked = attempt("parked", 2, reason="pause", next_attempt_at=(AT + timedelta(minutes=90)).isoformat())
    parked |= {"message_id": f"{ACCEPTED['message_id']}.2", "forward_path": "bob@example.net", "attempt": None}
    index.add([ACCEPTED, DEFERRED, parked, ACCEPTED | {"message_id": "with the script"}])
    digest = build_digest(index, AT.timestamp())
    assert digest.causes == {"retry": 1, "pause": 1}
    assert digest.due == {"retry": {5: 1}, "pause": {90: 1}}
    assert digest.sites["mx1.example.com,mx2.example.com"].oldest_at == AT.timestamp()


def test_search_suggestions_do_not_reveal_other_domains(index: MailIndex) -> None:
    index.add([ACCEPTED])
    assert find(index, "to:bobb@example.net", domains=["example.net"]).hints == ["to:bob@example.net"]
    assert find(index, "to:bobb@example.net", domains=["example.com"]).hints == []


def test_reused_id_does_not_overwrite_a_finished_message(index: MailIndex) -> None:
    """Both keep their own subject and outcome."""
    index.add([attempt("failed", 1, subject="old")])
    index.add([attempt("delivered", 60, subject="new")])
    rows = find(index, f"id:{ID}").rows
    assert [(row.subject, row.outcome) for row in rows] == [("new", "delivered"), ("old", "failed")]


@pytest.mark.parametrize(
    "query",
    ["überweisung", "U\u0308BERWEISUNG", "subject:strasse", "tag:ÉTÉ", "<Abc@shop.example>",
     "Message-ID: <abc@shop.example>", "id:abc@shop.example", "Order-4711", "id:Order-4711"],
)  # fmt: skip
def test_console_search_and_mtaq_trace_agree(index: MailIndex, tmp_path: Path, query: str) -> None:
    """Case is folded beyond ASCII, and applications can search by the IDs that they know."""
    details = {"subject": "Überweisung Straße", "header_id": "Abc@shop.example", "tags": "Été", "outcome": "delivered"}
    events = [attempt("delivered", 1, message_id="Order-4711", **details), attempt("delivered", 2, subject="other")]
    index.add(events)
    (tmp_path / "mail.20260501T120000.test.jsonl").write_bytes(b"".join(map(format_json_line, events)))
    assert [row.id for row in find(index, query).rows] == ["Order-4711"]
    assert [each.message_id for each in find_traces(tmp_path, parse_query(query, now=AT)).traces] == ["Order-4711"]


@pytest.mark.parametrize("query", ["code:450", "since:2h", "-site:google", "event:waiting"])
def test_mtaq_trace_supports_queries_without_search_text(tmp_path: Path, query: str) -> None:
    (tmp_path / "mail.20260501T120000.test.jsonl").write_bytes(format_json_line(DEFERRED))
    assert len(find_traces(tmp_path, parse_query(query, now=AT)).traces) == 1


@pytest.mark.parametrize("query", ["", "from:billing@shop.example", "from:billing"])
def test_outcome_filter_is_applied_before_result_limit(
    index: MailIndex, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    monkeypatch.setattr(scan, "MAX_COUNT", 100)
    monkeypatch.setattr(scan, "SCAN_BATCH_SIZE", 20)
    index.add([attempt("failed" if n < 6 else "delivered", n, message_id=f"m{n}") for n in range(300)])
    assert len(find(index, query, outcome="failed").rows) == 6
    for found in (find(index, query), find(index, query, outcome="failed")):
        assert (found.counts["failed"], found.truncated_counts) == (6, ["all", "delivered"])


def test_only_a_large_index_is_searched_with_a_time_limit(index: MailIndex, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow machine, a search of a large index stops after one batch, and the next page continues from there."""
    monkeypatch.setattr(scan, "BUDGET_S", -1)
    monkeypatch.setattr(scan, "SCAN_BATCH_SIZE", 20)
    index.add([attempt("delivered", n, message_id=f"m{n}") for n in range(200)])
    found = find(index, "billing")
    assert (found.counts["delivered"], found.truncated_counts) == (200, [])

    monkeypatch.setattr(scan, "SMALL_INDEX_BYTES", 0)
    found = find(index, "billing")
    assert (found.counts["delivered"], found.truncated_counts) == (20, ["all", "delivered"])
    assert find(index, "billing", cursor=found.next).rows[0].id == "m179"


def test_rows_fetched_as_json_keep_their_order_and_text(index: MailIndex) -> None:
    """Replies come from remote servers, and may contain anything."""
    replies = ['"quoted" \\ [1]', '{"a": 1}', "tab\tand \x1b", "größer 📨", "007", None]
    index.add([attempt("failed", n, message_id=f"m{n}", reply_text=reply) for n, reply in enumerate(replies)])
    statement = "SELECT *, at + 0.123456 AS precise FROM messages ORDER BY number DESC LIMIT ?"
    rows = index.query_bulk(statement, (10,))
    assert [row["answer"] for row in rows] == replies[::-1]
    assert rows == [dict(row) for row in index.query(statement, (10,))]
    assert index.query_bulk(statement, (0,)) == []


def note(name: str, seconds: float) -> dict[str, Any]:
    """Return an event that an operator or the console causes."""
    at = (AT + timedelta(seconds=seconds)).isoformat()
    return {"event": f"message.{name}", "at": at, "message_id": ID, "forward_path": "ann@example.com", "queue": "q"}


@pytest.mark.parametrize(
    ("events", "status"),
    [
        ([ACCEPTED, DEFERRED, note("purged", 5)], "purged"),
        ([ACCEPTED, DELIVERED, note("purged", 300)], "delivered"),
        ([ACCEPTED, DEFERRED, note("cancelled", 5)], "cancelling"),
        ([ACCEPTED, note("cancelled", 5), attempt("failed", 6, reason="cancelled")], "cancelled"),
        ([ACCEPTED, note("cancelled", 5), DELIVERED], "delivered"),
        ([ACCEPTED, note("consumed", 5), DELIVERED], "delivered"),
        ([note("injected", 0), DEFERRED], "deferred"),
    ],
)
def test_status_does_not_depend_on_order_of_history_files(
    index: MailIndex, events: list[dict[str, Any]], status: str
) -> None:
    """Commands and workers write different files."""
    for order in itertools.permutations(events):
        index.query("DELETE FROM messages")
        for event in order:
            index.add([event])
        assert [row.status for row in find(index, "to:ann@example.com").rows] == [status], order


def test_quoted_local_part_is_one_recipient(index: MailIndex) -> None:
    """Otherwise the next recipient gets the wrong ID, and a row that never finishes."""
    index.add([ACCEPTED | {"forward_path": '"two words"@example.com bob@example.net'}])
    rows = [(row.id[-1], row.recipient) for row in find(index).rows]
    assert rows == [("2", "bob@example.net"), ("1", '"two words"@example.com')]


def test_history_files_are_merged_in_time_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rebuilt index is in time order, although one process wrote far more than the other."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 2000)
    paths = [tmp_path / "busy", tmp_path / "quiet"]
    for path, step in zip(paths, (1, 25), strict=True):
        path.write_bytes(b"".join(format_json_line(attempt("delivered", n)) for n in range(0, 100, step)))
    positions, times, is_behind = dict.fromkeys(("busy", "quiet"), 0), [], True
    while is_behind:
        read, is_behind = chunks.read_oldest_chunks(paths, positions)
        positions |= {name: positions[name] + len(chunk) for name, chunk in read.items()}
        times += sorted(json.loads(line)["at"] for chunk in read.values() for line in chunk.splitlines())
    assert (len(times), times) == (104, sorted(times))


def test_recipient_search_headline_counts_delivered_messages(index: MailIndex) -> None:
    index.add([ACCEPTED, ACCEPTED | {"message_id": f"relay1.{1:026}"}])
    assert find(index, "to:ann@example.com").headline.text.startswith("None of 2 ")
    index.add([DELIVERED])
    assert find(index, "to:ann@example.com").headline.text.startswith("1 of 2 ")


@pytest.mark.slow
@pytest.mark.parametrize("term", ["to:p{}@example.com", "p{}@example.com", "-to:p{}", "word{}", "id:{}", "site:{}"])
def test_longest_search_is_answered_and_a_longer_one_is_rejected(index: MailIndex, term: str) -> None:
    index.add([ACCEPTED])
    query = " ".join(term.format(number) for number in range(MAX_TERMS))
    assert len(find(index, query, domains=("example.com",)).rows) == term.startswith("-")
    with pytest.raises(QueryError):
        find(index, f"{query} more")


def test_search_term_length_is_limited(index: MailIndex) -> None:
    with pytest.raises(QueryError):
        find(index, "%" * 30_000)


def test_cause_of_delay_ignores_replies_to_mail_that_is_no_longer_waiting(index: MailIndex) -> None:
    for number in range(3):
        other = {"message_id": f"other.{number}"}
        index.add([DEFERRED | other | {"reply_text": "DNS timeout"}, DELIVERED | other])
    index.add([DEFERRED])
    assert build_digest(index, AT.timestamp()).sites[DEFERRED["site"]].reply == "Greylisted"


def summarize_copies(index, events, order):
    """Return what the index and the traces say about each copy, after reading *events* one by one in *order*."""
    for position in order:
        index.add([events[position]])
    rows = sorted((row.recipient, row.outcome, row.attempts) for row in find(index, f"id:{ID}").rows)
    traces = [trace for trace in build_traces(events) if trace.message_id == ID]
    assert sorted((trace.recipient, trace.outcome, trace.steps[-1].attempt) for trace in traces) == rows
    return rows


@pytest.mark.parametrize("order", list(itertools.permutations(range(4))))
def test_copies_to_the_same_recipient_get_separate_index_rows(index, order):
    events = [
        ACCEPTED,
        DEFERRED | {"copy_id": "copy.a.1"},
        attempt("failed", 2, copy_id="copy.b.1"),
        DELIVERED | {"copy_id": "copy.a.1"},
    ]
    events = [event | {"outcome": event["event"].partition(".")[2], "state": "message"} for event in events]
    assert summarize_copies(index, events, order) == [
        ("ann@example.com", "delivered", 2),
        ("ann@example.com", "failed", 1),
    ]
    assert {row.client_ip for row in find(index, f"id:{ID}").rows} == {ACCEPTED["peer_ip"]}


@pytest.mark.parametrize("copy_ids", [(None, "b", "b"), ("a", None, "b"), ("a", "a", None), (None, None, None)])
def test_attempts_logged_by_old_and_new_release_share_one_index_row(index, copy_ids):
    events = [DEFERRED, DEFERRED | attempt("deferred", 100, 2), DELIVERED | {"attempt": 3}]
    events = [
        event | {"outcome": event["event"].partition(".")[2], "state": "message"} | ({"copy_id": id} if id else {})
        for event, id in zip(events, copy_ids, strict=True)
    ]
    assert summarize_copies(index, [ACCEPTED, *events], range(4)) == [("ann@example.com", "delivered", 3)]


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
@pytest.mark.parametrize("bounced_at_s", [0.5, 3600])
def test_late_bounce_overrides_delivered_status_in_any_event_order(index, order, bounced_at_s):
    delivered = attempt("delivered", 1, copy_id="copy.a.1", outcome="delivered", state="message")
    bounce = attempt("", bounced_at_s, copy_id="copy.a.1", reply_code=550) | {"event": "feedback.bounce"}
    events = [ACCEPTED, delivered, bounce]
    for position in order:
        index.add([events[position]])
    [row] = find(index, f"id:{ID}").rows
    assert (row.status, row.feedback, row.reply_code) == ("failed", ["bounce"], 550)
    assert [trace.outcome for trace in build_traces(events) if trace.message_id == ID] == ["failed"]


def test_threads_that_open_a_new_index_at_once_share_one_file(tmp_path: Path) -> None:
    for attempt in range(10):
        with ThreadPoolExecutor(4) as pool:
            indexes = list(pool.map(MailIndex, [tmp_path / f"{attempt}.db"] * 4))
        indexes[0].add([ACCEPTED])
        assert [len(index.query("SELECT * FROM messages")) for index in indexes] == [2] * 4
        for index in indexes:
            index.close()
