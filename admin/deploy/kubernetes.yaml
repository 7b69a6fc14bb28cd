# Three agents that discover each other through a headless service. Create the secret first:
#   kubectl create secret generic memberlist --from-literal=key="$(memberlist keygen)" --from-literal=token="$(memberlist keygen)"
apiVersion: v1
kind: Service
metadata:
  name: memberlist
spec:
  clusterIP: None
  # Nodes must discover each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    app: memberlist
  ports:
    - { name: gossip-udp, port: 7946, protocol: UDP }
    - { name: gossip-tcp, port: 7946, protocol: TCP }
    - { name: http, port: 8946, protocol: TCP }
---
# Draining hosts evicts one agent at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: memberlist
spec:
  maxUnavailable: 1
  # Without this, a pod that never becomes ready blocks the drain of its machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app: memberlist
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: memberlist
spec:
  serviceName: memberlist
  replicas: 3
  # The pods search for each other at startup, so no pod should wait until another pod is ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: memberlist
  template:
    metadata:
      labels:
        app: memberlist
      annotations:
        # Keep cluster traffic out of Istio and Linkerd sidecars. A sidecar accepts connections even after the node has crashed,
        # and hides the peer's address, which slows failure detection and defeats cidrs_allowed. The cluster key encrypts this traffic.
        traffic.sidecar.istio.io/excludeInboundPorts: "7946"
        traffic.sidecar.istio.io/excludeOutboundPorts: "7946"
        config.linkerd.io/skip-inbound-ports: "7946"
        config.linkerd.io/skip-outbound-ports: "7946"
    spec:
      # A graceful leave takes at most 5 s.
      terminationGracePeriodSeconds: 15
      containers:
        - name: memberlist
          image: memberlist
          # Allows an image that was loaded onto the hosts without a registry.
          imagePullPolicy: IfNotPresent
          args: ["--join", "memberlist:7946", "--http", "[::]:8946", "--keyring-file", "/var/lib/memberlist/keys", "--rejoin-file", "/var/lib/memberlist/members"]
          env:
            - { name: MEMBERLIST_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: MEMBERLIST_ADVERTISE, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: MEMBERLIST_KEY, valueFrom: { secretKeyRef: { name: memberlist, key: key } } }
            - { name: MEMBERLIST_TOKEN, valueFrom: { secretKeyRef: { name: memberlist, key: token } } }
          ports:
            - { containerPort: 7946, protocol: UDP }
            - { containerPort: 7946, protocol: TCP }
            - { containerPort: 8946, protocol: TCP }
          livenessProbe:
            httpGet: { path: /livez, port: 8946 }
          readinessProbe:
            httpGet: { path: /readyz, port: 8946 }
          # There is no CPU limit, because a throttled agent answers its peers' probes late.
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { memory: 256Mi }
          volumeMounts:
            - { name: state, mountPath: /var/lib/memberlist }
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
        fsGroup: 65532
        # Without this, every start would make the keyring file readable by the group.
        fsGroupChangePolicy: OnRootMismatch
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 16Mi
