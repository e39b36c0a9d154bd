# A cluster of three nodes, for Kubernetes 1.30 or later. It needs the Secret `dynamo`, your own
# image, and a default StorageClass; see docs/deployment.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: dynamo
  labels: { app.kubernetes.io/name: dynamo }
data:
  # The settings of `dynamo init`; see docs/configuration.md. Each pod runs the node whose peer
  # address begins with the pod's name.
  cluster.toml: |
    placement = "slots"
    groups = ["bull:*:", "{bull}:*:"]

    # Encryption, with the files of the Secret `dynamo-tls`.
    # [tls]
    # certificate = "tls/node.pem"
    # key = "tls/node.key"
    # authority = "tls/authority.pem"
    # client_certificates = true

    [[node]]
    id = 42645
    client = "dynamo-0.dynamo-peers:11108"
    peer = "dynamo-0.dynamo-peers:12108"
    http = "dynamo-0.dynamo-peers:13108"
    sentinel = "dynamo-0.dynamo-peers:15108"

    [[node]]
    id = 32030
    client = "dynamo-1.dynamo-peers:11108"
    peer = "dynamo-1.dynamo-peers:12108"
    http = "dynamo-1.dynamo-peers:13108"
    sentinel = "dynamo-1.dynamo-peers:15108"

    [[node]]
    id = 13824
    client = "dynamo-2.dynamo-peers:11108"
    peer = "dynamo-2.dynamo-peers:12108"
    http = "dynamo-2.dynamo-peers:13108"
    sentinel = "dynamo-2.dynamo-peers:15108"
---
# The address for clients. It leads to the pods that are ready.
apiVersion: v1
kind: Service
metadata:
  name: dynamo
  labels: { app.kubernetes.io/name: dynamo }
spec:
  selector: { app.kubernetes.io/name: dynamo }
  ports:
    - { name: client, port: 11108, targetPort: client }
    - { name: http, port: 13108, targetPort: http }
---
# The pods' own names.
apiVersion: v1
kind: Service
metadata:
  name: dynamo-peers
  labels: { app.kubernetes.io/name: dynamo }
spec:
  clusterIP: None
  # Nodes need each other to become ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: dynamo }
  ports:
    - { name: client, port: 11108, targetPort: client }
    - { name: peer, port: 12108, targetPort: peer }
    - { name: http, port: 13108, targetPort: http }
    - { name: sentinel, port: 15108, targetPort: sentinel }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dynamo
  labels: { app.kubernetes.io/name: dynamo }
spec:
  # A key needs two of its three replicas.
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: dynamo }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dynamo
  labels: { app.kubernetes.io/name: dynamo }
spec:
  # Each pod needs a [[node]] table. Remove a node from the ring before you lower this number.
  replicas: 3
  serviceName: dynamo-peers
  # The first start needs all nodes. A rollout still replaces one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: dynamo }
  template:
    metadata:
      labels: { app.kubernetes.io/name: dynamo }
    spec:
      topologySpreadConstraints:
        # Remove this constraint if your hosts lack the label, as with kind or minikube.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: { app.kubernetes.io/name: dynamo }
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: { app.kubernetes.io/name: dynamo }
      # At least the preStop sleep, plus stop_timeout, plus 20 s.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: dynamo
          # The image of packaging/Containerfile, in your registry.
          image: simpledynamo
          imagePullPolicy: IfNotPresent
          command: [dynamo, node, --join-if-new]
          env:
            - { name: DYNAMO_CONFIG, value: /etc/dynamo/cluster.toml }
            - { name: DYNAMO_DATA_DIR, value: /var/lib/dynamo }
            - name: DYNAMO_SECRET
              valueFrom:
                secretKeyRef: { name: dynamo, key: secret }
            - name: DYNAMO_PASSWORD
              valueFrom:
                secretKeyRef: { name: dynamo, key: password }
          ports:
            - { name: client, containerPort: 11108 }
            - { name: peer, containerPort: 12108 }
            - { name: http, containerPort: 13108 }
            - { name: sentinel, containerPort: 15108 }
          # A large store may take ten minutes to open.
          startupProbe:
            exec: { command: [dynamo, probe, health] }
            timeoutSeconds: 5
            periodSeconds: 2
            failureThreshold: 300
          # `ready` would restart healthy nodes during an outage.
          livenessProbe:
            exec: { command: [dynamo, probe, health] }
            timeoutSeconds: 5
            periodSeconds: 10
            failureThreshold: 6
          # A rollout and the disruption budget wait until the node has caught up.
          readinessProbe:
            exec: { command: [dynamo, probe, in-sync] }
            timeoutSeconds: 5
            periodSeconds: 2
            failureThreshold: 3
          lifecycle:
            # The node serves until the Service has stopped sending it new connections.
            preStop:
              sleep: { seconds: 5 }
          resources:
            requests: { cpu: 500m, memory: 1Gi }
            # The node sizes its caches by this limit. Give it at least 256Mi.
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: data, mountPath: /var/lib/dynamo }
            # With subPath, a running pod keeps its file. An edit would otherwise reach the probes of
            # all pods at once, and a mistake in it would stop the cluster.
            - { name: config, mountPath: /etc/dynamo/cluster.toml, subPath: cluster.toml, readOnly: true }
            - { name: tls, mountPath: /etc/dynamo/tls, readOnly: true }
            # `backup -` and `restore -` need room for one backup.
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: config
          configMap: { name: dynamo }
        - name: tls
          secret: { secretName: dynamo-tls, optional: true }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
