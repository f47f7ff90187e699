apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello
  labels:
    app.kubernetes.io/name: hello
spec:
  replicas: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: hello
  # Replace one pod at a time, so that each new pod can copy the state of the limiter from the others. If all pods were
  # replaced at once, as with `Recreate`, that state would be lost and each key would get an extra burst.
  # Scaling up by several pods is safe: each fetches the state from a pod that is at least five seconds older.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  # A new pod finds no peer if all pods in a cached DNS answer are gone, so each pod must outlast that cache.
  # See src/guide/kubernetes.md#why-the-rollout-pauses.
  minReadySeconds: 30
  template:
    metadata:
      labels:
        app.kubernetes.io/name: hello
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9090"
        prometheus.io/path: /metrics
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # 5 s before SIGTERM (preStop), up to 15 s for pending requests (DRAIN in main.rs), up to 3 s for `close`, and a
      # margin of 7 s.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # The key ring is readable by this group.
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      # Spread the pods over machines, so that the loss of one machine does not lose the state of the limiter.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: hello
      containers:
        - name: hello
          image: registry.example.com/hello:1
          ports:
            - name: http
              containerPort: 8080
            - name: admin
              containerPort: 9090
            - name: gossip-udp
              containerPort: 7946
              protocol: UDP
            - name: gossip-tcp
              containerPort: 7946
              protocol: TCP
          env:
            # The limiter binds to this address, and peers connect to it. In a dual-stack cluster it has the cluster's
            # preferred IP family. With `hostPort` or NAT, let the program bind 0.0.0.0 and advertise the external address.
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # A fully qualified name. The dot at the end avoids extra queries through the search list.
            - name: PEERS
              value: hello-peers.$(POD_NAMESPACE).svc.cluster.local.
            # Pod addresses are reused, so messages for another application may arrive here. The limiter drops messages
            # with another cluster name.
            - name: CLUSTER
              value: $(POD_NAMESPACE)/hello
            - name: API_KEYS
              valueFrom:
                secretKeyRef:
                  name: hello-customers
                  key: api-keys
            - name: KEY_RING
              value: /etc/hello/peerlimit/keys
            # Without this file, the program has no rules, and takes its quota from RATE_PER_SECOND and BURST.
            - name: LIMITS
              value: /etc/hello/limits/limits.toml
            # Set it to "true" for one rollout that should go on without the counts.
            - name: WAIVE_COUNTS
              value: "false"
            # Limits the limiter's own memory, not that of the process. Raise the container's memory with it, by the rule
            # in src/guide/sizing.md#memory.
            - name: MEMORY_MIB
              value: "64"
          volumeMounts:
            # Mount the folder, not a single file with `subPath`: Kubernetes does not update such a file.
            - name: peerlimit
              mountPath: /etc/hello/peerlimit
              readOnly: true
            - name: limits
              mountPath: /etc/hello/limits
              readOnly: true
          startupProbe:
            httpGet:
              path: /live
              port: admin
            periodSeconds: 1
            failureThreshold: 30
          # Fails while the pod lacks counts that other pods may hold, so a fault stalls the rollout.
          readinessProbe:
            # If an exact limit must never be exceeded, add the next line.
            # See src/guide/kubernetes.md#when-all-pods-start-together.
            # initialDelaySeconds: 40
            httpGet:
              path: /ready/counts
              port: admin
            periodSeconds: 1
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /live
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            # Proxies learn that the pod is terminating at the same time as the pod itself. The pod must accept requests
            # until they have stopped sending them. Needs Kubernetes 1.30.
            preStop:
              sleep:
                seconds: 5
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
            # No CPU limit: a throttled process pauses for tens of milliseconds at a time, which delays its updates to
            # peers. One core is enough, and so is a runtime with one thread.
            limits:
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
      volumes:
        - name: peerlimit
          secret:
            secretName: hello-peerlimit
            defaultMode: 0440
        - name: limits
          configMap:
            name: hello-limits
