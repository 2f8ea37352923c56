# Trial mode: all mail goes to a test server instead of its recipients, and can be read in the web console.
#
#   docker compose run --rm init --trial
x-trial: &trial
  environment:
    MTAQ_SMTP_SINK_ADDRESS: sink
    MTAQ_SMTP_SINK_PORT: "2526"
    MTAQ_SMTP_SINK_DIRECTORY: /var/lib/mtaq-trial
  volumes: ["trial:/var/lib/mtaq-trial:ro"]

services:
  receive: *trial
  deliver: *trial
  consumer: *trial
  console: *trial

  sink:
    image: mtaq
    pull_policy: never
    restart: unless-stopped
    logging:
      driver: json-file
      options: {max-size: 20m, max-file: "5"}
    command: ["sink", "--listen", "0.0.0.0:2526", "--trial", "/var/lib/mtaq-trial"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes: ["trial:/var/lib/mtaq-trial"]
    depends_on:
      setup:
        condition: service_completed_successfully
    healthcheck:
      disable: true

volumes:
  trial:
