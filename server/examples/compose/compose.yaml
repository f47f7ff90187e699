# nginx, a backend, and three servers that share one limit. The server's README has the commands.
name: peerlimit-example

services:
  nginx:
    image: docker.io/library/nginx:stable
    ports: ["127.0.0.1:8000:8000"]
    networks: [default, limits]
    volumes: ["./nginx.conf:/etc/nginx/conf.d/default.conf:ro"]
    depends_on:
      backend: { condition: service_started }
      peerlimit: { condition: service_healthy }

  backend:
    image: docker.io/library/nginx:stable
    volumes: ["./backend.conf:/etc/nginx/conf.d/default.conf:ro"]

  peerlimit:
    # In a copy outside of the repository, replace this line with `image:` and the image that you have built.
    build: { context: ../../.., dockerfile: server/Dockerfile }
    deploy: { replicas: 3 }
    restart: unless-stopped
    read_only: true
    command: [/etc/peerlimit/rules]
    environment:
      HOST: 0.0.0.0
      PEERLIMIT_BIND: 0.0.0.0:7946
      PEERLIMIT_CLUSTER: example
      # The name of a service resolves to all of its containers.
      PEERLIMIT_DNS: peerlimit.:7946
      PEERLIMIT_SECRET_FILE: /run/secrets/gossip
      PEERLIMIT_DIGEST_SECRET_FILE: /run/secrets/digest
      PEERLIMIT_SNAPSHOT_FILE: /var/lib/peerlimit/snapshot
      # For the health check, and for `docker compose exec peerlimit /peerlimit-server status`.
      PEERLIMIT_SERVER_ADMIN: 127.0.0.1:8082
    secrets: [gossip, digest]
    networks: [limits]
    volumes:
      # A folder, because a mounted file keeps its old content when an editor replaces it.
      - ./rules:/etc/peerlimit/rules:ro
      # Each replica gets a separate volume without a name. The volume outlasts `stop` and `up`, but not `down`.
      - /var/lib/peerlimit
    healthcheck:
      test: [CMD, /peerlimit-server, ready]
      interval: 2s
      start_period: 1m

networks:
  # The servers' HTTP port has no authentication, so only nginx shares their network.
  limits: { internal: true }

# Compose mounts these files with their permissions on the host, and the image's user 65532 must be able to read them.
secrets:
  gossip: { file: secrets/gossip }
  digest: { file: secrets/digest }
