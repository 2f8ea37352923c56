"""Command lines of sendmail, as programs write them, in the words of `mtaq send`."""

from __future__ import annotations

import shlex

import pytest

from mtaq.cli.sendmail.options import normalize_arguments


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("-FCronDaemon -i -odi -oem -oi -t -f root", "-F=CronDaemon -i -i -t -f=root --"),  # cronie
        ("-i -FCronDaemon -B8BITMIME -oem bob", "-i -F=CronDaemon -- bob"),  # cron of Debian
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
def test_spellings(written: str, meant: str) -> None:
    """Values are found wherever getopt finds them, recipients too, and what has no meaning here is left out."""
    assert normalize_arguments(shlex.split(written)) == shlex.split(meant)


@pytest.mark.parametrize("written", ["-Z a@x.test", "-t -f", "-iF", "--server"])
def test_mistakes(written: str) -> None:
    """An option that nobody has, or one whose value is missing, is named."""
    with pytest.raises(ValueError, match=r"^-"):
        normalize_arguments(written.split())
