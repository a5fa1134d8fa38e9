# An Atoll cluster of three nodes, each of which also serves HTTP, Redis and the console. It needs
# the Secrets atoll-node and atoll-gateway-tls. See docs/operate/deploy.md.
#
# The headless Service gives each pod a stable name. The names must resolve before the pods are
# ready, because a new node becomes ready only after it has found the others.
apiVersion: v1
kind: Service
metadata:
  name: atoll-nodes
  labels: { app.kubernetes.io/name: atoll }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: atoll }
  ports:
    - { name: quic, port: 7400, protocol: UDP }
    - { name: monitoring, port: 7400, protocol: TCP }
---
# The address for applications. It routes only to ready pods.
apiVersion: v1
kind: Service
metadata:
  name: atoll
  labels: { app.kubernetes.io/name: atoll }
spec:
  selector: { app.kubernetes.io/name: atoll }
  ports:
    - { name: quic, port: 7400, protocol: UDP }
    - { name: https, port: 7480, protocol: TCP }
    - { name: redis, port: 6379, protocol: TCP }
---
# With three replicas of each key, majority quorums tolerate one missing node.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: atoll
  labels: { app.kubernetes.io/name: atoll }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: atoll }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: atoll
  labels: { app.kubernetes.io/name: atoll }
spec:
  serviceName: atoll-nodes
  replicas: 3
  # The first three pods wait for each other. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: { app.kubernetes.io/name: atoll }
  template:
    metadata:
      labels: { app.kubernetes.io/name: atoll }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7400"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # At least drain_delay plus twice drain_timeout.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # Two pods on one machine would fail together. Remove this for a single-machine test.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: atoll }
      containers:
        - name: atolld
          image: atoll:0.2.0
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: DOMAIN
              value: atoll-nodes.$(NAMESPACE).svc
            - name: ATOLL_ADVERTISE
              value: $(POD).$(DOMAIN):7400
            # Further replicas need no entry. Remove ATOLL_BOOTSTRAP_EXPECT before you add any.
            - name: ATOLL_JOIN
              value: atoll-0.$(DOMAIN):7400,atoll-1.$(DOMAIN):7400,atoll-2.$(DOMAIN):7400
            - name: ATOLL_BOOTSTRAP_EXPECT
              value: "3"
            - name: ATOLL_HTTP
              value: 0.0.0.0:7480
            - name: ATOLL_REDIS
              value: 0.0.0.0:6379
            - name: ATOLL_GATEWAY_CERTIFICATE
              value: /etc/atoll/gateway-tls/tls.crt
            - name: ATOLL_GATEWAY_KEY
              value: /etc/atoll/gateway-tls/tls.key
            # Time for kube-proxy and ingress controllers to stop sending new connections.
            - name: ATOLL_DRAIN_DELAY
              value: 10s
            - name: ATOLL_LOG_FORMAT
              value: json
          ports:
            - { name: quic, containerPort: 7400, protocol: UDP }
            - { name: monitoring, containerPort: 7400, protocol: TCP }
            - { name: https, containerPort: 7480, protocol: TCP }
            - { name: redis, containerPort: 6379, protocol: TCP }
          # /livez answers from the start of the process, so no startup probe is needed.
          livenessProbe:
            httpGet: { path: /livez, port: monitoring }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: monitoring }
            periodSeconds: 2
            timeoutSeconds: 5
          # The page cache counts toward the memory limit. See docs/operate/sizing.md.
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          # Do not use subPath, which would prevent the reloading of renewed certificates.
          volumeMounts:
            - { name: data, mountPath: /var/lib/atoll }
            - { name: volatile-mark, mountPath: /dev/shm }
            - { name: credentials, mountPath: /etc/atoll/node, readOnly: true }
            - { name: gateway-tls, mountPath: /etc/atoll/gateway-tls, readOnly: true }
      volumes:
        # With it, a restarted container proves that its disk was not rolled back.
        - name: volatile-mark
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        - name: credentials
          secret: { secretName: atoll-node, defaultMode: 288 } # 0440
        - name: gateway-tls
          secret: { secretName: atoll-gateway-tls, defaultMode: 288 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
