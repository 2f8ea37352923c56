"""A complete MailerQ-style configuration file starts a working relay."""

from __future__ import annotations

import smtplib
from pathlib import Path

from tests.support.instance import Relay, Sink, free_port, wait_until

CONFIGURATION = """\
# reception
smtp-ip: 127.0.0.1
smtp-port: {port}
smtp-range: 127.0.0.0/8;192.0.2.0/24
smtp-defaultips: 127.0.0.1
smtp-maxsize: 25MB          # large enough
smtp-connections: 200
smtp-threads: 1
smtp-timeout: 120
smtp-extract: true
smtp-validate-address: loose
dsn-advertise: 1

# queues
rabbitmq-address: embedded://{directory}/queue
rabbitmq-queue: mail
rabbitmq-inbox: mail
rabbitmq-results: mail.results
rabbitmq-dsn: mail
rabbitmq-qos: 500
rabbitmq-minqos: 50
rabbitmq-flush-qos: 500
rabbitmq-throttle: 50
rabbitmq-consumers: 2
rabbitmq-publishers: 2
rabbitmq-lazy: false
temporary-type: classic
cluster-exchange: relays
cluster-timeout: 2

# delivery
smtp-sink-address: 127.0.0.1
smtp-sink-port: {sink_port}
smtp-sink-username: ""
max-delivertime: 172800
max-attempts: 0
retry-interval: 300,900,3600
validate-recipient: loose
dsn-notify: FAILURE
dsn-ret: HDRS
dsn-envelope: postmaster@example.com
dns-min-ttl: 60
dns-attempts: 3
dns-sockets: 8
dns-buffersize: 2MB

# everything else
database-address: sqlite://{directory}/relay.db
database-ttl: 300
database-validate: true
storage-address: directory://{directory}/mails?depth=2&compression=gzip
storage-policy: out
storage-ttl: 600
download-ttl: 600
www-port: {www_port}
www-dir: /usr/share/mailerq/www
www-ip: 127.0.0.1
www-auth: hardcoded://admin:letmein
www-secure-port: 8486
www-private-key: /etc/ssl/console.key
send-log-file: /var/log/mailerq/send.log
send-log-format: {{$date}} {{$email.recipient}}
received-log-file: /var/log/mailerq/received.log
www-log-file: /var/log/mailerq/www.log
application-log: stderr
license: /etc/mailerq/license.txt
lock: /run/mailerq.pid
server-id: 7
heartbeat: false
"""


class MailerQConfiguredRelay(Relay):
    """A relay that uses the file above. Test-only settings are passed in the environment."""

    sink_port = 0

    def write_configuration(self) -> None:
        self.configuration.write_text(
            CONFIGURATION.format(
                port=self.port, directory=self.directory, sink_port=self.sink_port, www_port=free_port()
            )
        )
        self.environment = {
            "MTAQ_METRICS_PORT": str(self.metrics_port),
            "MTAQ_DATA_DIRECTORY": str(self.directory / "data"),
            "MTAQ_RUN_DIRECTORY": str(self.directory / "instance"),
        }


def test_mailerq_configuration_relays_mail_and_logs_ignored_keys(tmp_path: Path) -> None:
    sink, relay = Sink(tmp_path), MailerQConfiguredRelay(tmp_path, "")
    relay.sink_port = sink.port
    try:
        sink.start()
        relay.start()
        relay.wait_ready()
        with smtplib.SMTP("127.0.0.1", relay.port, timeout=60) as client:
            client.sendmail("ada@example.org", ["bob@example.com"], b"Subject: moved\r\n\r\nhello\r\n")
        wait_until(sink.notes, "the message at the sink")
        assert b"Subject: moved" in sink.contents()[0]
        log = relay.log.read_text()
        for key in ("www-dir", "send-log-file", "rabbitmq-minqos", "smtp-sink-username"):
            assert log.count(f": {key}: has no effect") == 1
        assert "letmein" not in log
    finally:
        relay.cleanup()
        sink.cleanup()
