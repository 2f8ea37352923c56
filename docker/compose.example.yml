# Common additions. Copy this file, delete the parts that you don't need, and add it to COMPOSE_FILE in .env:
#
#   cp docker/compose.example.yml docker-compose.override.yml
#
# docs/guide/docker.md shows how to create the files that it refers to.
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
  # A secret for docker/consumer.py, which reads it from /run/secrets/api-key.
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
    volumes: ["./docker:/etc/mtaq:ro,z", "deliver:/var/lib/mtaq", "run:/run/mtaq"]
    healthcheck:
      disable: true

  # Runs docker/node/consumer.js. Scripts that read the same queue each get some of its mail, so turn the Python script
  # off by adding "deploy: {replicas: 0}" to the consumer service above.
  node-consumer:
    <<: *consumer
    build: docker/node
    secrets: [rabbitmq-address, console-token]
    environment:
      MTAQ_RABBITMQ_ADDRESS_FILE: /run/secrets/rabbitmq-address
      CONSOLE_URL: http://console:8485
      CONSOLE_TOKEN_FILE: /run/secrets/console-token
    volumes: ["./docker/node:/app/scripts:ro,z"]

  # Mail submission with SMTP AUTH, on ports 587 (STARTTLS) and 465 (implicit TLS) of all of the host's addresses.
  receive:
    ports: ["587:2587", "465:2465"]
    environment:
      MTAQ_SMTP_PORT: 2525,2587
      MTAQ_SMTP_SECURE_PORT: "2465"
      MTAQ_SMTP_CERTIFICATE: /etc/mtaq/certificate.pem
      MTAQ_SMTP_KEY: /etc/mtaq/key.pem
      MTAQ_SMTP_RANGE__2587: 0.0.0.0/0;::/0
      MTAQ_SMTP_RANGE__2465: 0.0.0.0/0;::/0
      MTAQ_SMTP_AUTH__2587: file:///etc/mtaq/users
      MTAQ_SMTP_AUTH__2465: file:///etc/mtaq/users
      MTAQ_SMTP_AUTH_REQUIRED__2587: "true"
      MTAQ_SMTP_AUTH_REQUIRED__2465: "true"

  # AMQP, for scripts that run on this host.
  rabbitmq:
    ports: ["127.0.0.1:5672:5672"]

secrets:
  api-key:
    file: docker/private/api-key
  console-token:
    file: docker/private/console-token
