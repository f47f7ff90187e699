# Envoy's own certificate, for envoy-cluster.yaml. Install this file as /etc/envoy/client.yaml.
# Envoy reloads a certificate only from such a file, and then requires `--service-node NAME --service-cluster NAME`.
# It cannot use an Ed25519 key here.
resources:
  - "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret
    name: client
    tls_certificate:
      certificate_chain: { filename: /etc/envoy/tls/tls.crt }
      private_key: { filename: /etc/envoy/tls/tls.key }
      watched_directory: { path: /etc/envoy/tls }
