# The workers of one queue. For another queue, copy this file and change the name and --queue.
# No probe is needed: the supervisor restarts a crashed worker, and another worker takes the job of a hung one when its
# lease expires. The alert LakeshoreNobodyWorks (../prometheus/alerts.yaml) reports a queue without workers.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: lakeshore-worker
spec:
  # No `replicas`: each `kubectl apply` would reset it and stop busy workers (see Kubernetes, "Horizontal Pod
  # Autoscaling"). The default is one. For more: kubectl scale --replicas=2 deployment/lakeshore-worker, or scaler.yaml.
  strategy:
    rollingUpdate: {maxUnavailable: 1, maxSurge: 25%} # a new pod may need the GPU of an old one
  selector:
    matchLabels: {app.kubernetes.io/name: lakeshore-worker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: lakeshore-worker}
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict: "false" # a smaller cluster is no reason to interrupt a job
    spec:
      automountServiceAccountToken: false
      # A terminating pod takes no new jobs. A job that is still running after --grace returns to the queue.
      terminationGracePeriodSeconds: 660
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: lakeshore
          args:
            - lakeshore
            - worker
            - start
            - --queue=default
            - --url=http://lakeshore:8080
            - --token-file=/run/secrets/tokens/worker
            - --insecure
            - --root=/var/lib/lakeshore
            - --grace=600
            - --allow-pickled # required for notebook cells; anyone who can submit can run code here regardless
          # With cgroup v2, a job that exceeds the limit ends the whole container, so run one worker in each pod.
          # Each pod has its GPUs to itself, and needs neither --gpus nor --exclusive. For training, use for example:
          #   requests: {cpu: "8", memory: 32Gi}
          #   limits: {memory: 32Gi, nvidia.com/gpu: 1}
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tokens, mountPath: /run/secrets/tokens, readOnly: true}
            - {name: scratch, mountPath: /var/lib/lakeshore}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: tokens
          secret:
            secretName: lakeshore-tokens
            defaultMode: 0440
            items: [{key: worker, path: worker}]
        # The home directory. It has up to 20 GiB of cached data, the files of jobs, and the models that they download.
        - name: scratch
          emptyDir: {sizeLimit: 100Gi}
        # Data loaders and NCCL need far more than the default of 64 MB. It counts towards the memory limit.
        - name: shm
          emptyDir: {medium: Memory}
        - name: tmp
          emptyDir: {}
