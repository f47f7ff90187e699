# The pods reload these rules when they change.
apiVersion: v1
kind: ConfigMap
metadata:
  name: gateway-rules
data:
  web.yaml: |
    domain: web
    descriptors:
      - key: remote_address
        rate_limit: { unit: minute, requests_per_unit: 100 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gateway
spec:
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: gateway
  # Each new pod copies the counts from a running one.
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  # A new pod finds no peer if all pods in a cached DNS answer are gone, so each pod must outlast that cache.
  # See src/guide/kubernetes.md#why-the-rollout-pauses.
  minReadySeconds: 30
  template:
    metadata:
      labels:
        app.kubernetes.io/name: gateway
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "6070"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        # The secret is readable by this group.
        fsGroup: 65532
      containers:
        # Your proxy. It reaches the server on 127.0.0.1:8080 (HTTP) or 127.0.0.1:8081 (gRPC).
        - name: proxy
          image: registry.example.com/proxy:1
          ports:
            - { name: web, containerPort: 8000 }
      initContainers:
        # `restartPolicy` makes this a sidecar: it starts before the proxy, and stops after it.
        - name: peerlimit
          restartPolicy: Always
          image: registry.example.com/peerlimit-server:1
          args:
            - /etc/peerlimit/rules
            # Pod addresses are reused, so messages of another cluster may arrive here.
            - --cluster=$(POD_NAMESPACE)/gateway
            # Without brackets, the end of an IPv6 address could be taken for a port.
            - --gossip=[$(POD_IP)]:7946
            - --dns=gateway-peers.$(POD_NAMESPACE).svc.cluster.local.:7946
            - --secret-file=/etc/peerlimit/secret/keys
            - --max-memory=64MiB
            # Only probes and metrics are on the pod's address. Decisions stay on loopback.
            - --debug-host=$(POD_IP)
            - --debug-port=6070
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: POD_NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            # By default, the server starts a thread for each core of the node.
            - name: TOKIO_WORKER_THREADS
              value: "4"
          ports:
            - { name: debug, containerPort: 6070 }
            - { name: gossip-udp, containerPort: 7946, protocol: UDP }
            - { name: gossip-tcp, containerPort: 7946, protocol: TCP }
          # Mount folders: Kubernetes never updates a file that is mounted with `subPath`.
          volumeMounts:
            - { name: rules, mountPath: /etc/peerlimit/rules, readOnly: true }
            - { name: secret, mountPath: /etc/peerlimit/secret, readOnly: true }
          # The proxy starts only after this probe has succeeded, when the server has the counts of the peers it found.
          startupProbe:
            httpGet: { path: /ready, port: debug }
            periodSeconds: 1
            failureThreshold: 120
          readinessProbe:
            # If an exact limit must never be exceeded, add the next line.
            # See src/guide/kubernetes.md#when-all-pods-start-together.
            # initialDelaySeconds: 40
            httpGet: { path: /ready, port: debug }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /live, port: debug }
            timeoutSeconds: 5
            failureThreshold: 6
          # No CPU limit: a throttled process delays its decisions and its updates to peers.
          # The memory is enough for 5,000 rules and 200 connections with requests up to 8 KiB; see server/docs/operation.md.
          resources:
            requests: { cpu: 100m, memory: 200Mi }
            limits: { memory: 200Mi }
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
      volumes:
        - name: rules
          configMap: { name: gateway-rules }
        - name: secret
          secret: { secretName: gateway-peerlimit, defaultMode: 0440 }
---
# The DNS name of this Service resolves to all pods, including those that are still starting.
apiVersion: v1
kind: Service
metadata:
  name: gateway-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: gateway
  ports:
    - { name: gossip-udp, port: 7946, protocol: UDP }
    - { name: gossip-tcp, port: 7946, protocol: TCP }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gateway
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: gateway
  policyTypes: [Ingress]
  ingress:
    - ports:
        # The port of the proxy that has this name.
        - { port: web, protocol: TCP }
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: gateway
      ports:
        - { port: 7946, protocol: UDP }
        - { port: 7946, protocol: TCP }
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - { port: 6070, protocol: TCP }
