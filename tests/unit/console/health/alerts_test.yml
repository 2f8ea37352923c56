# Unit tests for docs/monitoring/alerts.yml; run them with `promtool test rules`.
rule_files: [../../../../docs/monitoring/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a quiet night with unread results and scheduled mail
    interval: 1m
    input_series:
      - {series: 'up{job="mtaq",instance="a"}', values: 1x120}
      - {series: 'mtaq_health_problems{job="mtaq",instance="a",severity="error"}', values: 0x120}
      - {series: 'mtaq_queue_messages{job="mtaq",instance="a",queue="results"}', values: 500x120}
      - {series: 'mtaq_queue_messages{job="mtaq",instance="a",queue="outbox"}', values: 500x120}
      - {series: 'mtaq_deliveries_total{job="mtaq",instance="a",outcome="delivered"}', values: 7x120}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 2h, exp_samples: []}

  - name: mtaq dies, whatever the job is called
    interval: 1m
    input_series:
      - {series: 'mtaq_health_problems{job="mail",instance="a",severity="error"}', values: 0x9 stale}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples: [{labels: '{alertname="MtaqDown"}', value: 1}]

  - name: one of two containers dies
    interval: 1m
    input_series:
      - {series: 'up{job="mtaq",instance="receive"}', values: 0x10}
      - {series: 'up{job="mtaq",instance="deliver"}', values: 1x10}
      - {series: 'mtaq_health_problems{job="mtaq",instance="deliver",severity="error"}', values: 0x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MtaqDown"}', value: 1}]}

  - name: only the console is left
    interval: 1m
    input_series:
      - {series: 'mtaq_health_problems{job="mtaq",instance="a",severity="error"}', values: 1x10}
      - {series: 'mtaq_concerns{job="mtaq",instance="a",rule="stopped"}', values: 1x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: [{labels: '{alertname="MtaqDown"}', value: 1}]}

  - name: every attempt is deferred, and then delivery recovers
    interval: 1m
    input_series:
      - {series: 'mtaq_health_problems{job="mtaq",instance="a",severity="error"}', values: 1x9 0x10}
      - {series: 'mtaq_concerns{job="mtaq",instance="a",rule="stuck"}', values: 1x9 stale}
      - {series: 'mtaq_deliveries_total{job="mtaq",instance="a",outcome="deferred"}', values: 0+20x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: [{labels: '{alertname="MailDoesNotMove"}', value: 1}]}
      - {expr: ALERTS, eval_time: 12m, exp_samples: []}

  - name: one deferred message pages nobody
    interval: 1m
    input_series:
      - {series: 'mtaq_health_problems{job="mtaq",instance="a",severity="error"}', values: 0x60}
      - {series: 'mtaq_concerns{job="mtaq",instance="a",rule="stuck"}', values: 1x60}
    promql_expr_test:
      - {expr: *firing, eval_time: 40m, exp_samples: [{labels: '{alertname="MailIsDelayed"}', value: 1}]}

  - name: the other problems
    interval: 1m
    input_series:
      - {series: 'mtaq_health_problems{severity="error"}', values: 3x90}
      - {series: 'mtaq_concerns{rule="away"}', values: 1x90}
      - {series: 'mtaq_concerns{rule="disk"}', values: 1x90}
      - {series: 'mtaq_concerns{rule="pauses"}', values: 1x90}
      - {series: 'mtaq_concerns{rule="inbox"}', values: 1x90}
      - {series: 'mtaq_concerns{rule="destination"}', values: 1x90}
      - {series: 'mtaq_concerns{rule="dead"}', values: 1x90}
      - {series: 'mtaq_concerns{rule="end"}', values: 1x90}
      - {series: 'mtaq_instance_silent{node="b"}', values: 1x90}
      - {series: 'mtaq_logins_total{outcome="unavailable"}', values: 0+1x90}
      - {series: mtaq_delivery_slots_wanted, values: 1x90}
    promql_expr_test:
      - expr: *firing
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="RelayAway"}', value: 1}
          - {labels: '{alertname="DiskNearlyFull"}', value: 1}
          - {labels: '{alertname="MailIsDelayed"}', value: 1}
          - {labels: '{alertname="ScriptFallsBehind"}', value: 1}
          - {labels: '{alertname="SiteRefuses"}', value: 1}
          - {labels: '{alertname="DeadLetters"}', value: 1}
          - {labels: '{alertname="CertificateExpires"}', value: 1}
          - {labels: '{alertname="InstanceSilent"}', value: 1}
          - {labels: '{alertname="LoginsUnavailable"}', value: 1}
          - {labels: '{alertname="ConnectionsUsedUp"}', value: 1}
