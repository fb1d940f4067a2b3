# A gateway, the container agent and two apps. docs/apps/docker.md explains this file.
#
#   cd infra/docker
#   docker compose up -d
#   docker compose exec gateway smartgw certs root > root.pem
#   curl --cacert root.pem https://shop.apps.localhost/
#
# For a public domain with certificates from Let's Encrypt, point *.DOMAIN at this machine and put
# DOMAIN=apps.example.com in a file named .env before the first start.
name: smartgw

x-smartgw: &smartgw
  image: smartgw
  restart: unless-stopped
  # Requests in flight get 5 seconds to finish, and then NATS and Valkey have to stop.
  stop_grace_period: 60s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # By default, Docker lets a log grow until the disk is full.
  logging: { driver: json-file, options: { max-size: 50m } }

services:
  # Runs the gateway, NATS and Valkey, and writes the agent's join token to /tokens/agent.
  # Each file policies/NAME.toml declares a policy.
  gateway:
    <<: *smartgw
    build:
      context: ../..
      dockerfile: infra/docker/Dockerfile
    command: init --domain ${DOMAIN:-apps.localhost} --address gateway --token-store /tokens --policy-dir /policies
    hostname: gateway
    ports: ["80:80", "443:443"]
    volumes: ["gateway:/var/lib/smartgw", "tokens:/tokens", "./policies:/policies:ro"]
    networks: [gateway]

  agent:
    <<: *smartgw
    pull_policy: never # the gateway service builds the image
    command: host docker --join-file /tokens/agent
    hostname: agent
    # Root owns the Docker socket, and group 10001 can read the token.
    user: "0:10001"
    environment:
      XDG_STATE_HOME: /state
    # Replaces the image's check, which is for gateways.
    healthcheck:
      test: [CMD, python, -c, "from socket import *; socket(AF_UNIX).connect('/var/run/docker.sock')"]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock", "agent:/state", "tokens:/tokens:ro"]
    networks: [gateway, default]
    depends_on:
      gateway: { condition: service_healthy }

  shop:
    image: nginx:alpine
    restart: unless-stopped
    labels:
      smartgw.app: shop

  blog:
    image: httpd:alpine
    restart: unless-stopped
    labels:
      smartgw.app: blog
      smartgw.health-path: /

networks:
  # Apps are not on this network, so they cannot reach the gateway's internal ports.
  gateway:
  # Other Compose projects can join this network by its name.
  default:
    name: smartgw

volumes:
  gateway:
  agent:
  tokens:
