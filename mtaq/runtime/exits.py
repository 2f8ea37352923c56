"""Exit statuses, based on sysexits.h, and the signals that an instance handles."""

import errno
import os
import signal

OK = os.EX_OK
FAILURE = 1  # a query found nothing, or a check failed
USAGE = os.EX_USAGE  # 64: invalid command line
DATA = os.EX_DATAERR  # 65: invalid input
NO_INPUT = os.EX_NOINPUT  # 66: a file cannot be read
UNAVAILABLE = os.EX_UNAVAILABLE  # 69: a required service is unavailable
SOFTWARE = os.EX_SOFTWARE  # 70: a bug
OS_ERROR = os.EX_OSERR  # 71: operating system error
CANNOT_CREATE = os.EX_CANTCREAT  # 73: a file cannot be created
TEMPORARY = os.EX_TEMPFAIL  # 75: temporary failure
NO_PERMISSION = os.EX_NOPERM  # 77: permission denied
CONFIG = os.EX_CONFIG  # 78: invalid configuration
INTERRUPTED = 130  # as shells report Ctrl-C

SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)  # handled by the supervisor

#: Workers get 30 s to finish their transactions and are killed after this time.
STOP_TIMEOUT_S = 35.0


def status_for_os_error(error: OSError) -> int:
    """Return the exit status for an operating system error."""
    return NO_PERMISSION if error.errno in (errno.EACCES, errno.EPERM) else OS_ERROR


def format_os_error(error: OSError) -> str:
    """Format *error* for the user, including the file name if there is one."""
    reason = error.strerror or str(error)
    return f"{error.filename}: {reason}" if error.filename else reason
