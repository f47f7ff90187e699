# Limits Contour, by a rule with the key `remote_address`. Try it before you rely on it.
# It assumes the chart as the release `peerlimit` in the namespace `limits`, without TLS.
# Contour sends the whole address, so a client with an IPv6 network gets a fresh count for each of its addresses.
# Rely on this limit only if clients reach Contour over IPv4.
# Its refusals have no `Cache-Control`, so a CDN in front of Contour must not store a 429.
# Behind a load balancer, set `network.num-trusted-hops`; see docs/envoy.md.
apiVersion: projectcontour.io/v1alpha1
kind: ExtensionService
metadata: { name: peerlimit, namespace: limits }
spec:
  protocol: h2c
  services: [{ name: peerlimit, port: 8081 }]
  timeoutPolicy: { response: 3s }

# Add to Contour's configuration file:
#
#   rateLimitService:
#     extensionService: limits/peerlimit
#     domain: web
#     failOpen: false
#
# Add to the `virtualhost` of an `HTTPProxy`:
#
#   rateLimitPolicy:
#     global:
#       descriptors:
#         - entries: [remoteAddress: {}]
