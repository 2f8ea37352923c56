# Prometheus alert rules for the metrics at the web console's /metrics endpoint.
groups:
  - name: mtaq
    rules:
      - alert: MailDoesNotMove
        expr: sum(mtaq_queue_messages) > 100 and sum(increase(mtaq_deliveries_total[10m])) == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Messages are queued, but there has been no delivery attempt for 10 minutes.
      - alert: RelayAway
        expr: sum(mtaq_concerns{rule="away"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The broker, the journal or the database is unavailable. See the console for details.
      - alert: InstanceSilent
        expr: max by (node) (mtaq_instance_silent) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Instance {{ $labels.node }} has stopped reporting."
      - alert: ScriptFallsBehind
        expr: sum(mtaq_concerns{rule="inbox"}) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: The inbox consumer script is stopped or too slow.
      - alert: SiteRefuses
        expr: sum(mtaq_concerns{rule=~"deferred|failed"}) > 0
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: A receiver is deferring or rejecting a large share of mail. See the console for details.
      - alert: DeadLetters
        expr: sum(mtaq_concerns{rule="dead"}) > 0
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: The dead-letter queue is not empty.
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
