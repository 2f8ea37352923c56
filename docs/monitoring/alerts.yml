# Prometheus alert rules for mtaq. Scrape the metrics-port of every mtaq process or container, in a job whose name
# starts with "mtaq". The console's /metrics also works. `mtaq doctor` gives the details of each alert.
groups:
  - name: mtaq
    rules:
      - alert: MtaqDown
        expr: up{job=~"mtaq.*"} == 0 or absent(mtaq_health_problems) or max(mtaq_concerns{rule="stopped"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: mtaq is not running, or cannot be scraped.
      - alert: MailDoesNotMove
        # Only an error counts: a single deferred message is reported by MailIsDelayed.
        expr: >-
          max by (rule) (
            mtaq_concerns{rule=~"stuck|outbox|worker|route|token"} > 0
            and on (job, instance) mtaq_health_problems{severity="error"} > 0
          )
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Mail is waiting, and none is being delivered ({{ $labels.rule }})."
      - alert: RelayAway
        expr: max(mtaq_concerns{rule="away"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The broker, the journal, the rule database or the message store is unavailable.
      - alert: InstanceSilent
        # Only the console provides this metric.
        expr: max by (node) (mtaq_instance_silent) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Instance {{ $labels.node }} has stopped reporting."
      - alert: DiskNearlyFull
        expr: max(mtaq_concerns{rule="disk"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A disk that mtaq needs is nearly full.
      - alert: MailIsDelayed
        expr: max by (rule) (mtaq_concerns{rule=~"stuck|pauses|flood|backoff"}) > 0
        for: 30m
        labels: {severity: warn}
        annotations:
          summary: "Mail is deferred, paused or throttled ({{ $labels.rule }})."
      - alert: ScriptFallsBehind
        # The assessment already waits a minute before it reports a hung or slow script.
        expr: max(mtaq_concerns{rule="inbox"}) > 0
        for: 10s
        labels: {severity: warn}
        annotations:
          summary: A consumer script is stopped, hung or too slow.
      - alert: QueueHasNoConsumer
        expr: max(mtaq_concerns{rule="unread"}) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: Local mail or results are waiting in a queue that has no consumer.
      - alert: SiteRefuses
        expr: max(mtaq_concerns{rule=~"destination|deferred|failed"}) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: A receiver is unreachable, or is deferring or rejecting a large share of mail.
      - alert: DeadLetters
        expr: max(mtaq_concerns{rule="dead"}) > 0
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: The dead-letter queue is not empty.
      - alert: CertificateExpires
        expr: max(mtaq_concerns{rule="end"}) > 0
        for: 1h
        labels: {severity: warn}
        annotations:
          summary: A certificate or DKIM key has expired, or expires within two weeks.
      - alert: LoginsUnavailable
        expr: sum(increase(mtaq_logins_total{outcome="unavailable"}[5m])) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: An SMTP AUTH backend is not responding.
      - alert: ConnectionsUsedUp
        expr: sum(mtaq_delivery_slots_wanted) > 0
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: Mail is delayed because the outbound connection limit (smtp-connections-out) has been reached.
