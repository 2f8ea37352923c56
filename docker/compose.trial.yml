# For trying mtaq out: all mail goes to a test server, and delivery results are kept in the queue "results".
#
#   docker compose -f docker-compose.yml -f docker/compose.trial.yml up
x-trial: &trial
  environment:
    MTAQ_SMTP_SINK_ADDRESS: sink
    MTAQ_SMTP_SINK_PORT: "2526"
    MTAQ_RABBITMQ_RESULTS: results
    # With a results queue, bounces are off by default.
    MTAQ_RABBITMQ_DSN: outbox

services:
  receive: *trial
  deliver: *trial
  consumer: *trial
  console: *trial

  sink:
    build: .
    image: mtaq
    pull_policy: build
    restart: unless-stopped
    command: ["sink", "--listen", "0.0.0.0:2526"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      disable: true
