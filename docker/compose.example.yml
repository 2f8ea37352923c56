# Common additions. Copy the parts that you need into local/compose.yml; the two extra consumers also need x-consumer.
# docs/guide/docker.md shows how to create the files that they refer to.
x-consumer: &consumer
  restart: unless-stopped
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 20m, max-file: "5"}
  depends_on:
    receive:
      condition: service_healthy

services:
  # A secret for your consumer.py, which reads it from /run/secrets/api-key.
  consumer:
    secrets: [api-key]

  # A second consumer. This one reads the delivery results, and suppresses the recipients of hard bounces.
  results-consumer:
    <<: *consumer
    image: mtaq
    pull_policy: never
    entrypoint: ["python", "-m", "mtaq.examples.failures_to_suppression", "--queue", "results"]
    secrets: [rabbitmq-address]
    environment:
      MTAQ_CONFIG: /etc/mtaq/mtaq.conf
      MTAQ_RABBITMQ_ADDRESS_FILE: /run/secrets/rabbitmq-address
    volumes: ["./local/config:/etc/mtaq:ro,z", "deliver:/var/lib/mtaq", "run:/run/mtaq"]
    healthcheck:
      disable: true

  # Runs local/node/consumer.js. Scripts that read the same queue each get some of its mail, so turn the Python script
  # off by adding "deploy: {replicas: 0}" to the consumer service above.
  node-consumer:
    <<: *consumer
    build: local/node
    secrets: [rabbitmq-address, console-token]
    environment:
      MTAQ_RABBITMQ_ADDRESS_FILE: /run/secrets/rabbitmq-address
      CONSOLE_URL: http://console:8485
      CONSOLE_TOKEN_FILE: /run/secrets/console-token
    volumes: ["./local/node:/app/scripts:ro,z"]

  # Mail submission with SMTP AUTH, on ports 587 (STARTTLS) and 465 (implicit TLS) of the host's IPv4 addresses.
  # Their settings go in mtaq.conf; see docs/guide/docker.md.
  # Without 0.0.0.0, IPv6 clients could connect too, and would all appear as Docker's gateway.
  receive:
    ports: ["0.0.0.0:587:2587", "0.0.0.0:465:2465"]

  # AMQP, for scripts that run on this host.
  rabbitmq:
    ports: ["127.0.0.1:5672:5672"]

secrets:
  api-key:
    file: local/secrets/api-key
  console-token:
    file: local/secrets/console-token
