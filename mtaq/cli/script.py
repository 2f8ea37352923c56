"""``mtaq script``: run a file's ``handle`` function on a queue, or try it on a saved message.

The exit status is 65 if the script cannot be loaded, 66 if a file cannot be read, and 69 if the broker or the queue is
unavailable at the start. With ``--try``, it is 1 if the script fails on a recipient.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import io
import logging
import os
import sys
import time
from pathlib import Path

from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.settings import add_settings_arguments
from mtaq.cli.terminal import print_error
from mtaq.client.queues import connect
from mtaq.client.script.consumption import ScriptOptions
from mtaq.client.script.loading import UnusableScript
from mtaq.client.script.restart import Restarter
from mtaq.client.script.runner import ScriptRunner
from mtaq.config import ConfigErrors, Settings
from mtaq.config.loading import load_keys
from mtaq.model.errors import BrokerError, ConfigError
from mtaq.model.queue_message import is_outbox_subqueue
from mtaq.runtime import exits
from mtaq.runtime.loop import run_in_loop

MAX_WORKERS = 1000
MAX_TIMEOUT_S = 86_400
_RESTART_DELAY_S = 5.0

#: Only these are read, because the script's user may not be allowed to read the relay's certificates and keys.
_KEYS = (
    "rabbitmq-address", "rabbitmq-verify", "rabbitmq-inbox", "rabbitmq-outbox", "rabbitmq-dead", "storage-address",
    "max-delivertime",
)  # fmt: skip
#: The queues that hold no mail for ``--deliver`` to deliver.
_NON_MAIL_KEYS = ("rabbitmq-results", "rabbitmq-success", "rabbitmq-failure", "rabbitmq-retry", "rabbitmq-dead")


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``script`` command."""
    parser = add_plain_command(subparsers, "script", _run_command)
    add_argument = parser.add_argument
    add_argument("file", metavar="FILE", type=Path, help="a Python file that defines handle(message)")
    add_argument(
        "--queue", metavar="NAME",
        help="read this queue instead of the inbox; returning then deletes the message, unless you add --deliver",
    )  # fmt: skip
    add_argument("--deliver", action="store_true", help="with --queue: returning delivers the mail, as on the inbox")
    add_argument(
        "--timeout", metavar="SECONDS", type=_parse_timeout,
        help="retry a message whose call takes longer; default: none, until RabbitMQ takes the message back",
    )  # fmt: skip
    add_argument("--workers", metavar="N", type=_parse_workers, default=1, help="handle N messages at once; default: 1")
    add_argument("--reload", action="store_true", help="load the script again whenever it is edited")
    add_argument(
        "--try", dest="mail", metavar="MAIL.eml",
        help="show what the script would do to this message (- for standard input), and send nothing",
    )  # fmt: skip
    add_argument("--from", dest="sender", metavar="ADDRESS", help="with --try: the envelope sender; default: From")
    add_argument(
        "--to", dest="recipients", metavar="ADDRESS", action="append",
        help="with --try: a recipient; may be repeated; default: To, Cc and Bcc",
    )  # fmt: skip
    add_settings_arguments(parser)


def _parse_workers(text: str) -> int:
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= MAX_WORKERS):
        raise argparse.ArgumentTypeError(f"expected a number from 1 to {MAX_WORKERS}")
    return int(text)


def _parse_timeout(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < (timeout_s := float(text)) <= MAX_TIMEOUT_S:
            return timeout_s
    raise argparse.ArgumentTypeError(f"expected a number of seconds above 0 and up to {MAX_TIMEOUT_S}")


def _run_command(args: argparse.Namespace) -> int:
    if args.mail is None and (args.sender is not None or args.recipients):
        return print_error("script", "--from and --to need --try", exits.USAGE)
    if args.mail is not None and args.reload:
        return print_error("script", "--try runs once, so it cannot be combined with --reload", exits.USAGE)
    if isinstance(sys.stdout, io.TextIOWrapper):  # so that the script's prints reach a container's log at once
        sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")
    sys.argv = [str(args.file)]  # the script may parse its own arguments
    try:
        if args.mail is None:
            return _run_script(args)
        from mtaq.cli.script_trial import try_script  # slow to import

        return try_script(args)
    except UnusableScript as error:
        return print_error("script", error, exits.DATA)
    except ConfigErrors as errors:
        print(errors, file=sys.stderr)
        return exits.CONFIG
    except ConfigError as error:
        return print_error("script", error, exits.CONFIG)
    except BrokerError as error:
        return print_error("script", error, exits.UNAVAILABLE)
    except BrokenPipeError:
        raise
    except OSError as error:
        return print_error("script", exits.format_os_error(error), exits.NO_INPUT)


def _run_script(args: argparse.Namespace) -> int:
    non_mail_keys = _NON_MAIL_KEYS if args.deliver else ()
    settings = load_keys((*_KEYS, *non_mail_keys), path=args.config, environ=os.environ, overrides=args.overrides)
    queues = settings.queues
    queue, outbox = args.queue or queues.rabbitmq_inbox, queues.rabbitmq_outbox
    if not queue or queue == outbox or is_outbox_subqueue(queue, outbox):
        problem = "a script cannot read the outbox; give received mail a queue of its own with rabbitmq-inbox"
        return print_error("script", problem if queue else "rabbitmq-inbox is empty; pass --queue", exits.CONFIG)
    for key in non_mail_keys:
        if queue == getattr(queues, key.replace("-", "_")):
            return print_error("script", f"--deliver needs a queue of mail, but {queue} is {key}", exits.USAGE)
    options = ScriptOptions(
        queue=queue,
        is_inbox=queue == queues.rabbitmq_inbox,
        outbox=outbox,
        dead=queues.rabbitmq_dead,
        workers=args.workers,
        max_delivertime_s=settings.deliver.max_delivertime,
        delivers=args.deliver,
        timeout_s=args.timeout,
    )
    _log_to_stderr()
    open_queues = functools.partial(
        connect, ",".join(queues.rabbitmq_address), verify=queues.rabbitmq_verify, storage=_find_store(settings)
    )
    restarter = Restarter()
    runner = ScriptRunner(args.file, options, reload=args.reload, state=restarter.inherited_state)
    try:
        state = run_in_loop(runner.run(open_queues))
    except (UnusableScript, BrokerError, OSError) as error:
        if not restarter.has_restarted:
            raise
        # The outage that caused the timeout may also break the import, and there may be no service manager.
        print_error("script", f"{error}\ntrying again in {_RESTART_DELAY_S:g} s", exits.FAILURE)
        time.sleep(_RESTART_DELAY_S)
        state = restarter.inherited_state
    if state is not None:
        restarter.restart(state)
    return exits.OK


def _find_store(settings: Settings) -> str | None:
    """Return ``storage-address`` as it was written, or ``None`` to let the client look for a store."""
    value = settings.raw_values.get("storage-address")
    return None if value is None else value.text


def _log_to_stderr() -> None:
    """Show the runner's messages. The root logger is left for the script to configure."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    logger = logging.getLogger("mtaq.client")
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False
