# A three-node cluster for those who do not use Helm. Set `image` below to your copy of dq's image. Then, in any namespace:
#
#   dq-server secret | kubectl create secret generic dq-secret --from-file secret=/dev/stdin
#   kubectl apply -f scripts/package/kubernetes.yaml
#   kubectl rollout status statefulset/dq
#   kubectl exec dq-0 -- dq-server status --wait 60
#
# docs/CONTAINERS.md explains the rest. scripts/render-manifest writes this file from the chart, so make lasting changes there.
# A second barrier, besides the credentials. Not every network plugin enforces it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "dq"
  labels: {app.kubernetes.io/name: "dq"}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: "dq"}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 9000
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: "dq"}
        - podSelector:
            matchLabels: {dq-client: "true"}
    - ports: [{port: 9100}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "dq"
  labels: {app.kubernetes.io/name: "dq"}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: "dq"}
---
apiVersion: v1
kind: Service
metadata:
  name: "dq"
  labels: {app.kubernetes.io/name: "dq"}
spec:
  clusterIP: None
  # A pod is not ready until there is a leader, and the pods need each other's names to elect one.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: "dq"}
  ports:
    - {name: dq, port: 9000}
    - {name: metrics, port: 9100}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "dq"
  labels: {app.kubernetes.io/name: "dq"}
spec:
  serviceName: "dq"
  replicas: 3
  # The default starts a pod only after the previous one is ready, but no pod becomes ready on its own.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: "dq"}
  template:
    metadata:
      labels: {"app.kubernetes.io/name":"dq"}
    spec:
      automountServiceAccountToken: false
      # Variables for other Services could be mistaken for options, which also start with DQ_.
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: "dq"}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: "dq"}
      containers:
        - name: dq
          image: "registry.example/dq:0.11.0"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command: [/usr/bin/dq-server]
          args: [run]
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: DQ_SERVER
              value: dq.$(NAMESPACE).svc:9000
            - name: DQ_SECRET_FILE
              value: /etc/dq/secret/secret
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: DQ_ADDRESS
              value: $(POD).dq.$(NAMESPACE).svc:9000
            - name: DQ_PEERS
              value: dq-0.dq.$(NAMESPACE).svc:9000,dq-1.dq.$(NAMESPACE).svc:9000,dq-2.dq.$(NAMESPACE).svc:9000
            - name: DQ_BIND
              value: 0.0.0.0:9000
            - name: DQ_DIR
              value: /data/dq
            - name: DQ_METRICS
              value: 0.0.0.0:9100
            - name: DQ_LOG_FORMAT
              value: json
          ports:
            - {name: dq, containerPort: 9000}
            - {name: metrics, containerPort: 9100}
          # Allows an hour to load a large snapshot.
          startupProbe:
            exec: {command: [/usr/bin/dq-server, health]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          # Passes without a leader, because a restart would not bring one back, and when clients hold every connection.
          livenessProbe:
            httpGet: {port: metrics, path: "/livez"}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Passes once the node has caught up, which a drain waits for. A rolling update waits only for the pods that it
          # has replaced, and ignores the disruption budget, so start one only while all pods are ready.
          readinessProbe:
            httpGet: {port: metrics, path: "/readyz?sync&noleader&timeout=3s"}
            periodSeconds: 5
            timeoutSeconds: 5
          # By default, database pages use up to half of the memory limit.
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 2Gi
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: secret, mountPath: /etc/dq/secret, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: secret
          # 0440, with the group in fsGroup. dq refuses a secret that all users can read.
          secret: {secretName: "dq-secret", defaultMode: 288}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
