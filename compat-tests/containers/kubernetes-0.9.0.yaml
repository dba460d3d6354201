# scripts/package/kubernetes.yaml as it was in 0.9.0, without its comments. Today's file has to apply over it.
apiVersion: v1
kind: Service
metadata:
  name: dq
  labels: {app.kubernetes.io/name: dq}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: dq}
  ports:
    - {name: dq, port: 9000}
    - {name: metrics, port: 9100}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dq
  labels: {app.kubernetes.io/name: dq}
spec:
  serviceName: dq
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: dq}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dq}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: dq}
      containers:
        - name: dq
          image: registry.example/dq:0.9.0
          args: [run]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: DQ_ADDRESS, value: "$(POD).dq.$(NAMESPACE).svc:9000"}
            - name: DQ_PEERS
              value: dq-0.dq.$(NAMESPACE).svc:9000,dq-1.dq.$(NAMESPACE).svc:9000,dq-2.dq.$(NAMESPACE).svc:9000
            - {name: DQ_BIND, value: "0.0.0.0:9000"}
            - {name: DQ_METRICS, value: "0.0.0.0:9100"}
            - {name: DQ_DIR, value: /data/dq}
            - {name: DQ_LOG_FORMAT, value: json}
            - {name: DQ_SERVER, value: "dq.$(NAMESPACE).svc:9000"}
          ports:
            - {name: dq, containerPort: 9000}
            - {name: metrics, containerPort: 9100}
          startupProbe:
            exec: {command: [/usr/bin/dq-server, health]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          livenessProbe:
            httpGet: {port: metrics, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {port: metrics, path: "/readyz?sync&noleader&timeout=3s"}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dq
  labels: {app.kubernetes.io/name: dq}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: dq}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: dq
  labels: {app.kubernetes.io/name: dq}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: dq}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9000}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: dq}
        - podSelector:
            matchLabels: {dq-client: "true"}
    - ports: [{port: 9100}]
