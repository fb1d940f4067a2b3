# One cluster on one machine: NATS, Redis for counters, a gateway, and an app with its sidecar.
#
#   cd infra/docker
#   mkdir -p secrets && echo "HOST_UID=$(id -u)" > .env
#   echo "GATEWAY_NKEY=$(../../run python "$PWD/../nats/nkey.py" "$PWD/secrets/gw-1.nkey")" >> .env
#   echo "SHOP_NKEY=$(../../run python "$PWD/../nats/nkey.py" "$PWD/secrets/shop-1.nkey")" >> .env
#   sudo chown 10001 secrets/gw-1.nkey      # the gateway's user in the image
#   docker compose build
#   docker compose run --rm --no-deps shop \
#     keypairs create /secrets/shop-1.seed --host shop-1 --app shop --cluster eu-1
#   (paste the [[host]] entry that it prints into secrets/enrollment.toml)
#   docker compose up -d
#   curl -H 'Host: shop.smart-app.example' http://127.0.0.1:8080/
#
# Not run where this was written: there was no Docker engine. Checked there (tests/e2e/project/test_infra.py):
# that `smartgw` accepts the commands and the gateway's settings, and that the files exist which
# are named; and once, by hand, that a YAML parser reads it.
name: smartgw-eu-1

x-smartgw: &smartgw
  image: smartgw
  build:
    context: ../..
    dockerfile: infra/docker/Dockerfile
  restart: on-failure
  # More than processes.shutdown_delay and processes.stream_drain_timeout together.
  stop_grace_period: 325s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  nats:
    image: nats:2
    command: ["--config", "/etc/nats/smartgw.conf"]
    environment:
      GATEWAY_NKEY: ${GATEWAY_NKEY:?}
      SHOP_NKEY: ${SHOP_NKEY:?}
    restart: on-failure
    volumes: ["bus:/data", "./nats.conf:/etc/nats/smartgw.conf:ro"]
    networks: [cluster]

  counters:
    image: valkey/valkey:8
    # infra/valkey/valkey.conf says why, and how it is closed where others are on its network.
    command: >-
      valkey-server --save "" --appendonly no --maxmemory 256mb --maxmemory-policy noeviction
    restart: on-failure
    networks: [cluster]

  gateway:
    <<: *smartgw
    command: ["serve", "--json"]
    environment:
      SMARTGW_CLUSTER: eu-1
      SMARTGW_GATEWAY: gw-1
      SMARTGW_BASE_DOMAINS: smart-app.example
      SMARTGW_HOST_NETWORKS: 172.30.0.0/24
      SMARTGW_NATS__SERVERS: nats://nats:4222
      SMARTGW_NATS__NKEY_SEED_FILE: /secrets/gw-1.nkey
      SMARTGW_REDIS__SERVERS: valkey://counters:6379
      SMARTGW_ENROLLMENT__FILE: /secrets/enrollment.toml
      SMARTGW_STATE__DIR: /var/lib/smartgw/state
      SMARTGW_STATE__BUCKET: smartgw
      SMARTGW_LISTEN__HTTP: 0.0.0.0:8080
      SMARTGW_LISTEN__INTERNAL: 127.0.0.1:9080
    volumes:
      # The folder and not the file, so that an editor may replace the file.
      - ./secrets:/secrets:ro
      - state:/var/lib/smartgw
    ports: ["8080:8080"]
    networks: [cluster]
    depends_on: [nats, counters]

  app:
    image: python:3.11-slim
    command: ["python", "-m", "http.server", "3000"]
    working_dir: /srv
    network_mode: service:shop

  shop:
    <<: *smartgw
    # The owner of the seed, so that it can stay 0600.
    user: "${HOST_UID:-1000}"
    command:
      - host
      - --app=shop
      - --to=http://127.0.0.1:3000
      - --listen=0.0.0.0:9000
      - --announce=http://172.30.0.10:9000
      - --cluster=eu-1
      - --id=shop-1
      - --key=/secrets/shop-1.seed
      - --nats=nats://nats:4222
      - --nats-nkey=/secrets/shop-1.nkey
      - --json
    healthcheck: { disable: true }
    volumes: ["./secrets:/secrets"]
    networks:
      cluster: { ipv4_address: 172.30.0.10 }
    depends_on: [nats]

networks:
  cluster:
    ipam:
      config: [{ subnet: 172.30.0.0/24 }]

volumes:
  bus:
  state:
