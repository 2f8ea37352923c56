"""Trial mode: the test server's directory, and the warnings of mtaq doctor."""

import os

import pytest

from mtaq.admin.diagnostics.trial import check_trial_settings
from mtaq.cli.sink.record import Maildir
from mtaq.config import load
from tests.support.instance import ROOT


def test_maildir_keeps_the_newest_messages_across_restarts(tmp_path):
    for contents in ([b"1", b"2"], [b"3", b"4"]):
        maildir = Maildir(tmp_path, max_messages=3)
        for content in contents:
            maildir.store(content)
    assert [path.read_bytes() for path in sorted((tmp_path / "new").iterdir())] == [b"2", b"3", b"4"]


@pytest.mark.parametrize(
    ("variables", "warning"),
    [
        ({}, None),
        ({"MTAQ_SMTP_SINK_ADDRESS": "sink"}, "trial mode"),
        ({"MTAQ_RABBITMQ_ADDRESS_FILE": f"{ROOT}/docker/secrets/rabbitmq-address"}, "rabbitmq-address"),
        ({"MTAQ_DATABASE_ADDRESS_FILE": f"{ROOT}/docker/secrets/database-address"}, "database-address"),
    ],
)
async def test_mtaq_doctor_warns_about_trial_mode_settings(variables, warning):
    settings = load(path=os.devnull, environ=variables, overrides=())
    texts = [finding.text async for finding in check_trial_settings(settings)]
    assert [text.startswith(warning) for text in texts] == ([True] if warning else [])
