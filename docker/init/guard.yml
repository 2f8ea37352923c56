# Created by init. Your additions belong in local/compose.yml.
#
# Compose reads this file only when it has not applied COMPOSE_FILE in .env, as happens in a subdirectory. The error
# below stops it from using docker-compose.yml alone, without trial mode or your additions.
x-guard: ${PROJECT_DIRECTORY_ONLY:?run docker compose in the directory of docker-compose.yml; if COMPOSE_FILE is missing from its .env, restore it or delete compose.yaml}
