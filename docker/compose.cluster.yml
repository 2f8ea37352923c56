# A cluster: three RabbitMQ nodes, PostgreSQL, HAProxy, and two containers of each mtaq role. See docs/guide/scaling.md.
#
#   docker compose run --rm init --cluster
#   docker compose up --detach
#
# Every mtaq container is a separate instance, as if it had a host to itself. They share only RabbitMQ, PostgreSQL and
# the volume with the message store and the console's users. mtaq reload reaches one container, so apply changes with:
#
#   docker compose restart receive deliver consumer console

# A separate project, so that it doesn't reuse the volumes of a single relay.
name: mtaq-cluster

x-logging: &logging
  driver: json-file
  options: {max-size: 20m, max-file: "5"}

x-rabbitmq: &rabbitmq
  image: rabbitmq:4.3-management
  restart: unless-stopped
  logging: *logging
  stop_grace_period: 60s
  secrets:
    - source: rabbitmq-user.conf
      target: /etc/rabbitmq/conf.d/90-user.conf
  configs:
    - source: rabbitmq-cluster.conf
      target: /etc/rabbitmq/conf.d/80-cluster.conf
  depends_on:
    erlang-cookie:
      condition: service_completed_successfully
    setup:
      condition: service_completed_successfully
  healthcheck:
    test: ["CMD", "bash", "-c", "</dev/tcp/127.0.0.1/5672"]
    interval: 5s
    start_period: 240s

x-instance: &instance
  deploy:
    replicas: 2
  secrets: [database-address]
  environment:
    MTAQ_DATABASE_ADDRESS_FILE: /run/secrets/database-address
    MTAQ_DATA_DIRECTORY: /var/lib/mtaq-instance
    # Each worker holds up to five of PostgreSQL's 100 connections; see docs/guide/scaling.md.
    MTAQ_SMTP_THREADS: "${SMTP_THREADS:-2}"
    # Only HAProxy may pass on a client's address.
    MTAQ_SMTP_PROXY: &proxy-ip 172.29.25.2
    MTAQ_WWW_PROXIES: *proxy-ip
  # Anonymous volumes, one per container. Deleting them loses no mail.
  volumes: [/var/lib/mtaq-instance, /run/mtaq]
  # Queues that are declared before all nodes have joined would have too few replicas.
  depends_on:
    rabbitmq2:
      condition: service_healthy
    rabbitmq3:
      condition: service_healthy
    postgresql:
      condition: service_healthy

# Gives each container a unique server-id, such as deliver-3f2a9c41d07e.
x-entrypoint: &entrypoint [sh, -c, 'MTAQ_SERVER_ID=$$1-$$(uname -n) exec mtaq "$$@"', mtaq]

services:
  setup:
    command: [
      "--mtaq-files", "/etc/mtaq/mtaq.conf", "/run/secrets/rabbitmq-address", "/run/secrets/database-address",
      "--server-files", "/run/secrets/rabbitmq-user.conf", "/run/secrets/postgresql-user.sql",
      "/rabbitmq-cluster.conf",
    ]
    secrets: [database-address, postgresql-user.sql]
    configs: [rabbitmq-cluster.conf]

  init:
    volumes: ["postgresql:/mnt/postgresql:ro"]

  # Gives the RabbitMQ nodes the same random Erlang cookie, then exits.
  erlang-cookie:
    image: rabbitmq:4.3-management
    network_mode: none
    logging: *logging
    volumes: ["rabbitmq:/mnt/1", "rabbitmq2:/mnt/2", "rabbitmq3:/mnt/3"]
    entrypoint:
      - sh
      - -euc
      - |
        umask 077
        cookie=$$(cat /mnt/*/.erlang.cookie 2>/dev/null | head -c 48)
        test -n "$$cookie" || cookie=$$(od -An -N24 -tx1 /dev/urandom | tr -d ' \n')
        for node in /mnt/1 /mnt/2 /mnt/3; do
          test -s $$node/.erlang.cookie || printf %s "$$cookie" >$$node/.erlang.cookie
        done

  rabbitmq: *rabbitmq

  rabbitmq2:
    <<: *rabbitmq
    hostname: rabbitmq2
    volumes: ["rabbitmq2:/var/lib/rabbitmq"]

  rabbitmq3:
    <<: *rabbitmq
    hostname: rabbitmq3
    volumes: ["rabbitmq3:/var/lib/rabbitmq"]

  postgresql:
    image: postgres:17
    restart: unless-stopped
    logging: *logging
    stop_grace_period: 60s
    # The image requires a superuser password, which postgresql-user.sql removes. It is random in case that script fails.
    entrypoint:
      - sh
      - -euc
      - POSTGRES_PASSWORD=$$(od -An -N24 -tx1 /dev/urandom | tr -d ' \n') exec docker-entrypoint.sh "$$@"
      - sh
    command: [postgres]
    secrets:
      - source: postgresql-user.sql
        target: /docker-entrypoint-initdb.d/user.sql
    volumes: ["postgresql:/var/lib/postgresql/data"]
    depends_on:
      setup:
        condition: service_completed_successfully
    healthcheck:
      # Unlike pg_isready, this fails if postgresql-user.sql has not run. The image trusts connections on loopback.
      test: psql --host 127.0.0.1 --username mtaq --no-password --command 'SELECT 1'
      interval: 5s
      start_period: 60s

  haproxy:
    image: haproxy:3.2
    restart: unless-stopped
    logging: *logging
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    configs:
      - source: haproxy.cfg
        target: /usr/local/etc/haproxy/haproxy.cfg
    ports: ["${SMTP_PUBLISH:-127.0.0.1:2525}:2525", "127.0.0.1:8485:8485"]
    networks:
      default:
        ipv4_address: *proxy-ip

  receive:
    <<: *instance
    entrypoint: *entrypoint
    ports: !reset []

  deliver:
    <<: *instance
    entrypoint: *entrypoint

  consumer: *instance

  console:
    <<: *instance
    entrypoint: *entrypoint
    ports: !reset []

networks:
  default:
    ipam:
      config:
        # The other containers get addresses from ip_range, so none of them can take HAProxy's.
        - subnet: 172.29.25.0/24
          ip_range: 172.29.25.128/25

volumes:
  rabbitmq2:
  rabbitmq3:
  postgresql:

configs:
  haproxy.cfg:
    file: docker/cluster/haproxy.cfg
  rabbitmq-cluster.conf:
    file: docker/cluster/rabbitmq.conf

secrets:
  rabbitmq-address:
    file: ${SECRETS_DIRECTORY:-docker/secrets}/rabbitmq-cluster-address
  database-address:
    file: ${SECRETS_DIRECTORY:-docker/secrets}/database-address
  postgresql-user.sql:
    file: ${SECRETS_DIRECTORY:-docker/secrets}/postgresql-user.sql
