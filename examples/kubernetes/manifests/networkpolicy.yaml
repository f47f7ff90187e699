apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: hello
  labels:
    app.kubernetes.io/name: hello
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: hello
  policyTypes:
    - Ingress
    - Egress
  ingress:
    # Gossip, only from the other pods. It needs both protocols: a new pod copies the state of the cluster over TCP.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: hello
      ports:
        - port: 7946
          protocol: UDP
        - port: 7946
          protocol: TCP
    # Clients.
    - ports:
        - port: 8080
          protocol: TCP
    # Metrics. The kubelet's probes need no rule: network policies always allow traffic from the pod's own machine.
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: 9090
          protocol: TCP
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: hello
      ports:
        - port: 7946
          protocol: UDP
        - port: 7946
          protocol: TCP
    # DNS at any address: no selector matches a node-local cache.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
