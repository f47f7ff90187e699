# Replaces manifests/service-peers.yaml if DNS must list only pods that are ready. Rolling updates work as before.
# But pods that all start together find each other only up to 40 seconds after they are ready, and each admits the
# whole quota until then. A delay of the readiness probe does not help, so this Service cannot give "never twice".
apiVersion: v1
kind: Service
metadata:
  name: hello-peers
  labels:
    app.kubernetes.io/name: hello
spec:
  clusterIP: None
  # Publish the addresses of all IP families of the cluster. Each pod uses those of its own family.
  ipFamilyPolicy: PreferDualStack
  publishNotReadyAddresses: false
  selector:
    app.kubernetes.io/name: hello
  ports:
    - name: gossip-udp
      port: 7946
      targetPort: gossip-udp
      protocol: UDP
    - name: gossip-tcp
      port: 7946
      targetPort: gossip-tcp
      protocol: TCP
