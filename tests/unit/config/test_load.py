"""Loading settings from the file, the environment and the command line."""

from __future__ import annotations

import pytest

from mtaq.config import ConfigErrors, Settings, load
from mtaq.config.errors import ConfigProblems
from mtaq.config.reader import read_environment
from mtaq.config.table import IGNORED_KEYS, OPTIONS, REJECTED_KEYS


@pytest.fixture
def loaded(tmp_path):
    """Return a function that loads file text, an environment and a command line."""

    def call(text: str | bytes = "", environ=None, overrides=()) -> Settings:
        path = tmp_path / "mtaq.conf"
        path.write_bytes(text.encode() if isinstance(text, str) else text)
        return load(path=str(path), environ=environ or {}, overrides=overrides)

    return call


@pytest.fixture
def load_errors(loaded, tmp_path):
    """Return a function that loads a configuration and returns its error lines, without the directory."""

    def call(text: str | bytes = "", environ=None, overrides=()) -> list[str]:
        with pytest.raises(ConfigErrors) as caught:
            loaded(text, environ, overrides)
        return str(caught.value).replace(f"{tmp_path}/", "").splitlines()

    return call


def test_defaults_are_secure_and_durable(loaded):
    settings = loaded()
    assert not settings.receive(25).smtp_range.contains("127.0.0.1")
    assert settings.queues.rabbitmq_persistent
    assert settings.queues.rabbitmq_durable
    assert settings.queues.rabbitmq_inbox != settings.queues.rabbitmq_outbox
    assert not settings.deliver.delivery_allow_private
    assert not settings.warnings


def test_command_line_overrides_environment_which_overrides_file(loaded):
    text = "smtp-timeout: 1\nsmtp-max-hops: 1\nsmtp-maxsize: 1\n"
    settings = loaded(
        text, {"MTAQ_SMTP_TIMEOUT": "2", "MTAQ_SMTP_MAX_HOPS": "2"}, ["--smtp-timeout=4", "--smtp-timeout=3"]
    )
    reception = settings.receive(25)
    assert (reception.smtp_timeout, reception.smtp_max_hops, reception.smtp_maxsize) == (3, 2, 1)
    assert reception.smtp_max_recipients == 1000


def test_origin_of_each_value_is_recorded(loaded, tmp_path):
    settings = loaded("\n\nsmtp-timeout: 1\n", {"MTAQ_SMTP_MAX_HOPS": "2"}, ["--smtp-range@25=10.0.0.0/8"])
    assert settings.origins["smtp-timeout"] == f"{tmp_path}/mtaq.conf:3"
    assert settings.origins["smtp-max-hops"] == "environment"
    assert settings.origins["smtp-range@25"] == "command line"
    assert settings.origins["smtp-port"] == "default"


def test_comments_blank_lines_crlf_and_bom_are_ignored(loaded):
    text = b"\xef\xbb\xbf# first\r\n\r\n  smtp-timeout :  7 # seconds\r\nrabbitmq-outbox: out#box\r\n#smtp-port: 1"
    settings = loaded(text)
    assert settings.receive(25).smtp_timeout == 7
    assert settings.queues.rabbitmq_outbox == "out#box"
    assert settings.listen.smtp_port == (25,)


def test_all_errors_are_reported_together(load_errors):
    text = (
        "smtp-prot: 25\n"
        "smtp-timeout: soon\n"
        "no colon here\n"
        "smtp-max-hops: 5\n"
        "smtp-max-hops: 6\n"
        "rabbitmq-type@25: classic\n"
        "smtp-range@587: 10.0.0.0/8\n"
        "smtp-relay: everybody\n"
    )
    found = load_errors(text, {"MTAQ_SMTP_PRT": "1"}, ["--smtp-maxsize", "--retry-intervall=5"])
    expected = [
        ("mtaq.conf:1: smtp-prot: unknown key", "did you mean smtp-port"),
        ("mtaq.conf:2: smtp-timeout: 'soon' is not a duration", "expected whole seconds"),
        ("mtaq.conf:3: no colon", "expected `key: value`"),
        ("mtaq.conf:5: smtp-max-hops: given twice, first on line 4", "expected once"),
        ("mtaq.conf:6: rabbitmq-type@25: cannot be set per port", "expected"),
        ("mtaq.conf:7: smtp-range@587: port 587 is neither", "expected one of: 25"),
        ("mtaq.conf:8: smtp-relay: 'everybody' is not valid", "expected authenticated, range or none"),
        ("environment: MTAQ_SMTP_PRT: unknown key", "did you mean smtp-port"),
        ("command line: smtp-maxsize: no value", "expected --smtp-maxsize=value"),
        ("command line: retry-intervall: unknown key", "did you mean retry-interval"),
    ]
    assert len(found) == len(expected)
    for line, (start, end) in zip(found, expected, strict=True):
        assert line.startswith(start)
        assert end in line


def test_unknown_key_without_close_match_refers_to_docs(load_errors):
    assert "mtaq config docs" in load_errors("zzzzzz: 1")[0]


def test_invalid_value_is_reported_even_if_overridden(load_errors):
    assert load_errors("smtp-timeout: soon", overrides=["--smtp-timeout=5"])


def test_explicitly_named_file_must_exist(tmp_path):
    with pytest.raises(ConfigErrors, match="no such file"):
        load(path=str(tmp_path / "none.conf"), environ={}, overrides=())


def test_directory_as_config_file_is_an_error(tmp_path):
    with pytest.raises(ConfigErrors, match="cannot be read"):
        load(path=str(tmp_path), environ={}, overrides=())


def test_default_file_need_not_exist(monkeypatch, tmp_path):
    monkeypatch.setattr("mtaq.config.loading.DEFAULT_PATH", str(tmp_path / "mtaq.conf"))
    assert load(path=None, environ={}, overrides=()).listen.smtp_port == (25,)


def test_non_utf8_line_is_reported_and_parsing_continues(load_errors):
    found = load_errors(b"smtp-hostname: m\xe4il\nsmtp-timeout: x\n")
    assert "mtaq.conf:1: invalid encoding" in found[0]
    assert "mtaq.conf:2: smtp-timeout" in found[1]


def test_control_characters_in_value_are_rejected(load_errors):
    assert "control characters" in load_errors("smtp-hostname: a\x1b[2Jb")[0]


def test_errors_never_contain_passwords(load_errors):
    found = load_errors(
        "rabbitmq-address: amqp//u:hunter2@host\nrabbitmq-adress: amqp://u:hunter2@h\nrabbitmq-address amqp://hunter2\n"
        "hunter2\n",
        {"MTAQ_RABBITMQ_ADRESS": "amqp://u:hunter2@h"},
        ["--rabbitmq-adress=amqp://u:hunter2@h"],
    )
    assert len(found) == 6
    assert "hunter2" not in "".join(found)


def test_double_underscore_in_environment_variable_sets_per_port_value(loaded):
    settings = loaded("smtp-port: 25,587", {"MTAQ_SMTP_RANGE__587": "10.0.0.0/8"})
    assert settings.receive(587).smtp_range.contains("10.0.0.1")
    assert not settings.receive(25).smtp_range.contains("10.0.0.1")


def test_per_port_value_wins_over_general_value_from_any_source(loaded):
    settings = loaded("smtp-timeout@25: 10", overrides=["--smtp-timeout=20"])
    assert settings.receive(25).smtp_timeout == 10
    assert settings.receive(26).smtp_timeout == 20


@pytest.mark.parametrize("port", ["", "0", "65536", "x", "25@26", "٢٥"])
def test_invalid_port_suffix_is_rejected(load_errors, port):
    assert len(load_errors(f"smtp-timeout@{port}: 10")) == 1


@pytest.mark.parametrize("key", sorted(OPTIONS))
def test_every_key_supports_a_file_variable(tmp_path, key):
    """Container secrets are files, and ignoring one could leave the console unprotected."""
    (tmp_path / "secret").write_text("x")
    variable = f"MTAQ_{key.replace('-', '_').upper()}_FILE"
    findings = ConfigProblems()
    read = read_environment({variable: str(tmp_path / "secret")}, findings)
    assert [(each.key, each.text) for each in read] == [(key, "x")]


def test_file_variable_value_is_read_and_stripped(loaded, tmp_path):
    (tmp_path / "secret").write_text("amqp://u:hunter2@host/\n")
    (tmp_path / "name").write_text("mail.example.com\n")
    settings = loaded(
        "",
        {
            "MTAQ_RABBITMQ_ADDRESS_FILE": str(tmp_path / "secret"),
            "MTAQ_SMTP_HOSTNAME__25_FILE": str(tmp_path / "name"),
        },
    )
    assert settings.queues.rabbitmq_address == ("amqp://u:hunter2@host/",)
    assert settings.receive(25).smtp_hostname == "mail.example.com"


def test_missing_or_binary_secret_file_is_an_error(load_errors, tmp_path):
    (tmp_path / "binary").write_bytes(b"\x89PNG\xff")
    found = load_errors(
        "", {"MTAQ_SMTP_RANGE_FILE": "/nonexistent", "MTAQ_RABBITMQ_ADDRESS_FILE": str(tmp_path / "binary")}
    )
    assert "MTAQ_RABBITMQ_ADDRESS_FILE" in found[0]
    assert "MTAQ_SMTP_RANGE_FILE" in found[1]


def test_variable_and_its_file_variant_conflict(load_errors):
    assert "conflicts" in load_errors("", {"MTAQ_SMTP_RANGE": "::1", "MTAQ_SMTP_RANGE_FILE": "/x"})[0]


@pytest.mark.parametrize("service", ["MTAQ", "MTAQ_RABBITMQ", "MTAQ_SMTP", "MTAQ_METRICS", "MTAQ_0_HEADLESS"])
def test_kubernetes_service_variables_are_ignored(loaded, service):
    """This includes those that collide with a key, such as MTAQ_SMTP_PORT."""
    links = {
        f"{service}_SERVICE_HOST": "10.0.0.1",
        f"{service}_SERVICE_PORT": "25",
        f"{service}_SERVICE_PORT_SMTP": "25",
        f"{service}_PORT": "tcp://10.0.0.1:25",
        f"{service}_PORT_25_TCP": "tcp://10.0.0.1:25",
        f"{service}_PORT_25_TCP_ADDR": "10.0.0.1",
        "OTHER": "x",
    }
    assert loaded("", links).raw_values == {}


def test_empty_environment_variable_is_ignored_if_key_needs_a_value(loaded, tmp_path):
    """The configuration file, or the variable's _FILE counterpart, applies instead."""
    (tmp_path / "name").write_text("relay.example.com")
    empty = ["MTAQ_SMTP_CONNECTIONS", "MTAQ_SMARTHOST_PORT", "MTAQ_SERVER_ID_FILE", "MTAQ_SMTP_HOSTNAME"]
    environ = dict.fromkeys(empty, "") | {"MTAQ_SMTP_HOSTNAME_FILE": str(tmp_path / "name"), "MTAQ_SERVER_ID": "one"}
    settings = loaded("smtp-connections: 7", environ)
    assert settings.listen.smtp_connections == 7
    assert settings.reception.smtp_hostname == "relay.example.com"
    assert settings.process.server_id == "one"


@pytest.mark.parametrize("variable", ["MTAQ_SMPT_PORT", "MTAQ_SMPT_PORT_FILE"])
@pytest.mark.parametrize("value", ["", "25"])
def test_misspelled_variables_are_reported(load_errors, variable, value):
    """An empty value does not hide the typo."""
    assert variable in load_errors("", {variable: value})[0]


def test_option_without_value_sets_boolean(loaded):
    assert loaded(overrides=["--delivery-allow-private"]).deliver.delivery_allow_private


def test_empty_rabbitmq_inbox_setting_disables_the_inbox(loaded):
    assert loaded("rabbitmq-inbox:").queues.rabbitmq_inbox is None
    assert loaded().queues.rabbitmq_inbox == "inbox"
    assert loaded("", {"MTAQ_RABBITMQ_INBOX": ""}).queues.rabbitmq_inbox is None


def test_deprecated_key_is_accepted_with_warning(loaded):
    settings = loaded("smtp-defaultips: 192.0.2.1")
    assert settings.deliver.smtp_default_ips == ("192.0.2.1",)
    assert "use smtp-default-ips" in settings.warnings[0]
    assert len(settings.warnings) == 1


def test_deprecated_and_current_key_together_are_a_duplicate(load_errors):
    assert "given twice" in load_errors("smtp-defaultips: 192.0.2.1\nsmtp-default-ips: 192.0.2.2")[0]
    assert (
        "given twice" in load_errors("", {"MTAQ_SMTP_DEFAULTIPS": "192.0.2.1", "MTAQ_SMTP_DEFAULT_IPS": "192.0.2.2"})[0]
    )


@pytest.mark.parametrize("pattern", IGNORED_KEYS)
def test_ignored_mailerq_key_warns_once(loaded, pattern):
    warnings = loaded(f"{pattern.replace('*', 'send')}: x").warnings
    assert len(warnings) == 1
    assert "no effect" in warnings[0]


@pytest.mark.parametrize("key", REJECTED_KEYS)
def test_unsupported_mailerq_key_that_affects_mail_is_an_error(load_errors, key):
    (error,) = load_errors(f"{key}: geheim")
    assert "not supported by mtaq; expected" in error
    assert "geheim" not in error


@pytest.mark.parametrize("key", ["rabbitmq-persistent", "rabbitmq-durable"])
def test_non_durable_queue_settings_warn_of_mail_loss(loaded, key):
    settings = loaded(f"rabbitmq-type: classic\n{key}: false")
    assert any(f"{key}: " in warning and "lost" in warning for warning in settings.warnings)


@pytest.mark.parametrize(
    ("raw_value", "value"),
    [
        ('"my#secret #1"', "my#secret #1"),
        ("'my \"secret\" #1'", 'my "secret" #1'),
        ('" #" # the relay\'s', " #"),
        ("my#secret", "my#secret"),
        ('"a" and "b"', '"a" and "b"'),
    ],
)
def test_hash_inside_quotes_is_part_of_value(loaded, raw_value, value):
    settings = loaded(f"smarthost: a.test\nsmarthost-username: ada\nsmarthost-password: {raw_value}\n")
    assert settings.deliver.smarthost_password == value
    assert not settings.warnings


def test_password_followed_by_comment_warns(loaded, tmp_path):
    settings = loaded("smarthost: a.test\nsmarthost-username: ada\nsmarthost-password: my#secret #1\n")
    assert settings.deliver.smarthost_password == "my#secret"
    (warning,) = settings.warnings
    assert warning.startswith(f"{tmp_path}/mtaq.conf:3: smarthost-password: ")
    assert "secret" not in warning


def test_quoted_password_warns_that_quotes_are_removed(loaded):
    settings = loaded('smarthost: a.test\nsmarthost-username: ada\nsmarthost-password: "abc"\n')
    assert settings.deliver.smarthost_password == "abc"
    assert "other kind of quotes" in settings.warnings[0]


def test_trailing_comments_on_ordinary_values_do_not_warn(loaded):
    text = "smtp-port: 25 #plain\nsmtp-maxsize: 1MB # one\nsmtp-hostname: a.test #name\nsmtp-tags: a # tag\n"
    settings = loaded(text)
    assert settings.listen.smtp_port == (25,)
    assert not settings.warnings


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-8-sig"])
def test_utf16_and_bom_files_are_read(loaded, tmp_path, encoding):
    secret = tmp_path / "secret"
    secret.write_bytes("schlüssel\r\n".encode(encoding))
    text = "# Büro\r\nsmarthost: a.test\r\nsmarthost-username: jörg\r\n"
    settings = loaded(text.encode(encoding), {"MTAQ_SMARTHOST_PASSWORD_FILE": str(secret)})
    assert (settings.deliver.smarthost_username, settings.deliver.smarthost_password) == ("jörg", "schlüssel")


def test_cr_only_line_endings_are_accepted(loaded):
    assert loaded("# ours\rsmtp-timeout: 7\r").receive(25).smtp_timeout == 7


def test_error_list_is_truncated_after_twenty(load_errors):
    lines = load_errors("2026-05-01 12:00:00 a line of a log\n" * 5000)
    assert len(lines) == 21
    assert lines[0].startswith("mtaq.conf:1: ")
    assert lines[-1] == "and 4980 more errors"


@pytest.mark.parametrize("key", ["rabbitmq-lazy", "rabbitmq-consumers", "rabbitmq-publishers"])
def test_obsolete_keys_are_accepted_with_warning(loaded, key):
    assert "has no effect" in loaded(f"{key}: 4").warnings[0]


def test_process_count_is_capped_at_cpu_count_with_warning(loaded, monkeypatch):
    monkeypatch.setattr("mtaq.config.loading.cpu_count", lambda: 2)
    settings = loaded("smtp-threads: 64")
    assert settings.process.smtp_threads == 2
    assert "64 is more than the 2 CPUs" in settings.warnings[0]


def test_default_server_id_is_valid_in_message_ids(loaded, monkeypatch):
    names = {"relay.example.com": "relay-example-com", "": "mtaq", "ü" * 40: "mtaq", "x" * 31: "x" * 31}
    for name, server_id in names.items():
        monkeypatch.setattr("os.uname", lambda name=name: type("Uname", (), {"nodename": name}))
        assert loaded().process.server_id == server_id
