# Gateways with their own NATS and Valkey, and an agent that serves labeled Services:
#
#   helm install smartgw infra/helm --set domain=apps.example.com --set image=IMAGE
#
# Unknown values and misspelled settings are rejected. For a walkthrough, see
# docs/kubernetes/install.md. For details, see docs/kubernetes/install.md.

# Each labeled Service is served at APP.DOMAIN. Ingresses and Gateways need no domain.
# You can add or replace the domain later. Use the same domain in every cluster.
domain: ""

# The image for all pods. Build it from infra/docker/Dockerfile, and push it to your registry.
image: localhost/smartgw:0.3.0
# Always, IfNotPresent or Never. By default, Kubernetes decides based on the tag.
imagePullPolicy: ""
# Pull secrets for that registry, such as [{ name: registry }].
imagePullSecrets: []
# The number of gateways. Use 3 for redundancy and for upgrades without downtime.
replicas: 1

gateways:
  # If false, the release has only the agents and the controller, which connect to gateways that run
  # elsewhere. See "Several clusters" in docs/kubernetes/ingress.md.
  enabled: true

agent:
  enabled: true
  # The apps that labeled Services may serve, and the hostnames that their labels may request.
  apps: ["*"]
  hostnames: []
  # The app IDs and hostnames that are reserved for each namespace. A reserved app ID has no
  # --NAMESPACE suffix. For example:
  #   prod: [shop, "blog-*", "*.shop.example"]
  # The controller honors these hostname reservations too.
  namespaces: {}
  # The networks, such as [192.168.1.0/24], in which ExternalName Services and endpoints without an
  # agent on their node are served. Every namespace can expose any server in these networks.
  externalNetworks: []
  # A Secret whose key `token` replaces the agents' automatic join token.
  tokenSecret: ""
  # A pod is served only if an agent runs on its node.
  tolerations: [{ operator: Exists }]
  # The default is a class of the chart's own, which outranks your apps on a full node.
  priorityClassName: ""
  podSecurityContext: { runAsUser: 10001, runAsGroup: 10001 }
  resources:
    requests: { cpu: 100m, memory: 96Mi }
    limits: { memory: 512Mi }

# Serves Ingress and Gateway API objects of the class `smartgw`. See docs/kubernetes/ingress.md.
controller:
  enabled: false
  # One replica is the leader, and the others take over if it stops.
  replicas: 2
  # Settings for the IngressClass smartgw, and other classes to serve. For example:
  #   nginx: { address: shared, default: true }
  #   internal:
  #     defaultCertificate: network/wildcard-tls
  #     annotations: { force-ssl-redirect: "true" }
  #     service: { type: LoadBalancer, loadBalancerIP: 10.0.0.8 }
  classes: {}
  # The keys that Gateways may set on their Services, such as ["metallb.io/*"].
  gatewayAnnotations: []
  gatewayLabels: []
  # The networks in which Gateways may request an address, such as [10.0.0.0/24].
  gatewayAddresses: []
  # The tenant of each namespace that is not in the tenant `default`, such as { shop: acme }.
  # These namespaces cannot expose Services with labels.
  tenants: {}
  # The total number of ports for Gateways, and for classes with their own address.
  poolSize: 32
  # A Secret whose key `token` replaces the controller's automatic API token.
  tokenSecret: ""
  # A name that no other Kubernetes cluster uses. The default is the ID of the gateways' cluster.
  name: ""
  # The IP addresses or DNS names to publish in each Ingress's status.
  # The default is the Service's address.
  addresses: []
  # With gateways.enabled=false or your own NATS, the API's URL, such as https://api.apps.example.com.
  endpoint: ""
  # A ConfigMap whose key `ca.crt` verifies that URL, if its certificate is from a private CA.
  caConfigMap: ""
  podSecurityContext: { runAsUser: 10001, runAsGroup: 10001 }
  resources:
    requests: { cpu: 50m, memory: 128Mi }
    limits: { memory: 1Gi }

# The gateway's settings, as in docs/reference/settings.md, such as:
#   settings:
#     acme: { email: ops@example.com }
#     processes: { workers: 2 }
#     dashboard: { public: true }  # serves the dashboard at https://api.DOMAIN
# A shared setting is stored when you add, change or remove its value here.
# If you set nats.servers, the gateways use your own NATS, Redis and keys, and you change shared
# settings only with `smartgw config set`. See docs/operations/manual-setup.md.
settings: {}

# Policies by NAME or TENANT/NAME, as in docs/routing/policies.md, such as:
#   policies:
#     office:
#       plugins: [{ ip_filter: { allow: [192.0.2.0/24] } }]
# Changes apply within two minutes, without a restart. A policy that you remove here stays stored.
policies: {}

# The name of a Secret whose keys become files in /keys. They are read when a gateway starts.
keys: ""
# The name of a ConfigMap whose keys become files in /files. Changes apply within minutes.
files: ""

# The Service that clients connect to. It always exposes port 80.
service:
  type: LoadBalancer
  annotations: {}
  labels: {}
  # Local preserves client addresses, which rate limits and IP filters depend on.
  externalTrafficPolicy: Local
  externalIPs: []
  loadBalancerIP: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  # Ports 80 and 443 can also use IPv6. The pods always need IPv4.
  ipFamilyPolicy: ""
  ipFamilies: []
  # Fixed node ports for http, https, peers and dns, such as { http: 30080, https: 30443 }.
  nodePorts: {}
# Also opens the Service's ports on each gateway's node, for clusters without a load balancer.
# Then set service.type to ClusterIP, and list the nodes' addresses in controller.addresses.
hostPort:
  enabled: false
# Port 443, for clients and for hosts outside Kubernetes.
https: true
# Port 8443, for other clusters. Hosts also use it with your own NATS, or if port 443 is off or
# your load balancer terminates TLS there.
peers: true
# Port 53, see docs/domains/dns.md. Your load balancer must support UDP and TCP together.
dns: false

metrics:
  # Lets the Prometheus Operator scrape the gateways.
  serviceMonitor:
    enabled: false
    # The namespace of Prometheus, which the NetworkPolicy then admits to the metrics port.
    prometheusNamespace: ""
    # The labels by which Prometheus selects its monitors, such as { release: prometheus }.
    additionalLabels: {}
    scrapeInterval: 30s
    # A Secret whose key `token` is a read-only API token. It enables the per-app metrics.
    tokenSecret: ""

# Forms one installation with releases in other Kubernetes clusters. See "Run gateways in each
# cluster" in docs/kubernetes/ingress.md.
multicluster:
  # Gives each gateway its own load balancer, through which the other clusters reach it.
  enabled: false
  # In every release but the first, a Secret whose key `token` is from `smartgw invite gateway`.
  tokenSecret: ""
  service:
    # Required: the networks that the other clusters' connections come from. Add the load
    # balancers' own subnets if they replace the source address or probe the pods directly.
    loadBalancerSourceRanges: []
    loadBalancerClass: ""
    annotations: {}

# Keeps other pods away from every port that is not meant for clients.
networkPolicy:
  enabled: true
  # The peers that may reach those ports, such as hosts that use NATS. For example:
  #   - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: hosts } }
  trusted: []

# The size of each gateway's volume. With your own NATS, set it to "" to run without volumes.
# To change these later, first run: kubectl delete statefulset NAME --cascade=orphan
disk: 5Gi
storageClass: ""

# The remaining values apply to the gateways' pods. `agent` and `controller` accept them too.
nodeSelector: {}
tolerations: []
affinity: {}
# Not for agents. The default prefers separate nodes. You can omit each labelSelector.
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# Set the IDs to null if your platform assigns them, as OpenShift does.
podSecurityContext: { runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001 }
# Environment variables, such as [{ name: TZ, value: UTC }].
extraEnvs: []
resources:
  requests: { cpu: 500m, memory: 512Mi }
  limits: { memory: 2Gi }
