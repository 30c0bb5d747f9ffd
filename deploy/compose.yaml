# Three nodes that form one cluster, with one command line, one configuration and one secret.
# "Containers" in deploy/README.md has the steps up to a first push.
#
# Each keeps its data and its certificates in a volume of its own. On three machines run one service
# on each, with names that resolve there: docs/deployment.md.
name: quorepo

x-node: &node
  image: quorepo
  build:
    context: .
    dockerfile: deploy/Dockerfile
  command: ["serve", "--config", "/var/lib/quorepo/quorepo.toml"]
  # A node remembers an error of its disk, and then refuses each start (docs/recovery.md, "A disk error").
  restart: unless-stopped
  # node.stop_delay_s and node.stop_timeout_s, then up to 15 s for each of the node's two processes.
  stop_grace_period: 120s
  read_only: true
  tmpfs: ["/tmp"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  # By default Docker keeps a container's whole log.
  logging:
    driver: json-file
    options: {max-size: 50m, max-file: "5"}

services:
  n1:
    <<: *node
    hostname: n1
    ports: ["7420:7420", "7421:7421"]
    volumes:
      - n1:/var/lib/quorepo
      - ./shared/quorepo.toml:/var/lib/quorepo/quorepo.toml:ro
      - ./shared/secrets:/var/lib/quorepo/secrets:ro
  n2:
    <<: *node
    hostname: n2
    ports: ["7430:7420", "7431:7421"]
    volumes:
      - n2:/var/lib/quorepo
      - ./shared/quorepo.toml:/var/lib/quorepo/quorepo.toml:ro
      - ./shared/secrets:/var/lib/quorepo/secrets:ro
  n3:
    <<: *node
    hostname: n3
    ports: ["7440:7420", "7441:7421"]
    volumes:
      - n3:/var/lib/quorepo
      - ./shared/quorepo.toml:/var/lib/quorepo/quorepo.toml:ro
      - ./shared/secrets:/var/lib/quorepo/secrets:ro

volumes:
  n1:
  n2:
  n3:
