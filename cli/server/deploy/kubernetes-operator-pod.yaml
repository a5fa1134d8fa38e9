# A pod in which an administrator runs `atoll` with `kubectl exec`. It needs the Secret
# atoll-operator. See docs/operate/deploy.md.
apiVersion: v1
kind: Pod
metadata:
  name: atoll-operator
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    fsGroup: 65532
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: atoll
      image: atoll:0.2.0
      # The image has no `sleep`. This gateway keeps the pod running, and serves the console to
      # `kubectl port-forward atoll-operator 7480`.
      command: [atoll, serve, --http, "127.0.0.1:7480"]
      env:
        - name: ATOLL_CLUSTER
          value: /etc/atoll/operator/profile.toml
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: profile, mountPath: /etc/atoll/operator, readOnly: true }
  volumes:
    - name: profile
      secret: { secretName: atoll-operator, defaultMode: 288 } # 0440
