"""Translation of sendmail command lines into `mtaq send` arguments."""

from __future__ import annotations

import shlex

import pytest

from mtaq.cli.sendmail.options import normalize_arguments


@pytest.mark.parametrize(
    ("command_line", "expected"),
    [
        ("-FCronDaemon -i -odi -oem -oi -t -f root", "-F=CronDaemon -i -i -t -f=root --"),  # cronie
        ("-i -FCronDaemon -B8BITMIME -oem bob", "-i -F=CronDaemon -- bob"),  # Debian's cron
        ("-oem -oi -f a@x.test -N never -R hdrs -- b@x.test", "-i -f=a@x.test -N=never -R=hdrs -- b@x.test"),  # mutt
        ("-ti -F 'Web Shop' -fa@x.test", "-t -i '-F=Web Shop' -f=a@x.test --"),
        ("-itr a@x.test", "-i -t -f=a@x.test --"),
        ("-f '' a@x.test", "-f= -- a@x.test"),
        ("-F -dash- -f a=b@x.test", "-F=-dash- -f=a=b@x.test --"),
        ("a@x.test -i b@x.test -- -c@x.test -t", "-i -- a@x.test b@x.test -c@x.test -t"),
        ("-O DeliveryMode=b -L tag -X /tmp/log -C /etc/mail/x.cf -h 5 -A c -p SMTP -M id -d0-99.1 -Am", "--"),
        ("-U -G -n -m -v -s -c -4 -6", "-v --"),
        ("-bs -i", "-b=s -i --"),
        ("-I", "-b=i --"),
        ("-q", "-q= --"),
        ("-q30m a@x.test", "-q=30m -- a@x.test"),
        ("--server h:25 --smtp-port=26 --config x a", "--server h:25 --smtp-port=26 --config x -- a"),
        ("-h", "--help"),
    ],
)
def test_sendmail_options_are_translated_or_ignored(command_line: str, expected: str) -> None:
    assert normalize_arguments(shlex.split(command_line)) == shlex.split(expected)


@pytest.mark.parametrize("command_line", ["-Z a@x.test", "-t -f", "-iF", "--server"])
def test_unknown_option_or_missing_value_is_an_error(command_line: str) -> None:
    with pytest.raises(ValueError, match=r"^-"):
        normalize_arguments(command_line.split())


@pytest.mark.parametrize("option", ["-au", "-ap", "-am"])
def test_separate_value_of_ssmtp_login_option_never_becomes_a_recipient(option):
    with pytest.raises(ValueError, match="use --username and --password-file") as error:
        normalize_arguments([option, "s3cret", "a@x.test"])
    assert "s3cret" not in str(error.value)
    assert normalize_arguments([f"{option}s3cret", "a@x.test"]) == ["--", "a@x.test"]
