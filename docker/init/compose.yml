# Your additions to docker-compose.yml. docker/compose.example.yml has parts to copy.
# Apply changes with: docker compose up --build --detach

# The docker-compose.yml of mtaq 0.3.0 ignores CONFIG_DIRECTORY, so these mounts keep your settings after a rollback.
x-config: &config "${CONFIG_DIRECTORY:?run docker compose in the directory of docker-compose.yml}:/etc/mtaq:ro,z"

services:
  setup:
    build:
      context: .
      args:
        # Python packages for your script and hooks, one per line.
        REQUIREMENTS: |
          # pyjwt==2.10.1
    volumes: [*config]

  receive:
    volumes: [*config]

  consumer:
    # This calls handle(message) in the script. Without it, the script runs as a program with its own loop.
    # A call that takes longer than --timeout seconds is retried.
    entrypoint: [mtaq, script, /etc/mtaq/consumer.py, --timeout, "120"]
    volumes: [*config]

  deliver:
    volumes: [*config]

  console:
    volumes: [*config]
