# Keeps the counts through `docker compose down` too. Select it for all commands with:
#
#     export COMPOSE_FILE=compose.yaml:named-volumes.yaml
#
# The replicas of a service would share a named volume, so each server is a separate service here.
x-further-server: &further-server
  extends: { file: compose.yaml, service: peerlimit }
  deploy: { replicas: 1 }
  networks:
    limits: { aliases: [peerlimit] }

services:
  peerlimit:
    deploy: { replicas: 1 }
    volumes: ["counts-a:/var/lib/peerlimit"]
  peerlimit-b:
    <<: *further-server
    volumes: ["counts-b:/var/lib/peerlimit"]
  peerlimit-c:
    <<: *further-server
    volumes: ["counts-c:/var/lib/peerlimit"]

volumes:
  counts-a:
  counts-b:
  counts-c:
