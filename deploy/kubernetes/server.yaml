# The control plane: any number of stateless servers. Traffic within the cluster is plain HTTP, restricted by
# network.yaml. For outside clients, terminate TLS at an ingress or gateway, with no buffering and a 60 s read timeout.
apiVersion: v1
kind: Service
metadata:
  name: lakeshore
spec:
  selector: {app.kubernetes.io/name: lakeshore-server}
  ports:
    - {name: http, port: 8080, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: lakeshore-server
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: lakeshore-server}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: lakeshore-server
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: lakeshore-server}
  template:
    metadata:
      labels: {app.kubernetes.io/name: lakeshore-server}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 40 # 5 s for preStop, up to 20 s for the shutdown, and a margin
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: lakeshore-server}
      containers:
        - name: server
          image: lakeshore
          args:
            - lakeshore
            - serve
            - --host=0.0.0.0
            - --port=8080
            - --insecure
            - --allow-host=lakeshore
            - --allow-host=lakeshore.lakeshore
            - --allow-host=lakeshore.lakeshore.svc.cluster.local
            - --allow-host=cp.example.com # the name of your ingress or proxy
            - --store-file=/run/secrets/store/store
            - --admin-token-file=/run/secrets/tokens/admin
            - --storage=/var/lib/lakeshore/storage
            - --log=json
          ports:
            - {name: http, containerPort: 8080}
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 60
          readinessProbe: # the store responds, and the server is not shutting down
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe: # ignores the store, because restarting the server does not fix a database
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop: # gives the endpoints time to drop this pod before it stops
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: store, mountPath: /run/secrets/store, readOnly: true}
            - {name: tokens, mountPath: /run/secrets/tokens, readOnly: true}
            - {name: storage, mountPath: /var/lib/lakeshore/storage}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: store
          secret: {secretName: lakeshore-store, defaultMode: 0440}
        - name: tokens
          secret:
            secretName: lakeshore-tokens
            defaultMode: 0440
            items: [{key: admin, path: admin}]
        - name: storage
          persistentVolumeClaim: {claimName: lakeshore-storage}
        - name: tmp
          emptyDir: {}
