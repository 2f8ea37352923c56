# Host networking, so that mtaq sees the host's IP addresses and can send from each of them.
#
# Add this file to COMPOSE_FILE in .env, before local/compose.yml.
#
# SMTP_PUBLISH no longer applies: set smtp-ip and smtp-range in mtaq.conf first.
x-host: &host
  network_mode: host
  extra_hosts: ["rabbitmq:127.0.0.1"]

x-environment: &environment
  # Unset the variable that turns mapping off, so that mtaq.conf decides.
  MTAQ_SMTP_MAPPABLE_IPS: null
  MTAQ_METRICS_PORT: 127.0.0.1:9125
  MTAQ_WWW_IP: 127.0.0.1
  COMPOSE_SMTP_PUBLISH: ""

services:
  setup:
    environment:
      COMPOSE_SMTP_PUBLISH: ""

  rabbitmq:
    ports: ["127.0.0.1:5672:5672"]

  receive:
    <<: *host
    environment: *environment
    ports: !reset []

  deliver:
    <<: *host
    environment:
      <<: *environment
      MTAQ_METRICS_PORT: 127.0.0.1:9126

  consumer:
    <<: *host
    environment: *environment

  console:
    <<: *host
    environment: *environment
    ports: !reset []
