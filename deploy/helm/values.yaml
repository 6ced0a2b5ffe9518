# See docs/guides/deployment.md. values.schema.json refuses unknown keys.
#
# Every role and region also takes these values, which have their usual meaning in a pod:
#   resources, nodeSelector, tolerations, priorityClassName, serviceAccountName, podAnnotations, podLabels,
#   extraVolumes, extraVolumeMounts, terminationGracePeriodSeconds (120 by default), and
#   storage: the size of a persistent volume. Without it, the pod uses its node's disk.

images: # required: the two targets of the Dockerfile, in your registry
  broker: ""
  train: ""
imagePullSecrets: []
storageClass: ""
defaultRequests: {cpu: 250m, memory: 1Gi} # for a pod whose `resources` name neither a request nor a limit for it
disruptionBudgets: true # a node drain evicts one broker and one outer at a time

secrets: # names of existing Secrets
  keys: isles-keys # the files of a key folder; each pod mounts only its own
  store: "" # ISLES_BROKER__INDEX, ISLES_BROKER__BLOBS and AWS_*; adds a standby broker
  training: "" # variables of workers, the evaluator and the follower, such as HF_TOKEN
  dashboard: "" # ISLES_DASHBOARD__TOKEN; without it, the dashboard logs a random token
  invite: "" # REGION.invite files; installs only workers, which join a run elsewhere

settings: {} # any setting by section, such as {task: {model: ..., data: ...}, run: {tokens: 1B}}
inputClaim: "" # PersistentVolumeClaim with local models and data, mounted at /input; on several nodes, ReadOnlyMany or ReadWriteMany

regions: {} # such as {us: {workers: 2, gpus: 8}, eu: {relay: true}}
regionDefaults:
  workers: 1
  gpus: 1 # per worker; 0 trains on the CPU
  parallel: fsdp # or ddp, with several GPUs
  relay: false
  storage: 100Gi # checkpoints and downloads

broker:
  storage: 100Gi # unused with secrets.store
  stopped: false # keeps the pods without a broker in them, for `isles rollback`
  serviceType: "" # LoadBalancer or NodePort gives each broker an address outside the cluster
  serviceAnnotations: {} # of those Services; on AWS, a load balancer is internal unless they say otherwise
  loadBalancerSourceRanges: [] # CIDR blocks that may connect; empty allows all
ingress: # carries the brokers' channels as WebSockets, for workers outside the cluster
  host: "" # such as train.example.org; empty installs no Ingress
  className: ""
  tlsSecret: "" # leave it empty if the controller has the certificate
  annotations: {}
outer:
  replicas: 2
  terminationGracePeriodSeconds: 3600 # it checkpoints every fragment, and exits once that makes no progress
relay: {}
evaluator:
  replicas: 1
  gpus: 0
  storage: 100Gi # the best and intermediate models, and the downloaded base model
follower: # writes the model and summary.json to /data/result
  replicas: 1
  storage: 100Gi # the result and the downloaded base model
  onEvent: "" # a command, as for --on-event
dashboard:
  replicas: 1
