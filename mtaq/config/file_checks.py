"""Check that the configured files, directories and system user exist and are usable.

When mtaq starts as root with ``user`` set, access is checked for that user.
"""

from __future__ import annotations

import importlib.util
import os
import pwd
import ssl
import subprocess

from mtaq.config.draft import DraftSettings
from mtaq.config.errors import ConfigProblems
from mtaq.config.hooks import ExecTarget
from mtaq.config.logins import AuthBackendConfig, ExecAuthConfig, FileAuthConfig, SystemAuthConfig
from mtaq.model.extras import describe_missing_extra

SHADOW_FILE = "/etc/shadow"
"""The password file that PAM reads for system accounts."""


def check_certificates(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that certificates and keys are readable and match, and that implicit TLS ports have them."""
    for port, options in draft.enabled_ports():
        certificate, key = options.smtp_certificate, options.smtp_key
        if certificate and not key:
            draft.report_error(problems, "smtp-key is missing; expected both or neither", "smtp-certificate", port=port)
        elif key and not certificate:
            draft.report_error(problems, "smtp-certificate is missing; expected both or neither", "smtp-key", port=port)
        elif not certificate and port in draft.settings.listen.smtp_secure_port:
            problem = f"port {port} has no certificate; expected smtp-certificate and smtp-key"
            draft.report_error(problems, problem, "smtp-secure-port")
        elif certificate and key:
            _check_key_pair(draft, problems, certificate, key, port)


def check_store_library(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that the object storage library is installed if the message store is a bucket."""
    address = draft.settings.storage.storage_address
    if address is not None and address.kind != "dir" and importlib.util.find_spec("obstore") is None:
        draft.report_error(problems, describe_missing_extra("store"), "storage-address")


def check_alert_library(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that Apprise is installed if there are alert targets."""
    if draft.settings.alerts.alert_url and importlib.util.find_spec("apprise") is None:
        draft.report_error(problems, describe_missing_extra("alerts"), "alert-url")


def _check_key_pair(draft: DraftSettings, problems: ConfigProblems, certificate: str, key: str, port: int) -> None:
    readability_results = [_check_file(draft, problems, name, path, port) for name, path in
                (("smtp-certificate", certificate), ("smtp-key", key))]  # fmt: skip
    if all(readability_results):
        try:
            # Pass an empty passphrase, or OpenSSL would prompt on the terminal.
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key, password="")
        except (ssl.SSLError, ValueError, OSError):
            problem = "invalid, or does not match smtp-key; expected a PEM certificate and its key without a passphrase"
            draft.report_error(problems, problem, "smtp-certificate", port=port)


def _check_file(draft: DraftSettings, problems: ConfigProblems, key: str, path: str, port: int) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
    except OSError as error:
        draft.report_error(problems, f"{path} cannot be read: {error.strerror}; expected a PEM file", key, port=port)
        return False
    user = draft.settings.process.user
    if user and os.geteuid() == 0 and not _has_access(user, "-r", path):
        draft.report_error(
            problems, f"{path} cannot be read by user {user}; expected a file that it can read", key, port=port
        )
        return False
    return True


_ACCESS_MODES = {"-r": os.R_OK, "-w": os.W_OK, "-x": os.X_OK}


def _has_access(user: str | None, flag: str, path: str) -> bool:
    """Test file access as the given user, so that parent directory permissions and ACLs are taken into account."""
    if not user or os.geteuid() != 0:
        return os.access(path, _ACCESS_MODES[flag])
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        return True  # reported by check_user
    groups = os.getgrouplist(user, account.pw_gid)
    result = subprocess.run(
        ["/usr/bin/test", flag, path], user=account.pw_uid, group=account.pw_gid, extra_groups=groups, check=False
    )
    return result.returncode == 0


def check_client_cas(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that client CA files are valid and that their ports have a server certificate."""
    for port, options in draft.enabled_ports():
        path = options.smtp_tls_client_ca
        if path is None:
            continue
        if not options.smtp_certificate:
            problem = f"port {port} has no certificate, so TLS is disabled; expected smtp-certificate as well"
            draft.report_error(problems, problem, "smtp-tls-client-ca", port=port)
        if _check_file(draft, problems, "smtp-tls-client-ca", path, port):
            try:
                ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_verify_locations(path)
            except OSError:
                problem = f"no certificate authority in {path}; expected certificates in PEM"
                draft.report_error(problems, problem, "smtp-tls-client-ca", port=port)


def check_auth_backends(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that ports with SMTP AUTH have TLS and that the backends' files are accessible."""
    for port, options in draft.enabled_ports():
        if options.smtp_auth and not (
            options.smtp_certificate or options.smtp_key or options.smtp_auth_plaintext_range
        ):
            problem = (
                f"port {port} has no certificate, and SMTP AUTH requires TLS; expected smtp-certificate too, or "
                "smtp-auth-plaintext-range for legacy devices"
            )
            draft.report_error(problems, problem, "smtp-auth", port=port)
        for backend in options.smtp_auth:
            problem = _describe_access_problem(backend, draft.settings.process.user)
            if problem:
                draft.report_error(problems, problem, "smtp-auth", port=port)


def _describe_access_problem(backend: AuthBackendConfig, user: str | None) -> str:
    """Return why the system user cannot access an authentication backend's file, or an empty string if it can."""
    user_suffix = f" by user {user}" if user else ""
    match backend:
        case FileAuthConfig(path) if not (os.path.isfile(path) and _has_access(user, "-r", path)):
            return f"{path} cannot be read{user_suffix}; expected a file of user:hash"
        case ExecAuthConfig(path) if not (os.path.isfile(path) and _has_access(user, "-x", path)):
            return f"{path} cannot be run{user_suffix}; expected a program"
        case SystemAuthConfig() if os.path.exists(SHADOW_FILE) and not _has_access(user, "-r", SHADOW_FILE):
            return f"users:// needs {SHADOW_FILE}, which cannot be read{user_suffix}; expected membership in its group"
        case _:
            return ""


def check_hooks(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that hook and pipeline programs exist and are executable."""
    user = draft.settings.process.user
    for port, options in draft.enabled_ports():
        targets = [("smtp-hook", options.smtp_hook), *(("smtp-pipeline", step) for step in options.smtp_pipeline)]
        for key, target in targets:
            if isinstance(target, ExecTarget) and not (
                os.path.isfile(target.path) and _has_access(user, "-x", target.path)
            ):
                user_suffix = f" by user {user}" if user else ""
                draft.report_error(
                    problems, f"{target.path} cannot be run{user_suffix}; expected a program", key, port=port
                )


def check_spool(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that the spool and failure directories exist, are writable and are distinct."""
    spool = draft.settings.spool
    for key, path in (("spool-directory", spool.spool_directory), ("spool-fail-directory", spool.spool_fail_directory)):
        if path is None:
            continue
        if not os.path.isdir(path):
            draft.report_error(problems, f"{path} is not a directory; expected one that exists", key)
        elif not _has_access(draft.settings.process.user, "-w", path):
            draft.report_error(
                problems, f"{path} is not writable; expected a directory owned by the user mtaq runs as", key
            )
    directory, fail_directory = spool.spool_directory, spool.spool_fail_directory
    if fail_directory is not None and directory is None:
        draft.report_error(problems, "spool-directory is missing; expected both or neither", "spool-fail-directory")
    elif (
        fail_directory is not None
        and directory is not None
        and os.path.realpath(fail_directory) == os.path.realpath(directory)
    ):
        draft.report_error(
            problems, "is the same as spool-directory; expected another directory", "spool-fail-directory"
        )


def check_user(draft: DraftSettings, problems: ConfigProblems) -> None:
    """Check that the configured system user exists."""
    user = draft.settings.process.user
    if user is not None:
        try:
            pwd.getpwnam(user)
        except KeyError:
            draft.report_error(problems, f"no user {user!r} on this system; expected one that exists", "user")
