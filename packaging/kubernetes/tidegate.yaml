# A group of three daemons that share one mirror. docs/reference/groups.md describes groups.
# Build the image from packaging/container/Containerfile, adapt the addresses, and create the secret:
#
#   kubectl create secret generic tidegate --from-file=admin.token --from-file=east.password \
#       --from-file=west.password --from-file=etcd.password --from-file=etcd-ca.pem
#   kubectl apply -f tidegate.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: tidegate
data:
  tidegate.toml: |
    [daemon]
    state_dir = "/var/lib/tidegate"
    drain_timeout = "30s"

    [admin]
    listen = "0.0.0.0:8099"
    token = "${file:/run/secrets/tidegate/admin.token}"

    # An etcd of your own, never the one of the Kubernetes control plane.
    [coordination]
    etcd = ["https://etcd-0.etcd:2379", "https://etcd-1.etcd:2379", "https://etcd-2.etcd:2379"]
    group = "dr-east-west"
    lease = "10s"
    member = "${env:POD_NAME}"
    username = "tidegate"
    password = "${file:/run/secrets/tidegate/etcd.password}"
    tls = { ca_file = "/run/secrets/tidegate/etcd-ca.pem" }

    [clusters.east]
    address = "iggy.east.example:8090"
    username = "iggy"
    password = "${file:/run/secrets/tidegate/east.password}"

    [clusters.west]
    address = "iggy.west.example:8090"
    username = "iggy"
    password = "${file:/run/secrets/tidegate/west.password}"

    [sources.orders]
    kind = "iggy"
    from = "east"
    to = "west"
    include = [{ stream = "orders", topic = "events" }]
---
# Gives each pod a name, such as tidegate-0.tidegate, for commands and for Prometheus.
apiVersion: v1
kind: Service
metadata:
  name: tidegate
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: tidegate
  ports:
    - { name: admin, port: 8099, targetPort: admin }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidegate
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: tidegate
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tidegate
spec:
  serviceName: tidegate
  replicas: 3
  # No pod waits for another to start. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # The time for a new pod to join and take its share, before the next one stops.
  minReadySeconds: 20
  selector:
    matchLabels:
      app.kubernetes.io/name: tidegate
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tidegate
    spec:
      # Longer than drain_timeout and the few seconds in which the daemon leaves its group.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise every mount makes the state files readable by the group.
        fsGroupChangePolicy: OnRootMismatch
        # Copy packaging/container/seccomp.json to /var/lib/kubelet/seccomp/tidegate.json on each
        # node. With `type: RuntimeDefault`, io_uring is usually refused and the daemon uses epoll.
        seccompProfile:
          type: Localhost
          localhostProfile: tidegate.json
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: tidegate
      containers:
        - name: tidegate
          image: registry.example/tidegate
          args: [run, --config, /etc/tidegate/tidegate.toml]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          ports:
            - { name: admin, containerPort: 8099 }
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Not /readyz. It needs the token, and it fails on a pod with a changed source until the
          # last old pod has stopped, so that an update would never get past the first pod.
          readinessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 5
            timeoutSeconds: 5
          # The number of shards and the size of the buffers follow the limits.
          resources:
            requests: { cpu: "2", memory: 1Gi }
            limits: { cpu: "2", memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: config, mountPath: /etc/tidegate, readOnly: true }
            - { name: secrets, mountPath: /run/secrets/tidegate, readOnly: true }
            - { name: state, mountPath: /var/lib/tidegate }
      volumes:
        - name: config
          configMap: { name: tidegate }
        - name: secrets
          secret: { secretName: tidegate, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 1Gi }
