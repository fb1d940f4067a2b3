# The gateways of one cluster. You provide NATS, Redis and the keys; the chart only references them.
#
#   helm install eu-1 infra/helm --values eu-1.yaml
#
# A value that is not listed here is refused, and so is a misspelt setting.

# The image of the release. Push it to a registry of yours, and name it here.
image: localhost/smartgw:0.1.0
# Secrets for that registry, such as [{ name: registry }].
imagePullSecrets: []
replicas: 2

# As in docs/configuration.md. The chart sets `gateway`, `state.dir` and the ports.
# cluster, base_domains and host_networks are required:
#   settings:
#     cluster: eu-1
#     base_domains: [smart-app.example]
#     host_networks: [10.0.0.0/8]
#     nats: { servers: ["nats://nats:4222"], nkey_seed_file: /keys/bus.seed }
#     redis: { servers: ["valkey://valkey:6379"] }
#     enrollment: { file: /files/enrollment.toml }
settings: {}

# Name of a Secret. Its keys are files in /keys, read at the start.
keys: ""
# Name of a ConfigMap. Its keys are files in /files, and a change applies within minutes.
files: ""

# Serve port 443 too, see docs/tls.md.
https: false
# Take TLS connections of other clusters at port 8443, see docs/links.md. It needs `identity.seed_file`.
peers: false
# Answer DNS at port 53, see docs/dns.md. Your load balancer must carry UDP and TCP together.
dns: false
# Annotations of the Service that clients reach, for your load balancer.
annotations: {}

# Size of a disk for each gateway, such as 1Gi. With one, a gateway can start while NATS is down.
# Kubernetes does not change it later. First run: kubectl delete statefulset NAME --cascade=orphan
disk: ""
resources:
  requests: { cpu: 500m, memory: 256Mi }
  limits: { memory: 1Gi }
