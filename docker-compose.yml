# One relay: RabbitMQ, the SMTP server, your consumer script, delivery and the web console. See docs/guide/docker.md.
#
#   docker compose run --rm init --trial    # without --trial, mail goes to its real recipients
#   docker compose up --detach
#
# init creates local/ for your settings, script, passwords and additions to this file. Until then, the containers use
# the files in docker/. All ports are published on this host only.
name: mtaq

# Docker's default keeps logs forever, on the disk that also holds the queues.
x-logging: &logging
  driver: json-file
  options: {max-size: 20m, max-file: "5"}

x-mtaq: &mtaq
  # The setup service builds it.
  image: mtaq
  pull_policy: never
  restart: unless-stopped
  logging: *logging
  # Reaps the orphans that a killed smtp-hook or smtp-auth program leaves behind.
  init: true
  # mtaq waits up to 30 s for transactions in progress.
  stop_grace_period: 60s
  read_only: true
  # For your scripts and hooks; mtaq runs without it.
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  secrets: [rabbitmq-address]
  environment:
    - MTAQ_CONFIG=/etc/mtaq/mtaq.conf
    - MTAQ_RABBITMQ_ADDRESS_FILE=/run/secrets/rabbitmq-address
    - MTAQ_METRICS_PORT=0.0.0.0:9100
    # No source IP mapping on a bridge network, where each container has its own address. See docker/compose.host.yml.
    - MTAQ_SMTP_MAPPABLE_IPS=
    # These override mtaq.conf only if they are set.
    - MTAQ_SMTP_HOSTNAME${SMTP_HOSTNAME:+=}${SMTP_HOSTNAME:-}
    - MTAQ_SMTP_RANGE${SMTP_RANGE:+=}${SMTP_RANGE:-}
    # Lets setup and mtaq doctor warn of an open relay.
    - COMPOSE_SMTP_PUBLISH=${SMTP_PUBLISH:-}
  volumes:
    # A directory, because a mounted file goes stale when an editor replaces it.
    - ${CONFIG_DIRECTORY:-./docker}:/etc/mtaq:ro,z
    - deliver:/var/lib/mtaq
    - run:/run/mtaq
  depends_on:
    setup:
      condition: service_completed_successfully
    rabbitmq:
      condition: service_healthy

services:
  rabbitmq:
    image: rabbitmq:4.3-management
    # RabbitMQ stores its data under this name. With another one it starts without its queues.
    hostname: rabbitmq
    restart: unless-stopped
    logging: *logging
    stop_grace_period: 60s
    volumes: ["rabbitmq:/var/lib/rabbitmq"]
    secrets:
      - source: rabbitmq-user.conf
        target: /etc/rabbitmq/conf.d/90-user.conf
    ports: ["127.0.0.1:15672:15672"]
    depends_on:
      setup:
        condition: service_completed_successfully
    healthcheck:
      # The port opens when the node has booted. rabbitmq-diagnostics would use a second of CPU time for each check.
      test: ["CMD", "bash", "-c", "</dev/tcp/127.0.0.1/5672"]
      interval: 5s
      start_period: 120s

  # Checks that the containers can read their files, creates the console password, and imports the receive volume of an
  # older release. It warns if SMTP_PUBLISH makes an open relay. Then it exits.
  setup:
    <<: *mtaq
    build: .
    pull_policy: build
    entrypoint: ["python", "-m", "mtaq.cli.prepare_volume", "/var/lib/mtaq", "/mnt/receive"]
    command: [
      "--mtaq-files", "/etc/mtaq/mtaq.conf", "/run/secrets/rabbitmq-address",
      "--server-files", "/run/secrets/rabbitmq-user.conf",
    ]
    restart: "no"
    secrets: [rabbitmq-address, rabbitmq-user.conf]
    volumes: ["${CONFIG_DIRECTORY:-./docker}:/etc/mtaq:ro,z", "deliver:/var/lib/mtaq", "receive:/mnt/receive:ro"]
    depends_on: {}
    healthcheck:
      disable: true

  receive:
    <<: *mtaq
    command: ["receive"]
    # Give SMTP_PUBLISH an IPv4 address, as in 0.0.0.0:25. A port alone lets any IPv6 client relay as Docker's gateway.
    ports: ["${SMTP_PUBLISH:-127.0.0.1:2525}:2525"]

  deliver:
    <<: *mtaq
    command: ["deliver"]

  consumer:
    <<: *mtaq
    entrypoint: ["python", "/etc/mtaq/consumer.py"]
    # The image's health check only applies to receive and deliver.
    healthcheck:
      disable: true
    depends_on:
      receive:
        condition: service_healthy

  console:
    <<: *mtaq
    command: ["console"]
    ports: ["127.0.0.1:8485:8485"]
    healthcheck:
      test: ["CMD", "python", "-Sc", "import socket; socket.socket(socket.AF_UNIX).connect('/run/mtaq/console.sock')"]

  # Creates local/, .env and compose.yaml. The profile keeps "up" from starting it.
  init:
    profiles: [init]
    image: python:3.12-slim
    entrypoint: ["python", "docker/init/init.py"]
    working_dir: /project
    network_mode: none
    logging: *logging
    environment:
      - COMPOSE_FILE=${COMPOSE_FILE:-}
      - COMPOSE_PATH_SEPARATOR=${COMPOSE_PATH_SEPARATOR:-}
      - SECRETS_DIRECTORY=${SECRETS_DIRECTORY:-}
    # RabbitMQ's volume shows whether it already has a password.
    volumes: [".:/project:z", "rabbitmq:/mnt/rabbitmq:ro"]

volumes:
  rabbitmq:
  # The data of all mtaq services. It keeps the name it had in older releases, so that upgrades find it.
  deliver:
  # Only read when upgrading.
  receive:
  # Sockets, locks and rate counters.
  run:
    driver_opts:
      type: tmpfs
      device: tmpfs
      o: uid=10001,gid=0,mode=0770

secrets:
  rabbitmq-address:
    file: ${SECRETS_DIRECTORY:-docker/secrets}/rabbitmq-address
  rabbitmq-user.conf:
    file: ${SECRETS_DIRECTORY:-docker/secrets}/rabbitmq-user.conf
