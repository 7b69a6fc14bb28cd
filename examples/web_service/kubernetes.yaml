# The web service as a Deployment. Build its image from the Containerfile in this directory, and create the secrets:
#   kubectl create secret generic web-service --from-literal=key="$(openssl rand -hex 32)" --from-literal=token="$(openssl rand -hex 32)"
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web-service
spec:
  replicas: 3
  strategy:
    # A successor is ready before a pod stops, so there is always a replica to hand over to.
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  selector:
    matchLabels: { app: web-service }
  template:
    metadata:
      labels: { app: web-service }
      annotations:
        # Keep cluster traffic out of Istio and Linkerd sidecars. A sidecar accepts connections even after the node has crashed,
        # and hides the peer's address, which slows failure detection and defeats cidrs_allowed. The cluster key encrypts this traffic.
        traffic.sidecar.istio.io/excludeInboundPorts: "7946"
        traffic.sidecar.istio.io/excludeOutboundPorts: "7946"
        config.linkerd.io/skip-inbound-ports: "7946"
        config.linkerd.io/skip-outbound-ports: "7946"
    spec:
      # Five seconds more than MEMBERLIST_SHUTDOWN_DEADLINE. The service drains by itself, so it needs no preStop hook.
      terminationGracePeriodSeconds: 20
      # The replicas hold the only copies of the sessions, so one failed host should not take all of them.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: web-service }
          # Count only the pods of one release. Otherwise, the new pods avoid the hosts of the old pods, and may all end up
          # on one host. This field requires Kubernetes 1.27.
          matchLabelKeys: [pod-template-hash]
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: web-service
          image: web-service
          imagePullPolicy: IfNotPresent
          env:
            - { name: MEMBERLIST_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: MEMBERLIST_BIND, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            # A cart's backup prefers a replica on another machine.
            - { name: MEMBERLIST_MACHINE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: MEMBERLIST_JOIN, value: "web-service-peers:7946" }
            - { name: MEMBERLIST_KEY, valueFrom: { secretKeyRef: { name: web-service, key: key } } }
            - { name: MEMBERLIST_HTTP, value: "0.0.0.0:8946" }
            - { name: MEMBERLIST_TOKEN, valueFrom: { secretKeyRef: { name: web-service, key: token } } }
            - { name: MEMBERLIST_SHUTDOWN_DEADLINE, value: 15s }
            # A lost pod never returns under its name, so it should not count as a dead member for three days.
            - { name: MEMBERLIST_DEAD_RETENTION, value: 1h }
            # In a cluster with only IPv6, use "[::]" here and in MEMBERLIST_HTTP.
            - { name: HTTP_ADDR, value: "0.0.0.0:8080" }
            - { name: DATA_DIR, value: /data }
          ports:
            - { name: http, containerPort: 8080 }
            - { name: admin, containerPort: 8946 }
            - { name: gossip-tcp, containerPort: 7946, protocol: TCP }
            - { name: gossip-udp, containerPort: 7946, protocol: UDP }
          # The admin server also answers while the startup waits for the cluster.
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 1
            failureThreshold: 2
          # There is no CPU limit, because a throttled replica answers its peers' probes late.
          resources:
            requests: { cpu: 100m, memory: 256Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            # The admin server's socket, for `kubectl exec POD -- memberlist status`.
            - { name: tmp, mountPath: /tmp }
      volumes:
        # This volume outlasts restarts of the containers, but not the pod. For sessions and flags that must survive the
        # deletion of all pods, use a StatefulSet with a volume claim for each pod.
        - { name: data, emptyDir: {} }
        - { name: tmp, emptyDir: {} }
---
# Clients use this Service. Keep /metrics out of your Ingress, because it names the replicas.
apiVersion: v1
kind: Service
metadata:
  name: web-service
spec:
  selector: { app: web-service }
  ports:
    - { name: http, port: 80, targetPort: http }
---
# The replicas find each other through the DNS records of this Service.
apiVersion: v1
kind: Service
metadata:
  name: web-service-peers
spec:
  clusterIP: None
  # A replica must find its peers before it can become ready.
  publishNotReadyAddresses: true
  selector: { app: web-service }
  ports:
    - { name: gossip-tcp, port: 7946, protocol: TCP }
    - { name: gossip-udp, port: 7946, protocol: UDP }
---
# Draining hosts evicts one replica at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: web-service
spec:
  maxUnavailable: 1
  # Without this, a pod that never becomes ready blocks the drain of its machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: { app: web-service }
