# Envoy's cluster for a central service with mutual TLS. It replaces the first cluster of envoy.yaml.
# Each endpoint must be a single instance. Behind a shared address, one that stops would fail all requests.
- name: peerlimit
  connect_timeout: 1s
  typed_extension_protocol_options:
    envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
      "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
      explicit_http_config: { http2_protocol_options: {} }
  load_assignment:
    cluster_name: peerlimit
    endpoints:
      - lb_endpoints:
          - endpoint: { address: { socket_address: { address: 10.0.0.1, port_value: 8081 } } }
          - endpoint: { address: { socket_address: { address: 10.0.0.2, port_value: 8081 } } }
          - endpoint: { address: { socket_address: { address: 10.0.0.3, port_value: 8081 } } }
  health_checks:
    - grpc_health_check: { service_name: counts }
      interval: 1s
      no_traffic_interval: 1s
      timeout: 2s
      unhealthy_threshold: 1
      healthy_threshold: 1
  # By default, Envoy also calls unhealthy instances once fewer than half are healthy.
  common_lb_config: { healthy_panic_threshold: { value: 0 } }
  transport_socket:
    name: envoy.transport_sockets.tls
    typed_config:
      "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
      sni: peerlimit.example.com
      common_tls_context:
        alpn_protocols: [h2]
        # By default, Envoy rejects a server with a key of the type P-384 or Ed25519.
        tls_params:
          tls_maximum_protocol_version: TLSv1_3
          signature_algorithms: [ecdsa_secp256r1_sha256, ecdsa_secp384r1_sha384, rsa_pss_rsae_sha256, ed25519]
        tls_certificate_sds_secret_configs:
          - name: client
            sds_config: { path_config_source: { path: /etc/envoy/client.yaml } }
        validation_context:
          trusted_ca: { filename: /etc/envoy/tls/ca.crt }
          match_typed_subject_alt_names:
            - { san_type: DNS, matcher: { exact: peerlimit.example.com } }
