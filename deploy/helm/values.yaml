# The guide is docs/operate/kubernetes.md.

# Required. Build it with: docker build -f compose/Dockerfile --target learner .
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The run's name. Defaults to the release's name.
run: ""

# Options of `diloco syncer` in camel case, such as {steps: 1000, syncEvery: 50}.
# Once the run has started, only its length can change: `steps`, `epochs` or `maxTime`.
settings: {}

hub:
  # Whether to install the broker, the syncer and Redis.
  enabled: true
  # Without a hub: the address of the run's broker, tcp://HOST:PORT.
  address: ""

keys:
  # Without a hub: a Secret with the entry learner.key. With a hub: a Secret from `diloco keys secret`.
  # By default, the chart creates RELEASE-keys (or RELEASE-RUN-keys), which upgrades and `helm uninstall` keep.
  existingSecret: ""

# Checkpoints, the write-ahead log and the model. By default, a new volume claim that `helm uninstall` keeps.
storage:
  # An object store instead: s3://BUCKET/PREFIX, gs:// or az://. Pass its credentials in syncer.envFrom.
  url: ""
  existingClaim: ""
  className: ""
  # Up to 100 bytes per trained parameter. Older checkpoints take up to a quarter of the volume (settings.keepGb).
  size: 10Gi
  accessMode: ReadWriteOnce

learner:
  replicas: 2
  # Your own image, with this package installed. Defaults to `image`.
  image: ""
  # Your own command, such as [python, train.py] or [trl, sft, --config, sft.yaml]. Defaults to the built-in task.
  command: []
  # GPUs per learner, and their resource name, such as amd.com/gpu or nvidia.com/mig-1g.10gb.
  gpus: 0
  gpuResource: nvidia.com/gpu
  # At most the preemption notice of your nodes. A learner uploads its unmerged work for 5 s less.
  terminationGracePeriodSeconds: 30
  # How often each learner is replaced after a failure. Evictions do not count.
  backoffLimit: 10
  # The built-in learner uses one thread per requested CPU, rounded up.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  env: []
  envFrom: []
  volumes: []
  volumeMounts: []
  serviceAccountName: ""
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}

syncer:
  # Run a second syncer that takes over if the first one fails. Needs storage.url or ReadWriteMany.
  spare: false
  # Time to save a checkpoint. If it is cut short, the next syncer replays the write-ahead log.
  terminationGracePeriodSeconds: 120
  # With a memory limit, the syncer keeps the state that exceeds it on the node's disk.
  resources:
    requests: {cpu: 250m, memory: 1Gi}
  env: []
  envFrom: []
  volumes: []
  volumeMounts: []
  serviceAccountName: ""
  podAnnotations: {}
  nodeSelector: {}
  # Leave a failed node after 10 s. The default of 5 minutes, plus 6 to detach a volume, exceeds the learners' patience.
  tolerations:
    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
  # By default, the syncers prefer different nodes.
  affinity: {}

broker:
  service:
    # NodePort or LoadBalancer admits learners from outside the cluster.
    type: ClusterIP
    port: 5550
    # 0 lets Kubernetes choose.
    nodePort: 0
    annotations: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    # A client with a key can exhaust the broker's memory (SECURITY.md); the limit protects the node.
    limits: {memory: 2Gi}
  podAnnotations: {}
  nodeSelector: {}
  # The run pauses without its broker, so it leaves a failed node after 10 s instead of 5 minutes.
  tolerations:
    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
  affinity: {}

redis:
  image: redis:7-alpine
  resources:
    requests: {cpu: 20m, memory: 64Mi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}

dashboard:
  # Open it with: kubectl port-forward deployment/RELEASE-dashboard 8550
  enabled: true
  # A Secret with the entry `token`. If set, the dashboard requires that token, and gets a Service for your Ingress.
  tokenSecret: ""
  # The host names of that Ingress.
  hosts: []
  resources:
    requests: {cpu: 10m, memory: 96Mi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}

# Prometheus metrics of the syncer and the broker, without authentication. See docs/operate/monitoring.md.
metrics:
  # Serve them, and add prometheus.io annotations to the pods.
  enabled: false
  # Serve them, and create a PodMonitor for the Prometheus Operator.
  podMonitor: false
  # Labels by which your Prometheus selects PodMonitors, such as {release: kube-prometheus-stack}.
  podMonitorLabels: {}

# With the containers' fixed settings, this meets the restricted Pod Security Standard.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
