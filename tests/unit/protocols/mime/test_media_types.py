import mimetypes

import pytest

from mtaq.protocols.mime.media_types import guess_media_type


@pytest.mark.parametrize(
    ("filename", "media_type"),
    [
        ("invoice.pdf", "application/pdf"),
        ("Re: #1?.PDF", "application/pdf"),
        ("meeting.ics", "text/calendar"),
        ("LOGO.WEBP", "image/webp"),
        ("figures.xlsx", "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet"),
        ("figures.csv.gz", "application/gzip"),
        ("figures.csv.bz2", "application/octet-stream"),
        ("ics", "application/octet-stream"),
        ("", "application/octet-stream"),
    ],
)
def test_media_type_is_found_without_the_system_table(monkeypatch, filename, media_type):
    monkeypatch.setattr(mimetypes, "guess_type", mimetypes.MimeTypes().guess_type)  # only Python's own table
    assert guess_media_type(filename) == media_type
